#include "softcard/store/sync_schedule.hpp"

#include <gtest/gtest.h>

#include "softcard/store/card_layout.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {
namespace {

class SyncScheduleTest : public ::testing::Test {
 protected:
  SyncScheduleTest() {
    schedule.on_started({.sequence = 100, .erasures = 10}, start);
    schedule.on_finished();
  }

  const TimePoint start{std::chrono::hours(1)};
  SyncSchedule schedule{8};
};

TEST_F(SyncScheduleTest, SegmentsInQuickSuccessionShareASync) {
  EXPECT_FALSE(schedule.is_due({103, 10}, 50, start));
  EXPECT_TRUE(schedule.is_due({104, 10}, 50, start));
}

TEST_F(SyncScheduleTest, ASlowWriterSyncsEverySegment) {
  EXPECT_FALSE(schedule.is_due({100, 10}, 50, start + SyncSchedule::kMaxDelay));
  EXPECT_TRUE(schedule.is_due({101, 10}, 50, start + SyncSchedule::kMaxDelay));
}

TEST_F(SyncScheduleTest, AFullCardSyncsBeforeItRunsOutOfSpareSegments) {
  EXPECT_FALSE(schedule.is_due({101, 11}, 4, start));
  EXPECT_TRUE(schedule.is_due({102, 12}, 4, start));
  EXPECT_TRUE(schedule.is_due({101, 11}, 1, start));
}

TEST_F(SyncScheduleTest, OnlyAFinishedSyncLetsTheWriterAdvance) {
  schedule.on_started({104, 14}, start);
  EXPECT_TRUE(schedule.may_open(107, 10));
  EXPECT_FALSE(schedule.may_open(108, 10));
  EXPECT_FALSE(schedule.may_open(105, 11));
  EXPECT_EQ(schedule.first_unsynced(), 100U);
  schedule.on_finished();
  EXPECT_TRUE(schedule.may_open(111, 14));
  EXPECT_EQ(schedule.first_unsynced(), 104U);
}

TEST(DefaultLayout, ALargeCardSharesSyncsAndWastesLittleOfItsSegments) {
  const Superblock layout = plan_layout({.paths = {},
                                         .serial = "A",
                                         .capacity = std::uint64_t{1} << 40U,
                                         .max_value_bytes = kDefaultMaxValueBytes,
                                         .direct = true},
                                        8);
  EXPECT_GE(plan_sync_limits(layout, /*direct=*/true).spare_segments, 4U);
  for (const std::uint64_t mebibytes : {5U, 8U, 10U, 12U, 14U, 16U}) {
    const auto record = record_bytes((mebibytes << 20U) + nvme::kValuePrefixBytes, layout.align);
    EXPECT_LT(layout.segment_bytes % record, layout.segment_bytes / 12) << mebibytes;
  }
}

}  // namespace
}  // namespace akv::softcard
