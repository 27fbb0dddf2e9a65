// A lent record stays on its drives, whatever happens to the card and however long its reader takes.
#include "softcard/store/lender.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <memory>
#include <optional>

#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

constexpr std::uint32_t kLentBytes = nvme::kMinLentBytes;

TEST(Pins, AreRefusedForASegmentThatIsBeingFreed) {
  SegmentManager segments(16, 4096);
  segments.activate({.index = 0, .sequence = 1});
  segments.activate({.index = 1, .sequence = 2});
  segments.expedite(0);
  EXPECT_FALSE(segments.try_pin(0, 1));
  EXPECT_TRUE(segments.try_pin(1, 2));
}

TEST(DriveExtents, MatchTheSplitOfAnIo) {
  std::mt19937_64 random(1);
  for (int round = 0; round < 2000; ++round) {
    const Striping striping{kDirectAlign << random() % 3, 1 + random() % 8};
    const std::uint64_t offset = kSuperblockBytes + random() % 1'000'000;
    const iovec vector{&random, 1 + random() % 200'000};
    auto expected = split_over_drives(striping, offset, {&vector, 1});
    std::ranges::sort(expected, {}, &DriveIo::drive);
    const auto extent = [](const DriveIo& io) { return std::tuple(io.drive, io.offset, io.bytes); };
    ASSERT_TRUE(std::ranges::equal(extents_on_drives(striping, offset, vector.iov_len), expected, {}, extent,
                                   extent));
  }
}

// The parameter is the number of drives.
class Lending : public ::testing::TestWithParam<std::size_t> {
 protected:
  Lending() { restart(); }

  void restart() {
    borrower_.reset();
    store_.reset();
    store_ = std::make_unique<FileStore>(spec_);
  }

  // Keeps descriptors as a gateway's DriveReader does.
  void connect() {
    borrower_.emplace(*store_->lender());
    striping_ = store_->file().superblock().striping();
    for (const UniqueFd& drive : borrower_->drives())
      drives_.emplace_back(::dup(drive.get()));
  }

  std::optional<nvme::RecordPlace> store_and_lend(const std::string& key) {
    EXPECT_EQ(store_->put(key_of(key), own_), nvme::kSuccess);
    return borrower_->lend(key_of(key), kLentBytes);
  }

  // Stores another tenant's values until the card has been filled twice.
  void churn() {
    for (std::uint64_t stored = 0; stored < 2 * store_->stats().capacity; stored += kLentBytes)
      ASSERT_EQ(store_->put(key_of("other" + std::to_string(churned_++)), foreign_), nvme::kSuccess);
  }

  [[nodiscard]] bool holds_own_value(nvme::RecordPlace place) const {
    const std::size_t bytes = record_bytes(place.value_bytes, kDirectAlign);
    const auto record = allocate_aligned(bytes);
    const iovec vector{record.get(), bytes};
    for (const DriveIo& io : split_over_drives(striping_, place.block * kDirectAlign, {&vector, 1})) {
      EXPECT_EQ(::preadv(drives_[io.drive].get(), io.vectors.data(), static_cast<int>(io.vectors.size()),
                         static_cast<off_t>(io.offset)),
                io.bytes);
    }
    const std::span value(record.get() + value_offset(kLentBytes, kDirectAlign), kLentBytes);
    return std::ranges::equal(value, own_.view());
  }

  void give_back(nvme::RecordPlace place) {
    for (const DriveIo& io :
         extents_on_drives(striping_, place.block * kDirectAlign, record_bytes(kLentBytes, kDirectAlign)))
      EXPECT_TRUE(borrower_->take_back({place.block, static_cast<std::uint32_t>(io.drive), 1}));
  }

  [[nodiscard]] std::uint64_t pinned() {
    store_->lender()->unpin_abandoned();
    return store_->stats().pinned_segments;
  }

  const Value own_ = value_of(kLentBytes, 1);
  const Value foreign_ = value_of(kLentBytes, 2);
  Directory directory_;
  CardFileSpec spec_{.paths = drive_paths(directory_, GetParam()),
                     .serial = "L0P0",
                     .capacity = 5120 * kKiB,
                     .max_value_bytes = kLentBytes,
                     .direct = true};
  std::unique_ptr<FileStore> store_;
  std::optional<Borrower> borrower_;
  Striping striping_;
  std::vector<UniqueFd> drives_;
  unsigned churned_{0};
};

INSTANTIATE_TEST_SUITE_P(Drives, Lending, ::testing::Values(1, 3));

// Threat model: a gateway cannot write to a card's drives through local reads, or block the card's stores by
// never returning lent records.
TEST_P(Lending, TheDrivesAreReadOnly) {
  connect();
  ASSERT_EQ(drives_.size(), GetParam());
  for (const UniqueFd& drive : drives_)
    EXPECT_EQ(::fcntl(drive.get(), F_GETFL) & (O_ACCMODE | O_DIRECT), O_RDONLY | O_DIRECT);
}

TEST_P(Lending, ARecordIsKeptUntilItsLastLoanEnds) {
  connect();
  const auto place = store_and_lend("a");
  ASSERT_TRUE(place);
  ASSERT_EQ(borrower_->lend(key_of("a"), kLentBytes), place);
  ASSERT_EQ(store_->remove(key_of("a")), nvme::kSuccess);
  give_back(*place);
  churn();
  EXPECT_TRUE(holds_own_value(*place));
  give_back(*place);
  EXPECT_FALSE(borrower_->take_back({place->block, 0, 1}));
  EXPECT_EQ(pinned(), 0U);
  churn();
  EXPECT_FALSE(holds_own_value(*place));
}

TEST_P(Lending, ARecordOutlivesItsConnectionUntilTheDrivesAreClosed) {
  connect();
  const auto place = store_and_lend("a");
  ASSERT_TRUE(place);
  borrower_.reset();
  EXPECT_EQ(pinned(), 1U);
  churn();
  EXPECT_TRUE(holds_own_value(*place));
  drives_.clear();
  EXPECT_EQ(pinned(), 0U);
}

// Threat model: a tenant cannot receive another tenant's data from a local read, even if the card restarts.
TEST_P(Lending, ARecordOutlivesRestartsOfTheCard) {
  connect();
  const auto place = store_and_lend("a");
  ASSERT_TRUE(place);
  ASSERT_EQ(borrower_->lend(key_of("a"), kLentBytes), place);
  give_back(*place);
  for (int round = 0; round < 2; ++round) {
    restart();
    EXPECT_EQ(pinned(), 1U);
    churn();
    EXPECT_TRUE(holds_own_value(*place));
  }
  drives_.clear();
  EXPECT_EQ(pinned(), 0U);
}

TEST_P(Lending, ARecordOutlivesANewLayout) {
  connect();
  churn();
  const auto place = store_and_lend("a");
  ASSERT_TRUE(place);
  spec_.max_value_bytes -= 64U << 10U;
  restart();
  ASSERT_FALSE(store_->contains(key_of("a")));
  const Value smaller = value_of(spec_.max_value_bytes, 2);
  for (std::uint64_t stored = 0; stored < 2 * store_->stats().capacity; stored += smaller.size)
    ASSERT_EQ(store_->put(key_of(std::to_string(stored)), smaller), nvme::kSuccess);
  // The new card may write a segment's header anywhere, but no value.
  const auto record = extents_on_drives(striping_, place->block * kDirectAlign, kLentBytes);
  const std::string_view foreign(reinterpret_cast<const char*>(smaller.bytes.get()), smaller.size);
  for (const DriveIo& io : record) {
    const std::string kept = read_at(spec_.paths[io.drive], io.offset, io.bytes);
    for (std::size_t offset = kDirectAlign / 2; offset + 32 <= kept.size(); offset += kDirectAlign)
      EXPECT_EQ(foreign.find(kept.substr(offset, 32)), std::string::npos);
  }
}

// Threat model: a gateway cannot write to a card's drives through local reads, or block the card's stores by
// never returning lent records.
TEST_P(Lending, AStuckReaderPinsLessThanHalfOfTheCardAndStoresGoOn) {
  connect();
  std::vector<nvme::RecordPlace> places;
  while (const auto place = store_and_lend(std::to_string(places.size())))
    places.push_back(*place);
  EXPECT_GT(pinned(), 1U);
  EXPECT_LT(pinned(), store_->file().superblock().segments / 2);
  churn();
  expect_value(*store_, "other" + std::to_string(churned_ - 1), kLentBytes, 2);
  for (const nvme::RecordPlace place : places)
    EXPECT_TRUE(holds_own_value(place));
}

TEST_P(Lending, ACardThatIsLockedAsAWholeRefusesToStartAndKeepsItsValues) {
  connect();
  ASSERT_EQ(store_->put(key_of("a"), own_), nvme::kSuccess);
  struct flock everything{};
  everything.l_type = F_RDLCK;
  ASSERT_EQ(::fcntl(drives_[0].get(), F_OFD_SETLK, &everything), 0);
  EXPECT_THROW(restart(), std::runtime_error);
  drives_.clear();
  restart();
  expect_value(*store_, "a", kLentBytes, 1);
}

TEST_P(Lending, ALoanCountsAsAUse) {
  connect();
  ASSERT_EQ(store_->put(key_of("read"), own_), nvme::kSuccess);
  ASSERT_EQ(store_->put(key_of("unread"), own_), nvme::kSuccess);
  for (unsigned number = 0; store_->contains(key_of("unread")); ++number) {
    const auto place = borrower_->lend(key_of("read"), kLentBytes);
    ASSERT_TRUE(place);
    give_back(*place);
    ASSERT_EQ(store_->put(key_of(std::to_string(number)), foreign_), nvme::kSuccess);
  }
  EXPECT_TRUE(store_->contains(key_of("read")));
}

TEST_P(Lending, ALoanMakesItsDrivesBusyButNeverHung) {
  connect();
  const auto place = store_and_lend("a");
  ASSERT_TRUE(place);
  store_->flush();
  IoTracker& tracker = tracker_of(*store_);
  const auto read_before = store_->file().drive_set().drives[0]->bytes_read();
  const auto busy_before = tracker.busy_time();
  give_back(*place);
  EXPECT_GT(tracker.busy_time(), busy_before);
  EXPECT_GT(store_->file().drive_set().drives[0]->bytes_read(), read_before);
  ASSERT_TRUE(borrower_->lend(key_of("a"), kLentBytes));
  EXPECT_FALSE(tracker.oldest());
}

}  // namespace
}  // namespace akv::softcard::test
