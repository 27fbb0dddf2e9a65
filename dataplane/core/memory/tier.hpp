// The memory tier: recent values in the host's idle memory (docs/internals/architecture.md).
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <unordered_map>
#include <vector>

#include "eviction/eviction_policy.hpp"
#include "kv/keys.hpp"
#include "memory/age_index.hpp"
#include "memory/page_pool.hpp"
#include "memory/value.hpp"

namespace akv::memory {

// Holds values under their card keys. A card key depends on the namespace's secret and generation, so a
// clear or a new secret makes the values unreachable, as on a card.
//
// The tier's own thread does all slow work: it faults pages in ahead of the fills, follows the capacity,
// finds the values that the kernel has reclaimed, and erases values. Thread-safe. No Value or Claim may
// outlive the tier.
class Tier {
 public:
  using Use = EvictionPolicy::Use;

  // The right to insert a key, which invalidate() withdraws. Take it before a card is read or written, so
  // that a value that is replaced or deleted meanwhile stays out of the tier.
  class Claim {
   public:
    // If the key's value is evicted before `protected_until`, it stays until the last claim has ended.
    Claim(Tier& tier, const kv::CardKey& key, EvictionPolicy::Time protected_until = {});
    ~Claim();
    Claim(const Claim&) = delete;
    Claim& operator=(const Claim&) = delete;

   private:
    friend class Tier;

    Tier& tier_;
    std::multimap<kv::CardKey, Claim*>::iterator position_;
    EvictionPolicy::Time protected_until_;
    bool is_valid_{true};
  };

  // The capacity starts at 0. Adds the size of each value that the kernel took to `reclaimed_bytes`. Up to
  // `threads` threads fault pages in. `host_bytes` sizes the hash tables. Throws std::system_error.
  //
  // Unless `lifetime` is 0, a value is absent that long after Value::accepted, and the tier zeroes the bytes
  // of every value soon after it has expired or left.
  explicit Tier(std::atomic<std::uint64_t>& reclaimed_bytes, std::size_t threads = 1,
                std::uint64_t host_bytes = installed_bytes(), std::chrono::milliseconds lifetime = {});
  ~Tier();
  Tier(const Tier&) = delete;
  Tier& operator=(const Tier&) = delete;

  // Does not block. Call it about once a second, because it also starts a search for reclaimed pages.
  // `max_reserve` limits the ready pages, which would crowd out the values of other tiers on the host.
  void set_capacity(std::uint64_t bytes, std::optional<std::uint64_t> max_reserve = std::nullopt);
  // Starts to keep pages ready. A gateway that never has a client thus takes no memory.
  void expect_values();

  // Returns the capacity that a value of this size uses.
  [[nodiscard]] static std::size_t allocation_for(std::size_t bytes) noexcept {
    return (bytes + kBlockBytes - 1) / kBlockBytes * kBlockBytes;
  }
  // Returns the value and counts a use of it, or returns null if the value is absent or was reclaimed.
  [[nodiscard]] std::shared_ptr<const Value> find(const kv::CardKey& key, Use use);
  // Returns memory for a new value, and evicts other values if necessary. Never waits for a page fault, but
  // returns null if too few pages are ready.
  [[nodiscard]] std::shared_ptr<Value> allocate(std::size_t bytes);
  // Adds a value under the claim's key, unless the key is present or the claim was withdrawn. With a
  // lifetime, a value replaces one that was accepted earlier.
  void insert(const Claim& claim, std::shared_ptr<const Value> value);
  [[nodiscard]] bool is_claimed(const kv::CardKey& key);
  // Removes the key, and withdraws all claims to it except `spared`.
  void invalidate(const kv::CardKey& key, const Claim* spared = nullptr);
  // Removes a value that has lost a page, unless the key has another value by now.
  void drop_reclaimed(const kv::CardKey& key, const Value& value);
  // See EvictionPolicy::announce().
  void announce(const nvme::NamespaceState& state);

  // Returns the age of the oldest value, or nullopt without values or without a lifetime.
  [[nodiscard]] std::optional<std::chrono::nanoseconds> oldest_age();
  [[nodiscard]] static std::uint64_t installed_bytes() noexcept;
  [[nodiscard]] std::uint64_t capacity() const noexcept { return capacity_; }
  [[nodiscard]] std::uint64_t used_bytes() const noexcept { return pool_.used_bytes(); }
  [[nodiscard]] std::uint64_t ready_bytes() const noexcept { return pool_.ready_bytes(); }

 private:
  struct Stored {
    std::shared_ptr<const Value> value;
    EvictionPolicy::Handle handle{EvictionPolicy::kNone};  // kNone if only a claim delays the eviction
  };
  struct KeyHash {
    std::size_t operator()(const kv::CardKey& key) const { return EvictionPolicy::hash({key, sizeof key}); }
  };

  [[nodiscard]] std::uint64_t value_limit() const noexcept;
  [[nodiscard]] std::uint64_t room_to_grow() const noexcept;
  [[nodiscard]] std::uint64_t reserve_limit() const noexcept;
  [[nodiscard]] std::uint64_t wanted_growth() const noexcept;
  [[nodiscard]] bool evict();
  [[nodiscard]] std::shared_ptr<const Value> remove(const kv::CardKey& key);  // requires mutex_
  void wake();

  // These methods run on the tier's thread. Each step returns true if another step may be useful.
  void run();
  [[nodiscard]] std::vector<kv::CardKey> next_sample();
  [[nodiscard]] bool drop_reclaimed_values();
  [[nodiscard]] bool drop_reclaimed_pages();
  [[nodiscard]] bool evict_excess();
  [[nodiscard]] bool shrink();
  [[nodiscard]] bool expire();
  void wait_for_work();

  std::atomic<std::uint64_t>& reclaimed_bytes_;
  std::atomic<std::uint64_t> capacity_{0};
  std::atomic<std::uint64_t> max_reserve_{0};
  std::atomic<std::uint64_t> demand_{0};  // grows with each fill, and sets the reserve of ready pages
  std::atomic<std::uint64_t> last_fill_bytes_{0};
  std::atomic<bool> must_check_pages_{false};
  std::atomic<bool> stopping_{false};
  PagePool pool_;

  // A Value must be destroyed without this lock, because its destructor makes system calls.
  std::mutex mutex_;
  std::unordered_map<kv::CardKey, Stored, KeyHash> values_;
  std::multimap<kv::CardKey, Claim*> claims_;
  EvictionPolicy policy_;
  AgeIndex ages_;
  std::size_t next_bucket_{0};  // of values_, for next_sample()

  std::atomic<bool> has_work_{false};
  std::mutex wake_mutex_;
  std::condition_variable woken_;
  std::thread thread_;
};

}  // namespace akv::memory
