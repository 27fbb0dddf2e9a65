// Synchronous key-value store interface. A full store evicts the values that EvictionPolicy chooses.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string_view>
#include <vector>

#include "base/bytes.hpp"
#include "eviction/eviction_policy.hpp"
#include "nvme/kv.hpp"
#include "nvme/status.hpp"
#include "nvme/value_age.hpp"
#include "softcard/common/value.hpp"

namespace akv::softcard {

// Same order as KvKey::operator<=>, but faster because it compares 64-bit words.
struct KeyOrder {
  [[nodiscard]] bool operator()(const nvme::KvKey& left, const nvme::KvKey& right) const noexcept {
    for (std::size_t at = 0; at < nvme::kKvKeyMaxBytes; at += sizeof(std::uint64_t)) {
      const auto a = __builtin_bswap64(load_le<std::uint64_t>(left.bytes.data() + at));
      const auto b = __builtin_bswap64(load_le<std::uint64_t>(right.bytes.data() + at));
      if (a != b) return a < b;
    }
    return left.length < right.length;
  }
};

class Lender;

// With `optional`, the store may skip the value's checksum, because the host verifies the value itself. The
// record's header is always checked.
enum class ValueCheck : std::uint8_t { full, optional };

struct StoreStats {
  std::uint64_t keys{0};
  std::uint64_t bytes{0};               // total size of live values
  std::uint64_t capacity{0};            // bytes, as configured
  std::uint64_t evictions{0};           // entries dropped to free space
  std::uint64_t moves{0};               // entries copied to free a segment of the file
  std::uint64_t corrupt{0};             // entries dropped after failing verification
  std::uint64_t index_bytes{0};         // RAM used by the index
  std::uint64_t max_keys{0};            // 0: limited only by capacity
  std::uint64_t bytes_stored{0};        // file store only: value bytes stored since startup
  std::uint64_t file_bytes_written{0};  // all bytes written to the file since startup
  std::uint64_t disk_bytes{0};          // file store only: see CardFile::disk_bytes()
  std::uint64_t pinned_segments{0};     // file store only: segments that gateways may be reading
  std::string_view io_engine{"none"};   // file store only: "io_uring" or "threads"
  std::optional<EvictionAge> eviction_age{};
  bool is_full{false};               // see EvictionPolicy::is_full()
  std::optional<CardTime> oldest{};  // under a maximum age: the time of the oldest value that is not erased
  int erase_error{0};                // file store only: see Expiry::error()
};

// Applies the Store options (KV 1.0, 3.2.5). Returns kSuccess, kKvKeyDoesNotExist or kKvKeyExists.
[[nodiscard]] constexpr nvme::Status check_store_options(bool exists, std::uint8_t options) noexcept {
  if (!exists && (options & nvme::kStoreOnlyIfKeyExists) != 0) return nvme::kKvKeyDoesNotExist;
  if (exists && (options & nvme::kStoreOnlyIfKeyIsNew) != 0) return nvme::kKvKeyExists;
  return nvme::kSuccess;
}

// Returns true if `value` is a fragment of a value that is too large for its namespace's share of a card. The
// later fragments of such a value would evict the earlier ones, after evicting other values for nothing.
[[nodiscard]] inline bool exceeds_share(const Value& value, const EvictionPolicy& policy,
                                        std::uint64_t capacity) noexcept {
  const auto length = read_unsplit_length(value.view());
  return length && !policy.fits_share(read_lineage(value.view()).namespace_id, *length,
                                      assured_bytes(capacity), std::chrono::steady_clock::now());
}

// Calls may block on a drive, so a reactor uses AsyncStore. get() is thread-safe, as are the methods that
// need no I/O: allocate(), lender(), find(), touch(), walk(), stats(), usage(), announce() and
// max_value_bytes(). An implementation may require that only one thread calls put(), remove() and flush().
class Store {
 public:
  Store() = default;
  Store(const Store&) = delete;
  Store& operator=(const Store&) = delete;
  virtual ~Store() = default;

  [[nodiscard]] virtual std::uint32_t max_value_bytes() const noexcept = 0;
  // Allocates a buffer for a value that put() can store without a copy. Thread-safe. Throws std::bad_alloc.
  [[nodiscard]] virtual SharedBytes allocate(std::size_t bytes) const { return allocate_bytes(bytes); }
  // Returns null if the store has no maximum age. Otherwise a value that is no longer served counts as
  // absent, and put() takes a value with an unknown time as new. Thread-safe.
  [[nodiscard]] virtual const MaxAge* max_age() const noexcept { return nullptr; }
  // Returns null if the store has no drives.
  [[nodiscard]] virtual Lender* lender() noexcept { return nullptr; }
  // Returns the value's size in bytes, or nullopt if the key is absent.
  [[nodiscard]] virtual std::optional<std::uint32_t> find(const nvme::KvKey& key) const = 0;
  [[nodiscard]] bool contains(const nvme::KvKey& key) const { return find(key).has_value(); }
  // Like contains(), but the eviction policy counts the call as a `use` of the value.
  [[nodiscard]] virtual bool touch(const nvme::KvKey& key, EvictionPolicy::Use use) = 0;
  // Stores the value. `options` are the NVMe Store options. Returns a check_store_options() status,
  // kCapacityExceeded if the value is too large or the file system is full, kKvInvalidValueSize if it
  // exceeds_share(), or kInternalError on an I/O error.
  [[nodiscard]] virtual nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) = 0;
  // Sets `value` and returns kSuccess on a hit. Otherwise returns kKvKeyDoesNotExist, kKvUnrecoveredError if
  // the record is corrupt and has been dropped, or kInternalError if a whole drive is unreadable.
  [[nodiscard]] virtual nvme::Status get(const nvme::KvKey& key, Value& value) = 0;
  // Returns kSuccess, kKvKeyDoesNotExist, kCapacityExceeded if the file system is full, or kInternalError on
  // an I/O error.
  [[nodiscard]] virtual nvme::Status remove(const nvme::KvKey& key) = 0;
  // Visits keys >= `start` in bytewise order until `visit` returns false. `visit` must not use the store.
  virtual void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const = 0;
  [[nodiscard]] virtual StoreStats stats() const noexcept = 0;
  // See Shares::usage() and EvictionPolicy::announce().
  [[nodiscard]] virtual std::vector<NamespaceUsage> usage(std::uint32_t first_id,
                                                          std::size_t limit) const = 0;
  [[nodiscard]] virtual bool announce(const nvme::NamespaceState& state) = 0;
  // Makes all writes durable. Throws std::system_error on failure.
  virtual void flush() = 0;
};

// A running card meets bytes of an unknown age only after a failed write, and erases them at once.
[[nodiscard]] inline nvme::AgeReport describe_age(const Store& store, const StoreStats& stats) noexcept {
  const MaxAge* const max_age = store.max_age();
  if (max_age == nullptr) return {};
  auto oldest = std::chrono::milliseconds(0);
  if (stats.oldest)
    oldest = stats.oldest == kUnknownTime ? max_age->erased_age() : max_age->age_of(*stats.oldest);
  return {.signature = nvme::AgeReport::kSignature,
          .limit_ms = static_cast<std::uint64_t>(max_age->limit().count()),
          .served_ms = static_cast<std::uint64_t>(max_age->served_age().count()),
          .oldest_ms = static_cast<std::uint64_t>(std::max<std::int64_t>(oldest.count(), 0)),
          .erase_errno = static_cast<std::uint32_t>(stats.erase_error)};
}

}  // namespace akv::softcard
