// Random power cuts that lose, tear and reorder the writes that a FileStore has not synced.
#include <sys/uio.h>

#include <condition_variable>
#include <map>
#include <mutex>
#include <set>

#include "base/events.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard::test {
namespace {

// A drive with a volatile cache. While one exists, it sees the process's pwritev() and fdatasync() calls.
// A position is a count of writes.
class VolatileDrive {
 public:
  static inline VolatileDrive* current = nullptr;

  // The power fails at position `cut`. The store does not notice, but its later writes are discarded.
  VolatileDrive(const fs::path& path, std::size_t cut)
      : path_(path), cut_(cut), image_(read_at(path, 0, fs::file_size(path))), synced_size_(image_.size()) {
    current = this;
  }
  ~VolatileDrive() { current = nullptr; }

  void on_write(std::uint64_t offset, std::span<const iovec> vectors) {
    const std::lock_guard lock(mutex_);
    if (writes_.size() == cut_) return;
    Write& write = writes_.emplace_back(Write{offset, {}});
    for (const iovec& vector : vectors)
      write.bytes += std::string_view(static_cast<const char*>(vector.iov_base), vector.iov_len);
    written_.notify_all();
  }

  // Covers only the earlier writes, and lasts for as long as the store keeps writing, which is the worst
  // case.
  void on_sync() {
    std::unique_lock lock(mutex_);
    const std::size_t covered = writes_.size();
    while (written_.wait_for(lock, std::chrono::microseconds(500)) == std::cv_status::no_timeout) {
    }
    if (writes_.size() == cut_) return;
    synced_ = covered;
    synced_size_ = fs::file_size(path_);
  }

  [[nodiscard]] std::size_t position() const {
    const std::lock_guard lock(mutex_);
    return writes_.size();
  }

  // Leaves the file as the next boot finds it, and returns the position up to which it was synced.
  std::size_t reboot(std::mt19937& rng) {
    const auto size = rng() % 2 == 0 ? synced_size_ : fs::file_size(path_);
    const std::size_t unit = std::array<std::size_t, 3>{512, 4096, 1 << 20}[rng() % 3];
    const auto percent_kept = rng() % 101;
    std::vector<Write> survivors;
    for (const auto& [offset, bytes] : std::span(writes_).subspan(synced_)) {
      for (std::size_t done = 0; done < bytes.size(); done += unit - (offset + done) % unit) {
        if (rng() % 100 < percent_kept)
          survivors.push_back({offset + done, bytes.substr(done, unit - (offset + done) % unit)});
      }
    }
    std::ranges::shuffle(survivors, rng);
    writes_.resize(synced_);
    writes_.insert(writes_.end(), survivors.begin(), survivors.end());
    for (const auto& [offset, bytes] : writes_) {
      image_.resize(std::max(image_.size(), offset + bytes.size()));
      image_.replace(offset, bytes.size(), bytes);
    }
    write_at(path_, 0, image_);
    fs::resize_file(path_, image_.size());
    fs::resize_file(path_, size);
    return synced_;
  }

 private:
  struct Write {
    std::uint64_t offset{0};
    std::string bytes;
  };

  const fs::path path_;
  const std::size_t cut_;
  std::string image_;
  std::uint64_t synced_size_;
  mutable std::mutex mutex_;
  std::condition_variable written_;
  std::vector<Write> writes_;
  std::size_t synced_{0};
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

  PowerCuts() {
    inject("file-write error after=1000000000");  // a pending fault keeps the writes out of io_uring
  }
  ~PowerCuts() override { set_event_sink(sink_); }

  static nvme::KvKey key(unsigned number) { return key_of(std::to_string(number)); }
  static Value value(unsigned seed) {
    static const Value noise = value_of(110'000, 0);
    return {.bytes = {noise.bytes, noise.bytes.get() + seed % 100'003}, .size = 8 + seed % 7000};
  }
  static bool is_version(const Value& actual, Version version) {
    return version && actual.size == value(*version).size &&
           std::memcmp(actual.bytes.get(), value(*version).bytes.get(), actual.size) == 0;
  }

  void start_with_blank_drive() {
    std::ofstream(directory_.file()).flush();
    card_ = file_spec(300 * kKiB);
    card_.max_keys = rng_() % 4 == 0 ? 30 : 0;
    history_.assign(kKeys, {Change{}});
    promised_.clear();
  }

  // Cuts the power after `writes`, which may be during the start.
  void run_until_cut(std::size_t writes) {
    VolatileDrive drive(directory_.file(), writes);
    std::map<std::size_t, std::uint64_t> moves{{0, 0}};  // by position
    {
      FileStore store(card_);
      if (drive.position() < writes) check_contents(store);
      while (drive.position() < writes && !HasFailure()) {
        change_something(store, drive);
        moves[drive.position()] = store.stats().moves;
      }
      moves[writes] = store.stats().moves;
      for (unsigned number = 0; number < kKeys; ++number) {
        if (!store.contains(key(number))) promised_.erase(number);
      }
    }
    const std::size_t synced = drive.reboot(rng_);
    unsynced_moves_ += moves[writes] - std::prev(moves.upper_bound(synced))->second;
    for (unsigned number = 0; number < kKeys; ++number) {
      auto& changes = history_[number];
      while (changes.size() > 1 && changes[1].acknowledged <= synced)
        changes.erase(changes.begin());
      if (changes.size() > 1) promised_.erase(number);
      for (Change& change : changes)
        change.acknowledged = SIZE_MAX;  // undecided until a start has completed
    }
  }

  void change_something(FileStore& store, const VolatileDrive& drive) {
    if (const unsigned number = pick_key(); rng_() % 5 == 0) {
      ASSERT_NE(store.remove(key(number)), nvme::kInternalError);
      history_[number].push_back({std::nullopt, drive.position()});
      return;
    }
    std::vector<std::pair<unsigned, unsigned>> versions(1 + rng_() % 4);
    std::vector<PutRequest> puts;
    for (auto& [number, seed] : versions) {
      number = pick_key();
      seed = static_cast<unsigned>(rng_());
      puts.push_back({key(number), value(seed)});
      static_cast<void>(store.touch(key(pick_key())));
    }
    store.put_batch(puts);
    for (const PutRequest& put : puts)
      ASSERT_EQ(put.status, nvme::kSuccess);
    for (const auto& [number, seed] : versions) {
      history_[number].push_back({seed, drive.position()});
      promised_.insert(number);
    }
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
          history_[number].push_back({std::nullopt, VolatileDrive::current->position()});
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
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, PowerCuts, ::testing::Bool());

TEST_P(PowerCuts, EveryStartSucceedsAndReturnsNoWrongByte) {
  constexpr unsigned cuts = 300;
  for (unsigned cut = 0; cut < cuts; ++cut) {
    SCOPED_TRACE("cut " + std::to_string(cut));
    if (cut % 50 == 0) start_with_blank_drive();
    if (rng_() % 16 == 0) card_.capacity += 40 * kKiB;
    const auto max_writes = std::array{3U, 20U, 100U, 200U}[rng_() % 4];
    ASSERT_NO_FATAL_FAILURE(run_until_cut(1 + rng_() % max_writes));
  }
  EXPECT_GT(values_checked_, 5 * cuts);
}

}  // namespace
}  // namespace akv::softcard::test

// The linker sends the calls here; see tests/native/CMakeLists.txt.
extern "C" {

ssize_t __real_pwritev(int fd, const iovec* vectors, int count, off_t offset);
int __real_fdatasync(int fd);

ssize_t __wrap_pwritev(int fd, const iovec* vectors, int count, off_t offset) {
  if (auto* const drive = akv::softcard::test::VolatileDrive::current)
    drive->on_write(static_cast<std::uint64_t>(offset), {vectors, static_cast<std::size_t>(count)});
  return __real_pwritev(fd, vectors, count, offset);
}

int __wrap_fdatasync(int fd) {
  auto* const drive = akv::softcard::test::VolatileDrive::current;
  if (drive == nullptr) return __real_fdatasync(fd);
  drive->on_sync();
  return 0;
}

}  // extern "C"
