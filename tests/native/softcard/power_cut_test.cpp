// Random power cuts that lose, tear and reorder the writes that a FileStore has not synced.
#include <sys/uio.h>

#include <condition_variable>
#include <future>
#include <map>
#include <mutex>
#include <set>

#include "base/events.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

// Drives with volatile caches, on one power supply. While they exist, they see the process's pwritev() and
// fdatasync() calls. A position is a count of the writes to all of them.
class VolatileDrives {
 public:
  static inline VolatileDrives* current = nullptr;

  // The power fails at position `cut`. The store does not notice, but its later writes are discarded.
  VolatileDrives(const std::vector<fs::path>& paths, std::size_t cut) : cut_(cut) {
    for (const auto& path : paths)
      drives_.push_back({.path = path, .image = contents_of(path), .synced_size = fs::file_size(path)});
    current = this;
  }
  ~VolatileDrives() { current = nullptr; }

  void on_write(int fd, std::uint64_t offset, std::span<const iovec> vectors) {
    const std::lock_guard lock(mutex_);
    if (position_ == cut_) return;
    Write& write = drive_of(fd).writes.emplace_back(Write{offset, {}});
    for (const iovec& vector : vectors)
      write.bytes += std::string_view(static_cast<const char*>(vector.iov_base), vector.iov_len);
    EXPECT_FALSE(erases_unsynced_segment(drive_of(fd)));
    EXPECT_FALSE(reuses_unsynced_segment(drive_of(fd)));
    ++position_;
    written_.notify_all();
  }

  // Covers only the earlier writes, and lasts for as long as the store keeps writing, which is the worst
  // case. Returns false if the sync fails.
  bool on_sync(int fd) {
    std::unique_lock lock(mutex_);
    Drive& drive = drive_of(fd);
    const std::size_t covered_writes = drive.writes.size();
    const std::size_t covered_position = position_;
    written_.wait(lock, [this] { return !held_; });
    while (written_.wait_for(lock, std::chrono::microseconds(500)) == std::cv_status::no_timeout) {
    }
    if (drive.path == failing_) return false;
    if (position_ == cut_) return true;
    drive.synced_writes = covered_writes;
    drive.previous_synced_position = std::exchange(drive.synced_position, covered_position);
    drive.synced_size = fs::file_size(drive.path);
    return true;
  }

  [[nodiscard]] std::size_t position() const {
    const std::lock_guard lock(mutex_);
    return position_;
  }

  // Returns the position up to which the stale marks of all changes were synced. A sync waits only for the
  // marks that precede its start, so it may cover a record without the marks that the record causes.
  [[nodiscard]] std::size_t marks_synced() const {
    const std::lock_guard lock(mutex_);
    return std::ranges::min(drives_, {}, &Drive::previous_synced_position).previous_synced_position;
  }

  // Makes syncs hang, or lets them continue.
  void hold_syncs(bool held) {
    const std::lock_guard lock(mutex_);
    held_ = held;
    written_.notify_all();
  }

  // Makes the syncs of one drive fail, or of none.
  void fail_syncs(std::optional<fs::path> drive) {
    const std::lock_guard lock(mutex_);
    failing_ = std::move(drive);
  }

  // Leaves the files as the next boot finds them, and returns the position up to which all were synced.
  std::size_t reboot(std::mt19937& rng) {
    for (Drive& drive : drives_)
      lose_unsynced_writes(drive, rng);
    return std::ranges::min(drives_, {}, &Drive::synced_position).synced_position;
  }

 private:
  struct Write {
    std::uint64_t offset{0};
    std::string bytes;
  };
  struct Drive {
    fs::path path;
    std::string image;
    std::uint64_t synced_size{0};
    std::vector<Write> writes{};
    std::size_t synced_writes{0};
    std::size_t synced_position{0};
    std::size_t previous_synced_position{0};
  };

  Drive& drive_of(int fd) {
    const auto name = fs::read_symlink("/proc/self/fd/" + std::to_string(fd)).filename();
    return *std::ranges::find(drives_, name, [](const Drive& drive) { return drive.path.filename(); });
  }

  // Returns true if the drive's last write blanks a segment header that was never synced. The marks that the
  // segment's records caused could then be lost with the records, which random cuts almost never show.
  static bool erases_unsynced_segment(const Drive& drive) {
    const Write& last = drive.writes.back();
    if (last.bytes.find_first_not_of('\0') != std::string::npos) return false;
    return std::ranges::any_of(std::span(drive.writes).subspan(drive.synced_writes), [&](const Write& write) {
      return write.offset == last.offset && write.bytes.starts_with("ASEG");
    });
  }

  // Returns true if the drive's last write opens a segment whose erasure was never synced.
  static bool reuses_unsynced_segment(const Drive& drive) {
    const Write& last = drive.writes.back();
    if (!last.bytes.starts_with("ASEG")) return false;
    return std::ranges::any_of(std::span(drive.writes).subspan(drive.synced_writes), [&](const Write& write) {
      return write.offset == last.offset && write.bytes.find_first_not_of('\0') == std::string::npos;
    });
  }

  // Each drive has its own sector size and luck.
  static void lose_unsynced_writes(Drive& drive, std::mt19937& rng) {
    const auto size = rng() % 2 == 0 ? drive.synced_size : fs::file_size(drive.path);
    const std::size_t unit = std::array<std::size_t, 3>{512, 4096, 1 << 20}[rng() % 3];
    const auto percent_kept = rng() % 101;
    std::vector<Write> survivors;
    for (const auto& [offset, bytes] : std::span(drive.writes).subspan(drive.synced_writes)) {
      for (std::size_t done = 0; done < bytes.size(); done += unit - (offset + done) % unit) {
        if (rng() % 100 < percent_kept)
          survivors.push_back({offset + done, bytes.substr(done, unit - (offset + done) % unit)});
      }
    }
    std::ranges::shuffle(survivors, rng);
    drive.writes.resize(drive.synced_writes);
    drive.writes.insert(drive.writes.end(), survivors.begin(), survivors.end());
    for (const auto& [offset, bytes] : drive.writes) {
      drive.image.resize(std::max(drive.image.size(), offset + bytes.size()));
      drive.image.replace(offset, bytes.size(), bytes);
    }
    write_at(drive.path, 0, drive.image);
    fs::resize_file(drive.path, drive.image.size());
    fs::resize_file(drive.path, size);
  }

  const std::size_t cut_;
  mutable std::mutex mutex_;
  std::condition_variable written_;
  std::vector<Drive> drives_;
  std::size_t position_{0};
  bool held_{false};
  std::optional<fs::path> failing_;
};

// --gtest_random_seed=N tries other cuts.
class PowerCuts : public FileModes {
 protected:
  static constexpr unsigned kKeys = 120;
  using Version = std::optional<unsigned>;  // a value's seed, or nullopt for an absent key

  struct Change {
    Version version;
    std::size_t acknowledged{0};  // the drive's position
  };

  PowerCuts() { reset_faults(); }
  ~PowerCuts() override { set_event_sink(sink_); }

  void reset_faults() {
    faults_.clear();
    inject("file-write error after=1000000000");  // a pending fault keeps the writes out of the DriveQueue
  }
  static nvme::KvKey key(unsigned number) { return key_of(std::to_string(number)); }
  static Value value(unsigned seed) {
    static const Value noise = value_of(110'000, 0);
    return {.bytes = {noise.bytes, noise.bytes.get() + seed % 100'003}, .size = 8 + seed % 7000};
  }
  static bool is_version(const Value& actual, Version version) {
    return version && actual.size == value(*version).size &&
           std::memcmp(actual.bytes.get(), value(*version).bytes.get(), actual.size) == 0;
  }

  void start_with_blank_drives(std::size_t drives) {
    card_ = file_spec(drives == 1 ? 300 * kKiB : 160 * kKiB);
    card_.paths = drive_paths(directory_, drives);
    for (const auto& path : card_.paths)
      std::ofstream(path).flush();
    card_.max_keys = rng_() % 4 == 0 ? 30 : 0;
    card_.sync_limits = SyncLimits{.unsynced_segments = static_cast<std::uint32_t>(2 + rng_() % 8),
                                   .spare_segments = static_cast<std::uint32_t>(1 + rng_() % 3)};
    history_.assign(kKeys, {Change{}});
    promised_.clear();
  }

  void cut_repeatedly(std::size_t drives) {
    const unsigned cuts = drives == 1 ? 300 : 150;
    for (unsigned cut = 0; cut < cuts; ++cut) {
      SCOPED_TRACE("cut " + std::to_string(cut));
      if (cut % 25 == 0) start_with_blank_drives(drives);
      if (rng_() % 16 == 0) card_.capacity += 40 * kKiB;
      std::ranges::shuffle(card_.paths, rng_);
      const auto max_writes = std::array{3U, 20U, 100U, 200U}[rng_() % 4];
      ASSERT_NO_FATAL_FAILURE(run_until_cut(1 + rng_() % (max_writes * drives)));
    }
    EXPECT_GT(values_checked_, 5 * cuts);
    EXPECT_GT(evicted_keys_changed_, cuts / 10);
  }

  // Cuts the power after `writes`, which may be during the start.
  void run_until_cut(std::size_t writes) {
    VolatileDrives drives(card_.paths, writes);
    std::map<std::size_t, std::uint64_t> moves{{0, 0}};  // by position
    {
      FileStore store(card_);
      if (drives.position() < writes) check_contents(store);
      // Slow reads let the stale marks and the copies fall behind the stores.
      if (rng_() % 2 == 0) inject("file-read delay ms=1");
      while (drives.position() < writes && !HasFailure()) {
        change_something(store, drives);
        moves[drives.position()] = store.stats().moves;
      }
      reset_faults();
      store.drain();
      moves[writes] = store.stats().moves;
      for (unsigned number = 0; number < kKeys; ++number) {
        if (!store.contains(key(number))) promised_.erase(number);
      }
    }
    const std::size_t synced = drives.reboot(rng_);
    unsynced_moves_ += moves[writes] - std::prev(moves.upper_bound(synced))->second;
    forget_outdated_versions(synced, drives.marks_synced());
  }

  // A synced record supersedes the older versions by itself, unless a later change has marked it as stale.
  // Then only its own marks do.
  void forget_outdated_versions(std::size_t synced, std::size_t marks_synced) {
    for (unsigned number = 0; number < kKeys; ++number) {
      auto& changes = history_[number];
      const std::size_t durable = changes.back().acknowledged <= synced ? synced : marks_synced;
      while (changes.size() > 1 && changes[1].acknowledged <= durable)
        changes.erase(changes.begin());
      if (changes.size() > 1) promised_.erase(number);
      for (Change& change : changes)
        change.acknowledged = SIZE_MAX;  // undecided until a start has completed
    }
  }

  // Starts a few requests, and usually leaves their marks and copies unfinished.
  void change_something(FileStore& store, const VolatileDrives& drives) {
    for (auto count = 1 + rng_() % 4; count > 0; --count) {
      const Version version = rng_() % 8 == 0 ? std::nullopt : Version(static_cast<unsigned>(rng_()));
      start_change(store, drives, pick_key_to_change(store), version);
      static_cast<void>(store.touch(key(pick_key()), EvictionPolicy::Use::lookup));
    }
    if (rng_() % 8 == 0) return store.drain();
    store.poll();
  }

  void start_change(FileStore& store, const VolatileDrives& drives, unsigned number, Version version) {
    const auto done = [this, &drives, number, version](nvme::Status status) {
      EXPECT_TRUE(status == nvme::kSuccess || (!version && status == nvme::kKvKeyDoesNotExist));
      history_[number].push_back({version, drives.position()});
      if (version) promised_.insert(number);
    };
    store.start({.kind = version ? RecordKind::value : RecordKind::removed,
                 .key = key(number),
                 .value = version ? value(*version) : Value{},
                 .done = done});
  }

  // Favours two kinds of keys. An evicted key may still have a record in an old segment. Repeated changes of
  // one key empty the newest segments, which are then reclaimed before that old segment.
  unsigned pick_key_to_change(const FileStore& store) {
    if (rng_() % 3 == 0) return last_changed_;
    const auto is_evicted = [&](unsigned number) {
      return history_[number].back().version && !store.contains(key(number));
    };
    last_changed_ = pick_key();
    for (auto tries = rng_() % 8; tries > 0 && !is_evicted(last_changed_); --tries)
      last_changed_ = pick_key();
    if (is_evicted(last_changed_)) ++evicted_keys_changed_;
    return last_changed_;
  }

  // A key has its last synced version or a later one. What one start shows, no later start may go behind.
  void check_contents(FileStore& store) {
    std::uint64_t lost = 0;
    for (unsigned number = 0; number < kKeys; ++number) {
      Value actual;
      const auto status = store.get(key(number), actual);
      Version found;
      if (status == nvme::kSuccess) {
        for (const Change& change : history_[number]) {
          if (is_version(actual, change.version)) found = change.version;
        }
        ASSERT_TRUE(found) << "key " << number << " has wrong or outdated bytes";
        promised_.insert(number);
        ++values_checked_;
      } else {
        ASSERT_EQ(status, nvme::kKvKeyDoesNotExist) << "recovery kept the torn key " << number;
        lost += promised_.erase(number);
        // The start may have evicted it, and evicted values come back.
        if (store.stats().evictions > 0) {
          ASSERT_NE(store.remove(key(number)), nvme::kInternalError);
          history_[number].push_back({std::nullopt, VolatileDrives::current->position()});
          continue;
        }
      }
      history_[number] = {Change{found}};
    }
    ASSERT_LE(lost, std::exchange(unsynced_moves_, 0) + store.stats().evictions) << "synced values were lost";
  }

  unsigned pick_key() { return static_cast<unsigned>(rng_() % (1 + rng_() % kKeys)); }

  std::shared_ptr<EventSink> sink_{set_event_sink(std::make_shared<EventQueue>(1))};
  std::mt19937 rng_{static_cast<unsigned>(GTEST_FLAG_GET(random_seed))};
  CardFileSpec card_;
  std::vector<std::vector<Change>> history_;  // the acceptable versions of each key
  std::set<unsigned> promised_;               // keys that must survive unless they were being moved
  std::uint64_t unsynced_moves_{0};
  std::uint64_t values_checked_{0};
  std::uint64_t evicted_keys_changed_{0};
  unsigned last_changed_{0};
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, PowerCuts, ::testing::Bool());

TEST_P(PowerCuts, EveryStartSucceedsAndReturnsNoWrongByte) {
  cut_repeatedly(/*drives=*/1);
}

TEST_P(PowerCuts, EachDriveMayLoseItsOwnWrites) {
  cut_repeatedly(/*drives=*/3);
}

TEST_P(PowerCuts, FullCardFillsItsSpareSegmentsDuringOneSync) {
  CardFileSpec card = file_spec();
  card.sync_limits = SyncLimits{.unsynced_segments = 8, .spare_segments = 4};
  std::optional<FileStore> store(card);
  auto fill_segments = [&, number = 0U](std::uint32_t segments) mutable {
    for (const unsigned end = number + 2 * segments; number < end; ++number)
      EXPECT_EQ(store->put(key(number), value_of(store->max_value_bytes(), number)), nvme::kSuccess);
  };
  fill_segments(2 * plan_layout(card, 1).segments);
  store.reset();
  VolatileDrives drives(card.paths, SIZE_MAX);
  store.emplace(card);
  fill_segments(2);  // The first segments of a run wait for their syncs.
  drives.hold_syncs(true);
  fill_segments(3);
  drives.hold_syncs(false);
  EXPECT_GT(store->stats().evictions, 0U);
  store.reset();
}

TEST_P(PowerCuts, SegmentIsReusedOnlyAfterASyncHasSucceededOnEveryDrive) {
  CardFileSpec card = file_spec(2048 * kKiB);
  card.paths = drive_paths(directory_, 2);
  const Superblock layout = plan_layout(card, 2);
  card.sync_limits = plan_sync_limits(layout, /*direct=*/true);
  ASSERT_EQ(card.sync_limits->spare_segments, 2U);
  std::optional<FileStore> store(card);
  // Returns the number of puts before the first failure. Two values fill a segment.
  auto put_values = [&, number = 0U](unsigned count) mutable {
    const Value largest = value_of(store->max_value_bytes(), 0);
    unsigned stored = 0;
    while (stored < count && store->put(key(number++), largest) == nvme::kSuccess)
      ++stored;
    return stored;
  };
  ASSERT_EQ(put_values(3 * layout.segments), 3 * layout.segments);
  store.reset();
  VolatileDrives drives(card.paths, SIZE_MAX);
  store.emplace(card);
  EXPECT_EQ(put_values(8), 8U);

  // At most the active segment and the two spares can be filled, and further puts evict nothing.
  drives.fail_syncs(card.paths[1]);
  EXPECT_LE(put_values(100), 6U);
  const auto evictions = store->stats().evictions;
  EXPECT_EQ(put_values(1), 0U);
  EXPECT_EQ(store->stats().evictions, evictions);
  drives.fail_syncs(std::nullopt);
  EXPECT_EQ(put_values(1), 1U);

  // That put has synced both spares. The writer fills them during the next sync, and then has to wait.
  drives.hold_syncs(true);
  EXPECT_EQ(put_values(3), 3U);
  auto waiting = std::async(std::launch::async, [&] { return put_values(4); });
  EXPECT_EQ(waiting.wait_for(std::chrono::milliseconds(100)), std::future_status::timeout);
  drives.hold_syncs(false);
  EXPECT_EQ(waiting.get(), 4U);
  store.reset();
}

TEST_P(PowerCuts, PutFailsIfTheSegmentThatItMustEraseCannotBeSynced) {
  start_with_blank_drives(1);
  card_.max_keys = 1;
  VolatileDrives drives(card_.paths, SIZE_MAX);
  FileStore store(card_);
  EXPECT_EQ(store.put(key(0), value(0)), nvme::kSuccess);
  drives.fail_syncs(card_.paths[0]);
  EXPECT_EQ(store.put(key(1), value(1)), nvme::kInternalError);
  drives.fail_syncs(std::nullopt);
  EXPECT_EQ(store.put(key(1), value(1)), nvme::kSuccess);
}

// Random cuts rarely tear the footer of the same segment twice.
TEST_P(PowerCuts, NewTrailerDoesNotValidateTheTableOfAnEarlierRun) {
  const CardFileSpec card = file_spec(300 * kKiB);
  const fs::path& path = card.paths[0];
  const Superblock layout = plan_layout(card, 1);
  const auto second_start = layout.file_offset(1, 0);
  const auto fill_first_segment = [&](FileStore& store) {
    for (unsigned number = 1; read_struct<SegmentHeader>(path, second_start).magic != kSegmentMagic; ++number)
      ASSERT_EQ(store.put(key(number), value_of(3000, number)), nvme::kSuccess);
  };
  std::string image;
  {
    FileStore store(card);
    ASSERT_EQ(store.put(key(0), value_of(3000, 0)), nvme::kSuccess);
    image = contents_of(path);
    fill_first_segment(store);
    ASSERT_EQ(store.remove(key(0)), nvme::kSuccess);
  }
  // The first cut keeps key 0 and the table in which key 0 is marked stale.
  const auto trailer_start = second_start - layout.align;
  const auto trailer = read_struct<SegmentTrailer>(path, trailer_start);
  const auto table_start = layout.file_offset(0, table_offset(layout, trailer.records));
  const auto table = read_at(path, table_start, trailer_start - table_start);
  image.replace(table_start, table.size(), table);

  for (unsigned cut = 0; cut < 200; ++cut) {
    write_at(path, 0, image);
    std::optional<FileStore> store(card);
    ASSERT_TRUE(store->contains(key(0)));
    // The second cut follows the writes of the records, within the first writes that seal the segment.
    VolatileDrives drives(card.paths, trailer.records + cut % 2);
    fill_first_segment(*store);
    store.reset();
    drives.reboot(rng_);
    ASSERT_TRUE(FileStore(card).contains(key(0))) << "cut " << cut;
  }
}

}  // namespace
}  // namespace akv::softcard::test

// The linker sends the calls here; see tests/native/CMakeLists.txt.
extern "C" {

ssize_t __real_pwritev(int fd, const iovec* vectors, int count, off_t offset);
int __real_fdatasync(int fd);

ssize_t __wrap_pwritev(int fd, const iovec* vectors, int count, off_t offset) {
  if (auto* const drive = akv::softcard::test::VolatileDrives::current)
    drive->on_write(fd, static_cast<std::uint64_t>(offset), {vectors, static_cast<std::size_t>(count)});
  return __real_pwritev(fd, vectors, count, offset);
}

int __wrap_fdatasync(int fd) {
  auto* const drive = akv::softcard::test::VolatileDrives::current;
  if (drive == nullptr) return __real_fdatasync(fd);
  if (drive->on_sync(fd)) return 0;
  errno = EIO;
  return -1;
}

}  // extern "C"
