// The self-test of a card's drive and the rules for its verdict.
#include "softcard/store/drive_health.hpp"

#include <cerrno>

#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

TEST(DriveHealth, FailsAndRecoversAfterThreeRoundsInARow) {
  DriveHealth health;
  for (unsigned round = 0; round < DriveHealth::kRounds; ++round) {
    EXPECT_FALSE(health.error());
    health.on_round("broken");
  }
  for (unsigned round = 0; round < DriveHealth::kRounds; ++round) {
    EXPECT_EQ(health.error(), "broken");
    health.on_round(std::nullopt);
  }
  EXPECT_FALSE(health.error());
}

TEST(DriveHealth, ToleratesABadTestBlockAndSlowIo) {
  DriveHealth health;
  for (unsigned round = 0; round < 20; ++round) {
    health.on_round(round % kTestBlocks == 0 ? std::optional<std::string>("broken") : std::nullopt);
    health.on_waiting(DriveHealth::kHangTimeout - std::chrono::milliseconds(1));
    EXPECT_FALSE(health.error());
  }
}

TEST(DriveHealth, OneHungIoOutweighsPassingTests) {
  DriveHealth health;
  for (unsigned round = 0; round < 20; ++round) {
    health.on_waiting(DriveHealth::kHangTimeout);
    health.on_round(std::nullopt);
    EXPECT_TRUE(health.error());
  }
}

TEST(IoTracker, ReportsOnlyFrequentErrors) {
  IoTracker tracker;
  const auto record = [&](int count, bool writing, int error) {
    for (int i = 0; i < count; ++i)
      tracker.end(tracker.begin(), writing, error);
  };
  record(2, false, EIO);
  EXPECT_FALSE(tracker.take_frequent_error());
  record(5, false, EIO);
  record(100, false, 0);
  EXPECT_FALSE(tracker.take_frequent_error());
  record(5, true, ENOSPC);
  record(100, false, 0);
  EXPECT_EQ(tracker.take_frequent_error(), describe_io_error(true, ENOSPC));
  EXPECT_FALSE(tracker.take_frequent_error());
  EXPECT_FALSE(tracker.oldest());
}

class SelfTest : public FileModes {};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, SelfTest, ::testing::Bool());

TEST_P(SelfTest, SeesLastingFaultsAndLeavesCountedOnesToTheHosts) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("a"), value_of(5000, 1)), nvme::kSuccess);
  inject("file-write error count=1");
  inject("file-read error after=1");
  EXPECT_FALSE(store.file().self_test(0));
  EXPECT_FALSE(store.file().self_test(1));
  expect_value(store, "a", 5000, 1);
  EXPECT_EQ(store.file().self_test(2), describe_io_error(false, EIO));
  inject("file-write error error=ENOSPC");
  EXPECT_EQ(store.file().self_test(3), describe_io_error(true, ENOSPC));
}

TEST_P(SelfTest, ValuesOutlastAFailureOfTheWholeDrive) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("a"), value_of(5000, 1)), nvme::kSuccess);
  inject("file-read error");
  Value value;
  EXPECT_EQ(store.get(key_of("a"), value), nvme::kInternalError);
  faults_.clear();
  expect_value(store, "a", 5000, 1);
}

TEST_P(SelfTest, RealErrorsOfOtherIoAreTracked) {
  const FileStore store(file_spec());
  EXPECT_FALSE(store.file().tracker().take_frequent_error()) << "the reads at startup";
  fs::resize_file(directory_.file(), 0);
  std::array<std::byte, 64> bytes{};
  for (int i = 0; i < 3; ++i)
    EXPECT_FALSE(store.file().read(kSuperblockBytes, bytes));
  EXPECT_EQ(store.file().tracker().take_frequent_error(), describe_io_error(false, EIO));
}

}  // namespace
}  // namespace akv::softcard::test
