// Volatile in-memory store.
#pragma once

#include <list>
#include <map>

#include "softcard/store/store.hpp"

namespace akv::softcard {

class MemoryStore final : public Store {
 public:
  // Charged against the capacity for each entry, in addition to its value.
  static constexpr std::uint64_t kEntryOverheadBytes = 128;

  MemoryStore(std::uint64_t capacity, std::uint32_t max_value_bytes);

  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override { return max_value_bytes_; }
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const override;
  [[nodiscard]] nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) override;
  [[nodiscard]] nvme::Status get(const nvme::KvKey& key, Value& value) override;
  [[nodiscard]] nvme::Status remove(const nvme::KvKey& key) override;
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const override;
  [[nodiscard]] StoreStats stats() const noexcept override;
  void flush() override {}

 private:
  using Order = std::list<nvme::KvKey>;
  struct Entry {
    Value value;
    Order::iterator position;
    std::uint8_t frequency{0};
  };
  using Entries = std::map<nvme::KvKey, Entry, KeyOrder>;

  [[nodiscard]] std::uint64_t used() const noexcept { return bytes_ + entries_.size() * kEntryOverheadBytes; }
  void erase(Entries::iterator entry);
  void evict_one();

  std::uint64_t capacity_;
  std::uint32_t max_value_bytes_;
  Entries entries_;
  Order order_;  // oldest first
  std::uint64_t bytes_{0};
  std::uint64_t evictions_{0};
  std::uint64_t moves_{0};
};

}  // namespace akv::softcard
