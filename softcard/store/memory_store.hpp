// Volatile in-memory store. Thread-safe: one lock guards the index, and values are freed after unlocking.
#pragma once

#include <chrono>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <stop_token>
#include <thread>
#include <utility>

#include "eviction/eviction_policy.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

class MemoryStore final : public Store {
 public:
  // Charged against the capacity for each entry, in addition to its value.
  static constexpr std::uint64_t kEntryOverheadBytes = 128;
  static constexpr std::uint64_t kAgeOverheadBytes = 80;  // charged too under a maximum age

  // A `max_age` of 0 is no limit. Throws std::system_error.
  MemoryStore(std::uint64_t capacity, std::uint32_t max_value_bytes,
              std::chrono::seconds share_timeout = kDefaultShareTimeout, std::chrono::seconds max_age = {});

  [[nodiscard]] const MaxAge* max_age() const noexcept override { return max_age_.get(); }
  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override { return max_value_bytes_; }
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const override;
  [[nodiscard]] bool touch(const nvme::KvKey& key, EvictionPolicy::Use use) override;
  [[nodiscard]] nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) override;
  [[nodiscard]] nvme::Status get(const nvme::KvKey& key, Value& value) override;
  [[nodiscard]] nvme::Status remove(const nvme::KvKey& key) override;
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const override;
  [[nodiscard]] StoreStats stats() const noexcept override;
  [[nodiscard]] std::vector<NamespaceUsage> usage(std::uint32_t first_id, std::size_t limit) const override;
  [[nodiscard]] bool announce(const nvme::NamespaceState& state) override;
  void flush() override {}

 private:
  struct Entry {
    Value value;
    EvictionPolicy::Handle handle{EvictionPolicy::kNone};
  };
  using Entries = std::map<nvme::KvKey, Entry, KeyOrder>;

  [[nodiscard]] std::uint64_t used() const noexcept { return bytes_ + entries_.size() * overhead_bytes_; }
  [[nodiscard]] bool is_served(Entries::const_iterator entry) const noexcept;
  [[nodiscard]] Entries::node_type extract(Entries::iterator entry);
  [[nodiscard]] bool remove_expired_value();
  void run_expiry(const std::stop_token& stop);

  const std::unique_ptr<MaxAge> max_age_;
  const std::uint64_t overhead_bytes_;
  std::uint64_t capacity_;
  std::uint32_t max_value_bytes_;
  mutable std::mutex mutex_;
  Entries entries_;
  std::set<std::pair<CardTime, nvme::KvKey>> by_age_;  // empty without a maximum age
  EvictionPolicy policy_;
  std::uint64_t bytes_{0};
  std::uint64_t evictions_{0};
  std::jthread expiry_;  // declared last, because it uses the other members
};

}  // namespace akv::softcard
