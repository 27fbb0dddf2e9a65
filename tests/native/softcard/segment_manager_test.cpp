// Segment allocation and reclaim without I/O, and the write amplification that results.
#include "softcard/store/segment_manager.hpp"

#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

// Nine full segments of 1,000 bytes, and an empty active one.
class Segments : public testing::Test {
 protected:
  Segments() {
    for (int i = 0; i < 9; ++i) {
      open();
      manager.resize_active(1000);
      manager.on_stored(1000);
    }
    open();
  }
  void open() { manager.activate({manager.next_free().value(), manager.active().sequence + 1}); }
  void retire_from_each(std::uint64_t bytes) {
    for (std::uint32_t segment = 0; segment < 9; ++segment)
      manager.on_retired(segment, bytes);
  }

  SegmentManager manager{10, 1000};
};

TEST_F(Segments, ReleasedSegmentIsAllocatedAgain) {
  EXPECT_EQ(manager.next_free(), std::nullopt);
  manager.on_retired(4, 1000);
  manager.release(4);
  EXPECT_EQ(manager.info(4).sequence, 0U);
  open();
  EXPECT_EQ(manager.active().index, 4U);
  EXPECT_EQ(manager.active().sequence, 11U);
  EXPECT_EQ(manager.next_free(), std::nullopt);
}

TEST_F(Segments, CopiesNothingWhileEvictionsFallIntoOneSegment) {
  manager.on_retired(2, 999);
  EXPECT_EQ(manager.choose_victim(), std::nullopt);
  manager.on_retired(2, 1);
  EXPECT_EQ(manager.choose_victim(), 2U);
}

TEST_F(Segments, CopiesOnlyOnceAThirdOfTheLogIsGarbage) {
  retire_from_each(250);
  manager.on_retired(5, 749);
  EXPECT_EQ(manager.choose_victim(), std::nullopt);
  manager.on_retired(6, 2);
  EXPECT_EQ(manager.choose_victim(), 5U);
}

TEST_F(Segments, OldestOfEquallyEmptySegmentsGoesFirst) {
  retire_from_each(350);
  EXPECT_EQ(manager.choose_victim(), 0U);
}

TEST(SegmentManager, LargeCardEvictsInSmallSteps) {
  constexpr std::uint32_t count = 60'000;
  SegmentManager manager(count, 1000);
  for (std::uint32_t segment = 0; segment < count; ++segment) {
    manager.activate({.index = segment, .sequence = segment + 1, .record_bytes = 1000});
    manager.on_stored(1000);
  }
  std::uint32_t half_empty = 0;
  while (!manager.choose_victim())
    manager.on_retired(half_empty++, 500);
  EXPECT_EQ(half_empty, 32U);
}

TEST_F(Segments, ExpeditedSegmentsGoFirstAndInOrder) {
  manager.on_retired(0, 1000);
  manager.expedite(7);
  manager.expedite(3);
  EXPECT_EQ(manager.choose_victim(), 3U);
}

TEST_F(Segments, ActiveSegmentIsReclaimedOnlyIfAnotherIsFree) {
  manager.resize_active(100);
  EXPECT_EQ(manager.choose_victim(), std::nullopt);
  manager.on_retired(0, 1000);
  manager.release(0);
  EXPECT_EQ(manager.choose_victim(), 9U);
}

// The index, the policy and the segments of a card, with tables in memory in place of a drive. The parameters
// are the number of segments, and of values in each.
class Amplification : public testing::TestWithParam<std::pair<std::uint32_t, std::uint32_t>> {
 protected:
  static constexpr std::uint32_t kValueBytes = 256 * kKiB;
  static constexpr std::uint64_t kRecordBytes = record_bytes(kValueBytes);

  Amplification() { segments.activate({0, 1}); }

  // Returns true on a hit, and otherwise stores the block.
  bool request(std::uint64_t block, std::uint64_t parent = 0) {
    TableEntry record{.value_bytes = kValueBytes, .key_length = 8};
    store_le(record.key.data(), block);
    std::memcpy(record.lineage.parent.data(), &parent, sizeof(ShortKey));
    if (index.touch(record.kv_key(), EvictionPolicy::Use::lookup)) return true;
    while (tables[segments.active().index].size() == GetParam().second) {
      segments.activate({segments.next_free().value(), segments.active().sequence + 1});
      if (!segments.next_free()) reclaim();
    }
    static_cast<void>(index.insert(append(record)));
    ++stored;
    return false;
  }

  TableEntry append(TableEntry record) {
    auto& table = tables[segments.active().index];
    record.unit = static_cast<std::uint32_t>(table.size());
    table.push_back(record);
    segments.resize_active(table.size() * kRecordBytes);
    return record;
  }

  void reclaim() {
    while (!segments.choose_victim())
      index.evict();
    free_segment(*segments.choose_victim());
  }

  void free_segment(std::uint32_t victim) {
    const auto table = std::exchange(tables[victim], {});
    for (const TableEntry& record : table) {
      const auto location = index.locate(record.kv_key());
      if (location && location->entry.live() && location->entry.segment == victim)
        index.relocate(*location, append(record));
    }
    index.drop_segment(victim, table);
    segments.release(victim);
  }

  // Fills the card, and returns the values written per value stored while it is filled twice more.
  double measure(const std::function<void()>& step) {
    while (stored < 3 * capacity)
      step();
    return 1 + static_cast<double>(index.stats().moves) / static_cast<double>(stored - capacity);
  }
  double occupancy() const { return static_cast<double>(index.stats().keys) / static_cast<double>(capacity); }

  const std::uint64_t capacity{std::uint64_t{GetParam().first} * GetParam().second};  // values
  const Superblock layout{.segments = GetParam().first,
                          .segment_bytes = GetParam().second * kRecordBytes,
                          .capacity = capacity * kRecordBytes};
  SegmentManager segments{layout.segments, layout.segment_bytes};
  RecordIndex index{layout, 2 * capacity, kDefaultShareTimeout, segments};
  std::vector<std::vector<TableEntry>> tables{layout.segments};
  std::uint64_t stored{0};
  std::uint64_t last_block{0};
  std::mt19937 rng{5};
};
INSTANTIATE_TEST_SUITE_P(Layouts, Amplification, testing::Values(std::pair(256U, 64U), std::pair(4096U, 4U)));

TEST_P(Amplification, UnreadDataIsNeverCopied) {
  EXPECT_EQ(measure([this] { request(++last_block); }), 1);
  EXPECT_GT(occupancy(), 0.99);
}

TEST_P(Amplification, InterleavedChats) {
  std::vector<std::vector<std::uint64_t>> chats(capacity / 40, {0});
  const auto next_turn = [&] {
    auto& chat = chats[rng() % chats.size()];
    if (rng() % 5 == 0) chat = {0};
    for (auto added = 1 + rng() % 6; added > 0; --added)
      chat.push_back(++last_block);
    for (std::size_t i = 1; i < chat.size(); ++i)
      request(chat[i], chat[i - 1]);
  };
  EXPECT_LE(measure(next_turn), 1.3);
  EXPECT_GT(occupancy(), 0.65);
}

// The worst case for a log, because values that were written together are evicted at unrelated times.
TEST_P(Amplification, RandomReuse) {
  EXPECT_LE(measure([this] { request(1 + rng() % (capacity * 5 / 4)); }), 1.4);
  EXPECT_GT(occupancy(), 0.65);
}

TEST_P(Amplification, HotValuesInEverySegmentDoNotWasteTheCard) {
  while (stored < capacity * 9 / 10)
    request(++last_block);
  const std::uint64_t hot_values = last_block / 4;
  const auto step = [&] {
    for (std::uint64_t i = 0; i < 4; ++i)
      ASSERT_TRUE(request(4 + 4 * ((4 * last_block + i) % hot_values)));
    request(++last_block);
  };
  EXPECT_LE(measure(step), 1.3);
  EXPECT_GT(occupancy(), 0.65);
}

}  // namespace
}  // namespace akv::softcard::test
