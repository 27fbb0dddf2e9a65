// Puts that share a write: coalescing, per-request status, I/O errors and torn writes.
#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

class Batches : public FileModes {
 protected:
  struct PutSpec {
    std::string key;
    std::size_t size;
    unsigned seed;
    std::uint8_t options{0};
  };
  static std::vector<nvme::Status> put_batch(FileStore& store, const std::vector<PutSpec>& all) {
    std::vector<PutRequest> puts;
    for (const PutSpec& each : all)
      puts.push_back({key_of(each.key), value_of(each.size, each.seed), each.options});
    put_together(store, puts);
    std::vector<nvme::Status> statuses;
    for (const PutRequest& put : puts)
      statuses.push_back(put.status);
    return statuses;
  }
  static std::vector<PutSpec> make_puts(unsigned count, std::size_t size, unsigned seed) {
    std::vector<PutSpec> all;
    for (unsigned i = 0; i < count; ++i)
      all.push_back({"key " + std::to_string(i), size + i, seed + i});
    return all;
  }
  static void expect_all(FileStore& store, const std::vector<PutSpec>& all) {
    for (const PutSpec& each : all)
      expect_value(store, each.key, each.size, each.seed);
  }
  [[nodiscard]] std::uint64_t writes() const { return faults_.all().front().hits; }
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, Batches, ::testing::Bool());

TEST_P(Batches, CoalescesAdjacentRecords) {
  const auto first = make_puts(7, 500, 1);
  const auto all = make_puts(60, 3000, 100);
  {
    FileStore store(file_spec());
    inject("file-write delay ms=1");
    EXPECT_EQ(put_batch(store, first), std::vector(7, nvme::kSuccess));
    EXPECT_EQ(writes(), 1U);
    EXPECT_EQ(put_batch(store, all), std::vector(60, nvme::kSuccess)) << "over several segments";
    expect_all(store, all);
  }
  faults_.clear();
  FileStore store(file_spec());
  EXPECT_EQ(store.stats().keys, 60U);
  expect_all(store, all);
}

TEST_P(Batches, ReportsStatusPerRequest) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("there"), value_of(100, 1)), nvme::kSuccess);
  const auto statuses = put_batch(store, {{"a", 700, 2},
                                          {"there", 10, 3, nvme::kStoreOnlyIfKeyIsNew},
                                          {"b", 0, 4},
                                          {"a", 900, 5},
                                          {"c", 10, 6, nvme::kStoreOnlyIfKeyExists},
                                          {"long", 64 * kKiB, 7},
                                          {"there", 20, 8, nvme::kStoreOnlyIfKeyExists},
                                          {"a", 40, 9, nvme::kStoreOnlyIfKeyIsNew},
                                          {"d", 5, 10}});
  EXPECT_EQ(statuses, (std::vector{nvme::kSuccess, nvme::kKvKeyExists, nvme::kSuccess, nvme::kSuccess,
                                   nvme::kKvKeyDoesNotExist, nvme::kCapacityExceeded, nvme::kSuccess,
                                   nvme::kKvKeyExists, nvme::kSuccess}));
  expect_value(store, "a", 900, 5);
  expect_value(store, "b", 0, 4);
  expect_value(store, "there", 20, 8);
  expect_value(store, "d", 5, 10);
  EXPECT_EQ(store.stats().keys, 4U);
}

TEST_P(Batches, RetriesFailedBatchIndividually) {
  for (const auto* const text : {"file-write error error=EIO count=1", "file-write torn count=1"}) {
    faults_.clear();
    fs::remove(directory_.file());
    const auto older = make_puts(6, 700, 1);
    const auto newer = make_puts(6, 800, 50);
    const auto newest = make_puts(6, 900, 90);
    {
      FileStore store(file_spec());
      EXPECT_EQ(put_batch(store, older), std::vector(6, nvme::kSuccess));
      inject(text);
      EXPECT_EQ(put_batch(store, newer), std::vector(6, nvme::kSuccess));
      expect_all(store, newer);
      EXPECT_EQ(put_batch(store, newest), std::vector(6, nvme::kSuccess));
    }
    faults_.clear();
    FileStore store(file_spec());
    EXPECT_EQ(store.stats().keys, 6U);
    expect_all(store, newest);
  }
}

TEST_P(Batches, PersistentWriteErrorKeepsOldValues) {
  const auto older = make_puts(6, 700, 1);
  const auto later = make_puts(6, 300, 70);
  {
    FileStore store(file_spec());
    EXPECT_EQ(put_batch(store, older), std::vector(6, nvme::kSuccess));
    inject("file-write error error=EIO");
    EXPECT_EQ(put_batch(store, make_puts(6, 800, 50)), std::vector(6, nvme::kInternalError));
    expect_all(store, older);
    faults_.clear();
    EXPECT_EQ(put_batch(store, later), std::vector(6, nvme::kSuccess));
    expect_all(store, later);
  }
  FileStore store(file_spec());
  expect_all(store, later);
}

// A crash can cut the write anywhere. Each key must then have either its old or its new value.
TEST_P(Batches, RecoversFromEveryTornPrefix) {
  const auto older = make_puts(4, 300, 1);
  const auto newer = make_puts(4, 310, 50);
  std::uint64_t begin = 0;
  {
    FileStore store(file_spec());
    EXPECT_EQ(put_batch(store, older), std::vector(4, nvme::kSuccess));
    fs::copy_file(directory_.file(), directory_.file("before"));
    EXPECT_EQ(put_batch(store, newer), std::vector(4, nvme::kSuccess));
    const std::uint64_t align = GetParam() ? kDirectAlign : kRecordAlign;
    begin = kSuperblockBytes + align;
    for (const PutSpec& each : older)
      begin += record_bytes(each.size, align);
  }
  auto torn = file_spec();
  torn.paths = {directory_.file("torn")};
  for (std::uint64_t kept = 0; kept <= 4 * record_bytes(320, GetParam() ? kDirectAlign : kRecordAlign);
       kept += GetParam() ? 997U : 97U) {
    fs::copy_file(directory_.file("before"), torn.paths[0], fs::copy_options::overwrite_existing);
    write_at(torn.paths[0], begin, read_at(directory_.file(), begin, kept));
    FileStore store(torn);
    ASSERT_EQ(store.stats().keys, 4U) << kept;
    bool saw_old = false;
    for (std::size_t i = 0; i < 4; ++i) {
      const auto size = store.find(key_of(newer[i].key));
      const bool is_new = size == newer[i].size;
      ASSERT_FALSE(is_new && saw_old) << "records must be recovered in order, " << kept;
      saw_old |= !is_new;
      const PutSpec& expected = is_new ? newer[i] : older[i];
      ASSERT_NO_FATAL_FAILURE(expect_value(store, expected.key, expected.size, expected.seed));
    }
  }
}

}  // namespace
}  // namespace akv::softcard::test
