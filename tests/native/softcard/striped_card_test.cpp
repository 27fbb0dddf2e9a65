// A card over several drives: its stripes, and drives that are late, lost, added or reused.
#include <fcntl.h>

#include <map>
#include <set>

#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

Superblock full_size_layout(std::size_t drives) {
  CardFileSpec card = spec("unused", std::uint64_t{1} << 40U);
  return plan_layout(card, drives);
}

TEST(Stripes, EveryUnitOfTheLogHasAPlaceOfItsOwn) {
  for (const std::size_t drives : {1U, 2U, 3U, 8U}) {
    const Superblock layout = plan_layout(spec("unused", 3000 * kKiB), drives);
    EXPECT_LE(layout.file_bytes(), layout.capacity);
    std::vector<std::byte> log(layout.segments * layout.segment_bytes);
    std::map<std::pair<std::size_t, std::uint64_t>, const void*> places;
    for (std::size_t offset = 0; offset < log.size(); offset += kDirectAlign) {
      const iovec block{&log[offset], kDirectAlign};
      const auto part =
          split_over_drives(layout.striping(), layout.file_offset(0, offset), {&block, 1}).at(0);
      EXPECT_GE(part.offset, kSuperblockBytes);
      EXPECT_LE(part.offset + part.bytes, layout.test_offset());
      EXPECT_TRUE(places.emplace(std::pair(part.drive, part.offset), &log[offset]).second);
    }
    // One large I/O puts each block in the same place.
    const iovec rest{&log[kDirectAlign], log.size() - kDirectAlign};
    for (auto [drive, offset, bytes, vectors] :
         split_over_drives(layout.striping(), layout.file_offset(0, kDirectAlign), {&rest, 1})) {
      for (const iovec& vector : vectors) {
        ASSERT_EQ(places.at({drive, offset}), vector.iov_base);
        offset += vector.iov_len;
      }
    }
  }
}

// Otherwise one drive would serve all of a recovery's reads.
TEST(Stripes, SegmentHeadersAreSpreadOverTheDrives) {
  for (const std::size_t drives : {2U, 4U, 5U, 8U}) {
    const Superblock layout = full_size_layout(drives);
    std::vector<std::size_t> headers(drives);
    SegmentHeader header;
    const iovec vector{&header, sizeof header};
    for (std::uint32_t segment = 0; segment < layout.segments; ++segment)
      ++headers
          [split_over_drives(layout.striping(), layout.file_offset(segment, 0), {&vector, 1}).at(0).drive];
    EXPECT_LT(std::ranges::max(headers), layout.segments / drives * 11 / 10) << drives;
  }
}

// A full card of four drives.
class StripedCard : public FileModes {
 protected:
  static constexpr std::size_t kValueBytes = 15'000;

  StripedCard() {
    card.paths = drives;
    card.on_waiting = [this](const std::vector<DriveProblem>& problems) {
      if (!problems.empty()) while_waiting(problems);
    };
    FileStore store(card);
    fill(store);
  }

  void fill(FileStore& store) {
    for (const auto evictions = store.stats().evictions; store.stats().evictions == evictions; ++stored)
      ASSERT_EQ(store.put(key_of(std::to_string(stored)), value_of(kValueBytes, stored)), nvme::kSuccess);
    keys = store.stats().keys;
  }
  void expect_values(FileStore& store) const {
    ASSERT_EQ(store.stats().keys, keys);
    for (auto number = static_cast<unsigned>(stored - keys); number < stored; ++number)
      expect_value(store, std::to_string(number), kValueBytes, number);
  }
  void expect_kept(std::size_t width, const std::vector<fs::path>& unused = {}) {
    FileStore store(card);
    expect_values(store);
    EXPECT_EQ(store.stats().capacity, width * card.capacity);
    std::vector<fs::path> reported;
    for (const DriveProblem& problem : store.file().drive_set().unused)
      reported.emplace_back(problem.drive);
    EXPECT_EQ(reported, unused);
    EXPECT_FALSE(store.file().drive_set().started_empty);
  }
  void expect_emptied(std::size_t width, const std::vector<fs::path>& unused = {}) {
    {
      FileStore store(card);
      EXPECT_EQ(store.stats().keys, 0U);
      EXPECT_TRUE(store.file().drive_set().started_empty);
      fill(store);
    }
    expect_kept(width, unused);
  }
  // Leaves a dangling link, which the card does not take for a file to create.
  void pull(const fs::path& drive) const {
    fs::rename(drive, directory_.file("pulled"));
    fs::create_symlink(directory_.file("nowhere"), drive);
  }
  void put_back(const fs::path& drive) const { fs::rename(directory_.file("pulled"), drive); }

  const std::vector<fs::path> drives{drive_paths(directory_, 4)};
  CardFileSpec card{file_spec(512 * kKiB)};
  std::function<void(const std::vector<DriveProblem>&)> while_waiting{
      [](const auto& problems) { throw std::logic_error("waits for " + problems[0].drive); }};
  unsigned stored{0};
  std::uint64_t keys{0};
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, StripedCard, ::testing::Bool());

TEST_P(StripedCard, UsesAllDrivesEvenly) {
  EXPECT_GT(keys * kValueBytes, 2 * card.capacity);
  FileStore store(card);
  fill(store);
  expect_values(store);
  for (const auto& drive : store.file().drive_set().drives)
    EXPECT_GT(drive->bytes_read(), store.file().bytes_read() / 5);
}

TEST_P(StripedCard, ListsRecoveredKeysInOrderAcrossTheShardsOfItsIndex) {
  std::set<nvme::KvKey, KeyOrder> expected;
  {
    FileStore store(card);
    for (unsigned first = 0; first < 256; ++first) {
      const nvme::KvKey key{.bytes = {static_cast<std::byte>(first * 7), std::byte{0xFF}}, .length = 2};
      ASSERT_EQ(store.put(key, value_of(1000, first)), nvme::kSuccess);
      expected.insert(key);
    }
  }
  const FileStore store(card);
  const auto start = *std::next(expected.begin(), 100);
  std::vector<nvme::KvKey> listed;
  store.walk(start, [&](const nvme::KvKey& key) {
    listed.push_back(key);
    return listed.size() < 150;
  });
  EXPECT_TRUE(std::ranges::equal(
      listed, std::ranges::subrange(expected.find(start), std::next(expected.begin(), 250))));
}

TEST_P(StripedCard, OrderAndNamesMayChange) {
  card.drive_wait = std::chrono::hours(1);
  fs::rename(drives[1], directory_.file("renamed"));
  card.paths = {drives[3], directory_.file("renamed"), drives[0], drives[2]};
  expect_kept(4);
}

TEST_P(StripedCard, LateDriveCostsNothing) {
  card.drive_wait = std::chrono::hours(1);
  pull(drives[2]);
  while_waiting = [this](const std::vector<DriveProblem>& problems) {
    EXPECT_EQ(problems.at(0).drive, drives[2]);
    put_back(drives[2]);
  };
  expect_kept(4);
}

TEST_P(StripedCard, WaitsForAFileWhoseVolumeIsNotMountedYet) {
  card.drive_wait = std::chrono::hours(1);
  fs::rename(drives[0], directory_.file("pulled"));
  while_waiting = [this](const auto&) { put_back(drives[0]); };
  expect_kept(4);
}

TEST_P(StripedCard, DoesNotWaitForADriveThatIsNoLongerNamed) {
  card.drive_wait = std::chrono::hours(1);
  card.paths.pop_back();
  expect_emptied(3);
}

TEST_P(StripedCard, GoesOnWithoutALostDriveAndTakesItBackWhenItWorks) {
  pull(drives[0]);
  expect_emptied(3, {drives[0]});
  card.drive_wait = std::chrono::hours(1);
  expect_kept(3, {drives[0]});
  put_back(drives[0]);
  expect_emptied(4);
}

TEST_P(StripedCard, DroppedDrivesAreLeftOutOfOneStart) {
  {
    const FileStore store(card);
    drop_drives(store.file().drive_set(), card, {1, 3});
  }
  card.drive_wait = std::chrono::hours(1);
  pull(drives[1]);
  {
    const FileStore store(card);
    EXPECT_EQ(store.stats().keys, 0U);
    EXPECT_EQ(store.file().drive_set().unused.size(), 2U);
    EXPECT_TRUE(store.file().drive_set().started_empty);
  }
  put_back(drives[1]);
  expect_emptied(4);
}

TEST_P(StripedCard, BlankedDrivesServeAgainAtOnce) {
  card.drive_wait = std::chrono::hours(1);
  fs::resize_file(drives[1], 0);
  expect_emptied(4);
  for (const auto& drive : drives)
    fs::resize_file(drive, 0);
  expect_emptied(4);
}

TEST_P(StripedCard, AddedDriveWidensTheCardAndEveryDriveKeepsItsId) {
  const auto id = Drive(drives[1], {}).id();
  EXPECT_NE(Drive(drives[2], {}).id(), id);
  card.drive_wait = std::chrono::hours(1);
  card.paths.insert(card.paths.begin(), directory_.file("added"));
  expect_emptied(5);
  EXPECT_EQ(Drive(drives[1], {}).id(), id);
}

TEST_P(StripedCard, ReusesAnotherCardsDrivesOnlyOnRequestAndNeverWhileThatCardRuns) {
  const CardFileSpec other = card;
  card.serial = "L0P1";
  card.paths = {drives[0], drives[1]};
  EXPECT_THROW(FileStore{card}, std::runtime_error);
  card.reuse_drives = true;
  {
    FileStore running(other);
    EXPECT_THROW(FileStore{card}, std::runtime_error);
    expect_values(running);
  }
  expect_emptied(2);
}

TEST_P(StripedCard, ForeignDataIsNeverTouched) {
  const std::string foreign = std::string(8192, '\0') + "a file system";
  std::ofstream(drives[2], std::ios::binary) << foreign;
  expect_emptied(3, {drives[2]});
  card.reuse_drives = true;
  expect_kept(3, {drives[2]});
  EXPECT_EQ(contents_of(drives[2]), foreign);
}

// A device that takes over the number of a failed device may have data behind the part that the card checks.
TEST_P(StripedCard, SuppliedDriveThatTurnsBlankDuringTheWaitIsNotFormatted) {
  const UniqueFd descriptor(::open(drives[0].c_str(), O_PATH | O_CLOEXEC));
  auto holder = std::make_unique<Drive>(drives[0], Drive::OpenOptions{});
  card.supplied[drives[0]] = {.descriptor = descriptor.get(), .id = holder->id()};
  card.drive_wait = std::chrono::seconds(1);
  while_waiting = [&](const auto&) {
    if (holder) fs::resize_file(drives[0], 0);
    holder.reset();
  };
  const FileStore store(card);
  EXPECT_EQ(store.file().drive_set().drives.size(), 3U);
  EXPECT_FALSE(Drive(drives[0], {.read_only = true}).label());
}

TEST_P(StripedCard, CopyOfADriveDoesNotReplaceAnother) {
  fs::copy_file(drives[0], drives[1], fs::copy_options::overwrite_existing);
  expect_emptied(4);
}

TEST_P(StripedCard, GrowsOnlyAsFarAsEveryDriveCan) {
  card.capacity = 700 * kKiB;
  expect_kept(4);
  write_at(drives[3], 900 * kKiB, "other data");
  card.capacity = 1024 * kKiB;
  FileStore store(card);
  expect_values(store);
  EXPECT_LE(store.stats().capacity, 4 * 700 * kKiB);
}

TEST_P(StripedCard, DriveThatReturnsWithOtherDataIsNotWritten) {
  FileStore store(card);
  Drive& drive = *store.file().drive_set().drives[1];
  const auto original = contents_of(drives[1]);
  fs::resize_file(drives[1], 0);
  EXPECT_TRUE(drive.self_test(0));
  const std::string foreign(original.size(), 'x');
  write_at(drives[1], 0, foreign);
  std::array<PutRequest, 2> puts{
      {{key_of("a"), value_of(16 * kKiB, 1)}, {key_of("b"), value_of(16 * kKiB, 2)}}};
  put_together(store, puts);
  EXPECT_EQ(puts[0].status, nvme::kInternalError);
  EXPECT_TRUE(drive.self_test(1));
  drive.run_speed_test(FaultOp::file_write, Clock::now() + std::chrono::seconds(1));
  EXPECT_TRUE(contents_of(drives[1]) == foreign);

  write_at(drives[1], 0, original);
  EXPECT_FALSE(drive.self_test(2));
  expect_values(store);
  fill(store);
}

TEST_P(StripedCard, OutageOfOneDriveCostsNoValue) {
  FileStore store(card);
  inject("file-read error drive=2");
  inject("file-write error drive=2");
  for (unsigned number = 0; number < 2 * stored; ++number) {
    Value value;
    EXPECT_NE(store.get(key_of(std::to_string(number)), value), nvme::kKvUnrecoveredError);
    EXPECT_EQ(store.put(key_of("new"), value_of(16 * kKiB, number)), nvme::kInternalError);
  }
  faults_.clear();
  expect_values(store);
  fill(store);
  expect_value(store, std::to_string(stored - 1), kValueBytes, stored - 1);
}

}  // namespace
}  // namespace akv::softcard::test
