// Under a maximum age, a card neither serves nor keeps an old value, and does not lose a young one.
#include "softcard/store/expiry.hpp"

#include <gtest/gtest.h>

#include <map>
#include <memory>
#include <set>
#include <tuple>

#include "nvme/value_age.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

constexpr seconds kAgeLimit{3200};
constexpr seconds kAgeMargin{100};
constexpr seconds kServedAge = kAgeLimit - 2 * kAgeMargin;
constexpr std::string_view kAgeMarker = "#marker#";
constexpr std::size_t kAgeMarkerBytes = 16;

// Every 16 bytes of the value name its number.
Value marked_value(std::uint64_t number, std::size_t size) {
  const auto bytes = allocate_bytes(size);
  for (std::size_t at = 0; at < size; at += kAgeMarkerBytes) {
    std::memcpy(bytes.get() + at, kAgeMarker.data(), kAgeMarker.size());
    store_le(bytes.get() + at + kAgeMarker.size(), number);
  }
  return {.bytes = bytes, .size = static_cast<std::uint32_t>(size)};
}

TEST(PackedAge, RoundsUpByATenthOfAPercent) {
  for (milliseconds age{0}; age < kLongestMaxAge; age += age / 97 + milliseconds(1)) {
    const auto unpacked = nvme::unpack_age(nvme::pack_age(age));
    ASSERT_GE(unpacked, age);
    ASSERT_LE(unpacked, age + age / 1000);
  }
}

TEST(CardClock, FollowsTheClockThatAdvancesMore) {
  ClockReading host{.wall_ms = 1'000'000, .uptime_ms = 5000, .boot_id = 1};
  MaxAge max_age(kAgeLimit, {}, [&] { return host; });
  const CardTime start = max_age.now();
  host.wall_ms += 50'000;
  EXPECT_EQ(max_age.age_of(start), seconds(50));
  host.wall_ms -= 500'000;
  EXPECT_EQ(max_age.age_of(start), seconds(50));
  EXPECT_TRUE(max_age.renew_mark());
  host.uptime_ms += 500;
  host.wall_ms += 500;
  EXPECT_EQ(max_age.age_of(start), milliseconds(50'500));
  EXPECT_FALSE(max_age.renew_mark());
}

// The parameters are the number of drives and O_DIRECT.
class Aging : public ::testing::TestWithParam<std::tuple<std::size_t, bool>> {
 protected:
  Aging() { restart(); }

  void restart() {
    store_.reset();
    store_ = std::make_unique<FileStore>(spec_);
  }

  void pause(milliseconds time) {
    host_.wall_ms += time.count();
    host_.uptime_ms += time.count();
  }

  // Lets time pass, and the card's writer run as often as it asks to.
  void run_for(milliseconds time) {
    for (; time.count() > 0; time -= kAgeMargin / 2) {
      pause(std::min<milliseconds>(time, kAgeMargin / 2));
      do {
        store_->expire();
      } while (store_->until_expiry() == milliseconds(0));
    }
  }

  nvme::Status put(const std::string& key, std::uint64_t number, std::size_t size = 8 * kKiB,
                   milliseconds age = {}) {
    Value value = marked_value(number, size);
    if (store_->max_age() != nullptr) value.accepted = store_->max_age()->now() - age;
    return store_->put(key_of(key), value);
  }

  [[nodiscard]] bool has(const std::string& key) const { return store_->contains(key_of(key)); }

  // Returns the numbers of the values of which the drives hold any part.
  [[nodiscard]] std::set<std::uint64_t> on_drives() const {
    std::set<std::uint64_t> numbers;
    for (const fs::path& path : spec_.paths) {
      const std::string bytes = contents_of(path);
      for (std::size_t at = 0; at + kAgeMarkerBytes <= bytes.size(); at += kAgeMarkerBytes) {
        if (std::memcmp(&bytes[at], kAgeMarker.data(), kAgeMarker.size()) == 0)
          numbers.insert(load_le<std::uint64_t>(as_byte_span(bytes).data() + at + kAgeMarker.size()));
      }
    }
    return numbers;
  }

  Directory directory_;
  FaultInjector faults_;
  ClockReading host_{.wall_ms = 1'700'000'000'000, .uptime_ms = 1000, .boot_id = 1};
  CardFileSpec spec_{.paths = drive_paths(directory_, std::get<0>(GetParam())),
                     .serial = "L0P0",
                     .capacity = 1536 * kKiB / std::get<0>(GetParam()),
                     .max_value_bytes = 16 * kKiB,
                     .direct = std::get<1>(GetParam()),
                     .faults = &faults_,
                     .segment_bytes = 96 * kKiB,
                     .max_age = kAgeLimit,
                     .read_clocks = [this] { return host_; }};
  std::unique_ptr<FileStore> store_;
};

INSTANTIATE_TEST_SUITE_P(Layouts, Aging, ::testing::Combine(::testing::Values(1, 3), ::testing::Bool()));

using Numbers = std::set<std::uint64_t>;

TEST_P(Aging, AnOldValueTakesNoYoungNeighbourWithIt) {
  ASSERT_EQ(put("young", 1), nvme::kSuccess);
  ASSERT_EQ(put("old", 2, 8 * kKiB, kAgeLimit / 2), nvme::kSuccess);
  ASSERT_EQ(put("deleted", 3, 8 * kKiB, kAgeLimit / 2), nvme::kSuccess);
  ASSERT_EQ(put("last", 4), nvme::kSuccess);
  ASSERT_EQ(store_->remove(key_of("deleted")), nvme::kSuccess);
  run_for(kAgeLimit / 2);
  EXPECT_EQ(on_drives(), (Numbers{1, 4}));
  restart();
  run_for(kServedAge - kAgeLimit / 2 - seconds(1));
  EXPECT_TRUE(has("young") && has("last"));
  EXPECT_FALSE(has("old"));
  run_for(seconds(1));
  EXPECT_FALSE(has("young"));
  EXPECT_EQ(on_drives(), (Numbers{1, 4})) << "a read that has begun gets time to finish";
  run_for(kAgeMargin);
  EXPECT_EQ(on_drives(), Numbers{});
  EXPECT_EQ(store_->stats().oldest, std::nullopt);
}

TEST_P(Aging, AValueThatIsStoredAgainHasANewAge) {
  ASSERT_EQ(put("key", 1), nvme::kSuccess);
  run_for(kAgeLimit / 2);
  ASSERT_EQ(put("key", 2), nvme::kSuccess);
  run_for(kAgeLimit / 2);
  EXPECT_TRUE(has("key"));
  EXPECT_EQ(on_drives(), Numbers{2});
}

// The card overflows, so it also evicts, compacts and reuses segments.
TEST_P(Aging, NothingOutlivesTheLimitUnderARandomLoad) {
  struct Stored {
    std::uint64_t number{0};
    CardTime accepted{};
  };
  std::mt19937 random(1);
  std::map<std::string, Stored> latest;
  std::vector<CardTime> accepted;
  std::uint64_t moves = 0;
  for (int round = 0; round < 60; ++round) {
    for (auto count = round % 20 < 12 ? random() % 80 : random() % 3; count > 0; --count) {
      const std::string key = std::to_string(random() % 400);
      const milliseconds age = random() % 8 == 0 ? seconds(random() % kServedAge.count()) : seconds(0);
      accepted.push_back(store_->max_age()->now() - age);
      latest[key] = {accepted.size() - 1, accepted.back()};
      ASSERT_EQ(put(key, accepted.size() - 1, 16 * (1 + random() % 1024), age), nvme::kSuccess);
      if (random() % 10 != 0) continue;
      ASSERT_EQ(store_->remove(key_of(key)), nvme::kSuccess);
      latest.erase(key);
    }
    run_for(seconds(random() % 400));
    if (random() % 10 == 0) {
      moves += store_->stats().moves;
      pause(seconds(random() % 1000));
      restart();
    }
    for (const std::uint64_t number : on_drives())
      ASSERT_LT(store_->max_age()->age_of(accepted.at(number)), kAgeLimit) << "round " << round;
    for (int number = 0; number < 400; number += 5) {
      const std::string key = std::to_string(number);
      Value value;
      const auto status = store_->get(key_of(key), value);
      if (status == nvme::kKvKeyDoesNotExist) continue;
      ASSERT_EQ(status, nvme::kSuccess);
      const Stored& stored = latest.at(key);
      ASSERT_EQ(load_le<std::uint64_t>(value.bytes.get() + kAgeMarker.size()), stored.number);
      ASSERT_LT(store_->max_age()->age_of(stored.accepted), kServedAge);
      ASSERT_LE(value.accepted, stored.accepted);
      ASSERT_GT(value.accepted, stored.accepted - seconds(1));
    }
  }
  EXPECT_GT(moves + store_->stats().moves, 0U);
}

TEST_P(Aging, AStartErasesWhatHasExpiredAndNothingTwice) {
  for (std::uint64_t number = 0; number < 300; ++number)
    ASSERT_EQ(put(std::to_string(number), number), nvme::kSuccess);
  pause(kAgeLimit);
  restart();
  EXPECT_EQ(on_drives(), Numbers{});
  EXPECT_EQ(store_->stats().keys, 0U);
  restart();
  EXPECT_LT(store_->stats().file_bytes_written, 8 * kDirectAlign * spec_.paths.size());
}

TEST_P(Aging, AClockThatWentBackExtendsNothing) {
  ASSERT_EQ(put("key", 1), nvme::kSuccess);
  pause(kAgeLimit / 2);
  host_.wall_ms -= milliseconds(10 * kAgeLimit).count();
  restart();
  EXPECT_TRUE(has("key"));
  host_.wall_ms -= milliseconds(10 * kAgeLimit).count();
  run_for(kAgeLimit / 2);
  EXPECT_EQ(on_drives(), Numbers{});

  ASSERT_EQ(put("key", 2), nvme::kSuccess);
  host_ = {.wall_ms = host_.wall_ms + 1000, .uptime_ms = 10, .boot_id = 2};
  restart();
  EXPECT_TRUE(has("key"));
  host_ = {.wall_ms = host_.wall_ms - 1000, .uptime_ms = 10, .boot_id = 3};
  restart();
  EXPECT_EQ(on_drives(), Numbers{}) << "after a reboot, only the wall clock knows the length of the pause";
}

TEST_P(Aging, AChangedLimitAppliesToStoredValues) {
  ASSERT_EQ(put("old", 1), nvme::kSuccess);
  run_for(kAgeLimit / 2);
  ASSERT_EQ(put("young", 2), nvme::kSuccess);
  spec_.max_age = kAgeLimit / 4;
  restart();
  EXPECT_EQ(on_drives(), Numbers{2});
  spec_.max_age = 4 * kAgeLimit;
  restart();
  ASSERT_EQ(put("copy", 3, kKiB, 2 * kAgeLimit), nvme::kSuccess);
  run_for(kAgeLimit);
  EXPECT_FALSE(has("old"));
  EXPECT_TRUE(has("young") && has("copy"));
}

TEST_P(Aging, AFirstLimitErasesEverythingEvenBeyondASmallerCapacity) {
  ASSERT_EQ(put("timed", 0), nvme::kSuccess);
  spec_.max_age = {};
  restart();
  EXPECT_TRUE(has("timed"));
  for (std::uint64_t number = 1; number < 300; ++number)
    ASSERT_EQ(put(std::to_string(number), number), nvme::kSuccess);
  spec_.max_age = kAgeLimit;
  spec_.capacity -= 128 * kKiB;
  spec_.segment_bytes = 160 * kKiB;
  restart();
  EXPECT_EQ(on_drives(), Numbers{});
}

TEST_P(Aging, AFailingEraseIsReportedAndRetried) {
  ASSERT_EQ(put("key", 1), nvme::kSuccess);
  faults_.add(parse_fault("file-write error"));
  run_for(kAgeLimit + kAgeMargin);
  EXPECT_FALSE(has("key"));
  const auto report = describe_age(*store_, store_->stats());
  EXPECT_EQ(report.erase_errno, EIO);
  EXPECT_GT(report.oldest_ms, report.limit_ms);
  faults_.clear();
  run_for(kAgeMargin);
  EXPECT_EQ(store_->stats().erase_error, 0);
  EXPECT_EQ(on_drives(), Numbers{});
}

TEST_P(Aging, ATornWriteLeavesNothing) {
  ASSERT_EQ(put("first", 1), nvme::kSuccess);
  faults_.add(parse_fault("file-write torn count=1"));
  ASSERT_EQ(put("torn", 2, 16 * kKiB), nvme::kSuccess);
  run_for(kAgeMargin);
  EXPECT_TRUE(has("first") && has("torn"));
  run_for(kAgeLimit - kAgeMargin);
  EXPECT_EQ(on_drives(), Numbers{});
}

TEST_P(Aging, AReaderThatNeverReturnsDoesNotStopTheExpiry) {
  if (!spec_.direct) return;
  spec_.capacity = 5120 * kKiB;
  spec_.max_value_bytes = nvme::kMinLentBytes;
  spec_.epoch = 1;
  restart();
  ASSERT_EQ(put("lent", 1, nvme::kMinLentBytes), nvme::kSuccess);
  Borrower borrower(*store_->lender());
  run_for(kServedAge - seconds(1));
  const auto lent = borrower.lend(key_of("lent"), nvme::kMinLentBytes);
  ASSERT_TRUE(lent);
  EXPECT_GE(store_->max_age()->age_of(lent->accepted), kServedAge - seconds(1));
  run_for(seconds(1));
  EXPECT_FALSE(borrower.lend(key_of("lent"), nvme::kMinLentBytes));
  run_for(2 * kAgeMargin);
  EXPECT_EQ(on_drives(), Numbers{});
}

}  // namespace
}  // namespace akv::softcard::test
