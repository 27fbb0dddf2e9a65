// Card file creation, changes of its settings, and foreign, truncated and forged files.
#include <functional>

#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

template <nvme::WireStruct T>
void write_struct(const fs::path& path, std::uint64_t offset, const T& value) {
  const auto raw = nvme::wire_bytes(value);
  write_at(path, offset, {reinterpret_cast<const char*>(raw.data()), raw.size()});
}

TEST(FileStore, RestartsInterruptedCreation) {
  const Directory directory;
  std::ofstream(directory.file(), std::ios::binary) << std::string(100000, '\0');
  FileStore store(spec(directory.file()));
  EXPECT_EQ(store.put(key_of("a"), value_of(100, 1)), nvme::kSuccess);
}

TEST(FileStore, RejectsForeignFilesUnmodified) {
  const Directory directory;
  const std::string text(10000, 'x');
  std::ofstream(directory.file(), std::ios::binary) << text;
  EXPECT_THROW(FileStore(spec(directory.file())), std::runtime_error);
  std::ifstream file(directory.file(), std::ios::binary);
  EXPECT_EQ(std::string(std::istreambuf_iterator<char>(file), {}), text);
  std::ofstream(directory.file("short"), std::ios::binary) << "xyz";
  EXPECT_THROW(FileStore(spec(directory.file("short"))), std::runtime_error);
  EXPECT_THROW(FileStore(spec(directory.file("tiny"), 10000)), std::runtime_error);
}

TEST(FileStore, RejectsFileWithZeroPrefix) {
  const Directory directory;
  const std::string image = std::string(100'000, '\0') + "data of a disk's image" + std::string(9, '\0');
  std::ofstream(directory.file(), std::ios::binary) << image;
  EXPECT_THROW(FileStore(spec(directory.file())), std::runtime_error);
  std::ifstream file(directory.file(), std::ios::binary);
  EXPECT_EQ(std::string(std::istreambuf_iterator<char>(file), {}), image);
}

// A full card that restarts after a change to `card` or to its file.
class ChangedCard : public FileModes {
 protected:
  ChangedCard() { fill(); }

  // Stores new values until the card evicts.
  void fill() {
    FileStore store(card);
    for (; store.stats().evictions == 0; ++stored)
      ASSERT_EQ(store.put(key_of(std::to_string(stored)), value_of(8000, stored)), nvme::kSuccess);
    before = store.stats();
  }
  void expect_kept() {
    FileStore store(card);
    ASSERT_EQ(store.stats().keys, before.keys);
    for (auto number = static_cast<unsigned>(stored - before.keys); number < stored; ++number)
      expect_value(store, std::to_string(number), 8000, number);
  }
  void expect_emptied(std::string_view reason) {
    const auto found = read_struct<Superblock>(directory_.file(), 0);
    const auto actual = reason_to_format(found, fs::file_size(directory_.file()), card).value_or("none");
    EXPECT_NE(actual.find(reason), std::string::npos) << actual;
    EXPECT_EQ(FileStore(card).stats().keys, 0U);
    EXPECT_LE(fs::file_size(directory_.file()), card.capacity);
    fill();
    expect_kept();
  }
  void forge(const std::function<void(Superblock&)>& change) {
    auto block = read_struct<Superblock>(directory_.file(), 0);
    change(block);
    block.crc = superblock_crc(block);
    write_struct(directory_.file(), 0, block);
  }
  void expect_refused_and_untouched() {
    const auto original = contents_of(directory_.file());
    EXPECT_THROW(FileStore{card}, std::runtime_error);
    EXPECT_TRUE(contents_of(directory_.file()) == original);
  }

  CardFileSpec card{file_spec(512 * kKiB)};
  unsigned stored{0};
  StoreStats before;
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, ChangedCard, ::testing::Bool());

TEST_P(ChangedCard, GrowingKeepsTheValuesAndUsesTheSpace) {
  const auto keys = before.keys;
  for (const std::uint64_t capacity : {513 * kKiB, 2048 * kKiB}) {
    card.capacity = capacity;
    expect_kept();
    fill();
    EXPECT_EQ(before.capacity, capacity);
  }
  EXPECT_GT(before.keys, 4 * keys);
  card.capacity = 64 * kKiB * kKiB;  // a new card would have larger segments
  expect_kept();
  expect_kept();
}

TEST_P(ChangedCard, KeepsItsSizeIfTheDriveIsTooSmall) {
  const auto size = fs::file_size(directory_.file());
  card.capacity = std::uint64_t{1} << 56U;
  expect_kept();
  EXPECT_EQ(FileStore(card).stats().capacity, size);
  EXPECT_EQ(fs::file_size(directory_.file()), size);
}

TEST_P(ChangedCard, LeavesDataBehindItAlone) {
  write_at(directory_.file(), 700 * kKiB, "other data");
  card.capacity = 1024 * kKiB;
  expect_kept();
  fill();
  EXPECT_EQ(before.capacity, 512 * kKiB);
  for (const std::uint64_t capacity : {300 * kKiB, 700 * kKiB}) {
    card.capacity = capacity;
    fill();
    EXPECT_EQ(before.capacity, capacity);
  }
  EXPECT_EQ(read_at(directory_.file(), 700 * kKiB, 10), "other data");
}

TEST_P(ChangedCard, ShrinkingEmptiesItForGood) {
  card.capacity = 300 * kKiB;
  expect_emptied("--capacity was lowered");
  card.capacity = 512 * kKiB;
  expect_kept();
}

TEST_P(ChangedCard, OnlyTurningDirectOnEmptiesIt) {
  card.direct = !card.direct;
  if (card.direct) return expect_emptied("--direct");
  expect_kept();
  fill();
  card.direct = true;
  expect_kept();
}

TEST_P(ChangedCard, OnlyLoweringMaxValueEmptiesIt) {
  card.max_value_bytes *= 2;
  expect_kept();
  card.max_value_bytes /= 4;
  expect_emptied("--max-value was lowered");
}

TEST_P(ChangedCard, OtherFormatVersionEmptiesIt) {
  for (const std::uint32_t version : {kFileVersion - 1, kFileVersion + 1}) {
    forge([version](Superblock& block) { block.version = version; });
    expect_emptied("in format " + std::to_string(version));
  }
}

TEST_P(ChangedCard, AnotherEpochEmptiesIt) {
  for (const std::uint64_t epoch : {std::uint64_t{7}, std::uint64_t{0}}) {
    card.epoch = epoch;
    expect_emptied("given up");
  }
}

TEST_P(ChangedCard, OnlyALowerWatermarkEmptiesIt) {
  forge([](Superblock& block) { block.watermark = 7; });
  expect_kept();
  card.watermark = 7;
  expect_kept();
  card.watermark = 6;
  expect_emptied("lost");
}

TEST_P(ChangedCard, TruncationEmptiesIt) {
  const auto whole = fs::file_size(directory_.file());
  for (const std::uint64_t size : {whole - 1, whole / 2, sizeof(Superblock)}) {
    fs::resize_file(directory_.file(), size);
    expect_emptied("truncated");
  }
}

// These fields would cause huge allocations or out-of-range I/O.
TEST_P(ChangedCard, DamagedSuperblockEmptiesIt) {
  const std::function<void(Superblock&)> changes[] = {
      [](Superblock& block) { block.segments = UINT32_MAX; },
      [](Superblock& block) { block.segment_bytes = 0; },
      [](Superblock& block) { block.segment_bytes = std::uint64_t{1} << 60U; },
      [](Superblock& block) { block.max_value_bytes = UINT32_MAX; },
      [](Superblock& block) { block.max_value_bytes = 0; },
      [](Superblock& block) { block.align = 0; }};
  for (const auto& change : changes) {
    forge(change);
    expect_emptied("damaged");
  }
  write_at(directory_.file(), offsetof(Superblock, salt), "bad salt");
  expect_emptied("damaged");
}

TEST_P(ChangedCard, AnotherCardsFileIsNeverFormatted) {
  card.serial = "L0P1";
  card.capacity /= 2;
  expect_refused_and_untouched();
  forge([](Superblock& block) { ++block.version; });
  expect_refused_and_untouched();
}

TEST_P(ChangedCard, PartitionedDriveIsNoLongerItsOwn) {
  write_at(directory_.file(), 510, "\x55\xAA");
  expect_refused_and_untouched();
}

// The table has valid CRCs but an impossible value size, so recovery must scan the records.
TEST(FileStore, IgnoresMalformedTable) {
  const Directory directory;
  {
    FileStore store(spec(directory.file()));
    for (unsigned i = 0; i < 200; ++i)
      ASSERT_EQ(store.put(key_of(std::to_string(i)), value_of(3000, i)), nvme::kSuccess);
  }
  const auto block = read_struct<Superblock>(directory.file(), 0);
  const auto header = read_struct<SegmentHeader>(directory.file(), kSuperblockBytes);
  const auto end = kSuperblockBytes + block.segment_bytes;
  const auto records = read_struct<SegmentTrailer>(directory.file(), end - block.align).records;
  ASSERT_GT(records, 2U) << "the first segment is full";
  const auto table = end - footer_bytes(records, block.align);
  auto entry = read_struct<TableEntry>(directory.file(), table + sizeof(TableEntry));
  entry.value_bytes = UINT32_MAX;
  entry.crc = header_crc(entry, block.salt + header.sequence);
  write_struct(directory.file(), table + sizeof(TableEntry), entry);
  FileStore store(spec(directory.file()));
  EXPECT_EQ(store.stats().keys, 200U);
  EXPECT_EQ(store.stats().bytes, 200U * 3000U);
  for (unsigned i = 0; i < 200; ++i)
    expect_value(store, std::to_string(i), 3000, i);
}

// A power cut has kept one mark of a delete, and the segment is among the newest two, which are scanned.
TEST(FileStore, HonoursAStaleMarkThatOnlyTheTableHas) {
  const Directory directory;
  const auto layout = plan_layout(spec(directory.file()), 1);
  {
    FileStore store(spec(directory.file()));
    for (unsigned i = 0; i <= layout.segment_bytes / 3000; ++i)
      ASSERT_EQ(store.put(key_of(std::to_string(i)), value_of(3000, i)), nvme::kSuccess);
  }
  const auto trailer = read_struct<SegmentTrailer>(directory.file(), layout.file_offset(1, 0) - layout.align);
  const auto table = layout.file_offset(0, table_offset(layout, trailer.records));
  auto entry = read_struct<TableEntry>(directory.file(), table);
  entry.crc ^= kStaleMask;
  write_struct(directory.file(), table, entry);
  for (int start = 0; start < 2; ++start) {
    FileStore store(spec(directory.file()));
    EXPECT_FALSE(store.contains(key_of("0")));
    expect_value(store, "1", 3000, 1);
  }
}

TEST(FileStore, LocksFile) {
  const Directory directory;
  const FileStore store(spec(directory.file()));
  EXPECT_THROW(FileStore(spec(directory.file())), std::runtime_error);
}

TEST(FileStore, LayoutsFitTheirCapacity) {
  for (const std::uint64_t capacity :
       {80 * kKiB, 1000 * kKiB, kKiB * kKiB, 64 * kKiB * kKiB, kKiB * kKiB * kKiB}) {
    CardFileSpec file_spec = spec("unused", capacity);
    file_spec.max_value_bytes = 8 * kKiB * kKiB;
    const auto plan = plan_layout(file_spec, 1);
    EXPECT_GE(plan.segments, 5U) << capacity;
    EXPECT_LE(kSuperblockBytes + plan.segments * plan.segment_bytes, capacity);
    EXPECT_GE(plan.segment_bytes, sizeof(SegmentHeader) + 2 * record_bytes(plan.max_value_bytes));
    EXPECT_GE(plan.segments * plan.segment_bytes, capacity / 2) << "little is wasted";
  }
}

}  // namespace
}  // namespace akv::softcard::test
