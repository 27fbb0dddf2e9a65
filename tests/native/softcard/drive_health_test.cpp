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
    EXPECT_TRUE(health.has_errors());
    health.on_round(std::nullopt);
  }
  EXPECT_FALSE(health.error());
}

TEST(DriveHealth, IntermittentErrorsAddUp) {
  DriveHealth health;
  for (unsigned round = 0; round < 60; ++round) {
    health.on_round(round % 3 == 0 ? std::optional<std::string>("broken") : std::nullopt);
    EXPECT_EQ(health.error().has_value(), round >= 6) << round;
  }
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
    EXPECT_FALSE(health.has_errors());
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

// Four drives, and rounds of one second.
class DrivesOfACard : public ::testing::Test {
 protected:
  using Drives = std::vector<std::size_t>;
  using Rounds = std::array<DriveSetHealth::Round, 4>;
  using Bytes = std::array<std::uint64_t, 4>;
  static constexpr int kWait = 60;
  static constexpr Bytes kEqual{100, 100, 100, 100};
  static constexpr Rounds kLastIsBusy{{{false, 0.1}, {false, 0.1}, {false, 0.1}, {false, 1}}};

  // Returns the drives to drop as soon as there are any.
  Drives run(int seconds, const Rounds& rounds, const Bytes& reading = kEqual,
             const Bytes& writing = kEqual) {
    for (int second = 0; second < seconds; ++second) {
      now_ += std::chrono::seconds(1);
      health_.on_round(now_, rounds);
      if (auto dropped = health_.drives_to_drop(); !dropped.empty()) return dropped;
      if (!health_.wants_speed_test(now_)) continue;
      ++speed_tests_;
      health_.on_speed_test(now_, reading, writing);
    }
    return {};
  }

  DriveSetHealth health_{4, std::chrono::seconds(kWait)};
  TimePoint now_{};
  int speed_tests_{0};
};

TEST_F(DrivesOfACard, OutagesAddUpUnlessTheyAreFarApart) {
  const Rounds second_fails{{{}, {.failed = true}, {}, {}}};
  EXPECT_EQ(run(kWait - 1, second_fails), Drives{});
  EXPECT_EQ(run(kWait, {}), Drives{});
  EXPECT_EQ(run(kWait - 1, second_fails), Drives{});
  EXPECT_EQ(run(kWait - 1, {}), Drives{});
  EXPECT_EQ(run(1, second_fails), Drives{1});
}

TEST_F(DrivesOfACard, FailureOfAllDrivesDropsNoneEvenIfTheyRecoverInTurn) {
  Rounds rounds;
  rounds.fill({.failed = true});
  EXPECT_EQ(run(10 * kWait, rounds), Drives{});
  for (auto& round : rounds) {
    round.failed = false;
    EXPECT_EQ(run(2, rounds), Drives{});
  }
}

TEST_F(DrivesOfACard, EqualLoadNeedsNoSpeedTest) {
  Rounds rounds;
  rounds.fill({.busy_fraction = 1});
  EXPECT_EQ(run(10 * kWait, rounds), Drives{});
  EXPECT_EQ(speed_tests_, 0);
}

TEST_F(DrivesOfACard, SomewhatSlowerDriveIsKeptAndRarelyTested) {
  EXPECT_EQ(run(10 * kWait, kLastIsBusy, {100, 100, 100, 30}), Drives{});
  EXPECT_FALSE(health_.is_slow(3));
  EXPECT_EQ(speed_tests_, 10);
}

TEST_F(DrivesOfACard, DriveWithSlowWritesIsReportedButNeverDropped) {
  const Bytes writing{100, 100, 100, 20};
  EXPECT_EQ(run(1, kLastIsBusy, kEqual, writing), Drives{});
  EXPECT_EQ(run(kWait / 2, {}, kEqual, writing), Drives{});
  EXPECT_TRUE(health_.is_slow(3));
  EXPECT_EQ(run(10 * kWait, kLastIsBusy, kEqual, writing), Drives{});
  EXPECT_TRUE(health_.is_slow(3));
  EXPECT_EQ(speed_tests_, 12);
}

TEST_F(DrivesOfACard, StallsDoNotAddUp) {
  const auto stall = [this](int seconds) {
    Drives dropped;
    for (int age = 0; age <= seconds && dropped.empty(); ++age)
      dropped = run(1, {{{}, {.failed = true, .waiting = std::chrono::seconds(age)}, {}, {}}});
    return dropped;
  };
  for (int repeat = 0; repeat < 10; ++repeat)
    EXPECT_EQ(stall(kWait - 1), Drives{});
  EXPECT_EQ(stall(kWait), Drives{1});
}

TEST_F(DrivesOfACard, SlowDriveThatRecoversIsKept) {
  EXPECT_EQ(run(kWait / 2, kLastIsBusy, {100, 100, 100, 0}), Drives{});
  EXPECT_TRUE(health_.is_slow(3));
  EXPECT_EQ(run(10 * kWait, {}), Drives{});
  EXPECT_FALSE(health_.is_slow(3));
}

class SelfTest : public FileModes {};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, SelfTest, ::testing::Bool());

TEST_P(SelfTest, SeesLastingFaultsAndLeavesCountedOnesToTheHosts) {
  FileStore store(file_spec());
  ASSERT_EQ(store.put(key_of("a"), value_of(5000, 1)), nvme::kSuccess);
  inject("file-write error count=1");
  inject("file-read error after=1");
  EXPECT_FALSE(store.file().drive_set().drives[0]->self_test(0));
  EXPECT_FALSE(store.file().drive_set().drives[0]->self_test(1));
  expect_value(store, "a", 5000, 1);
  EXPECT_EQ(store.file().drive_set().drives[0]->self_test(2), describe_io_error(false, EIO));
  inject("file-write error error=EIO");
  EXPECT_EQ(store.file().drive_set().drives[0]->self_test(3), describe_io_error(true, EIO));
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
  EXPECT_FALSE(tracker_of(store).take_frequent_error()) << "the reads at startup";
  fs::resize_file(directory_.file(), 0);
  std::array<std::byte, 64> bytes{};
  for (int i = 0; i < 3; ++i)
    EXPECT_FALSE(store.file().read(kSuperblockBytes, bytes));
  EXPECT_EQ(tracker_of(store).take_frequent_error(), describe_io_error(false, EIO));
}

}  // namespace
}  // namespace akv::softcard::test
