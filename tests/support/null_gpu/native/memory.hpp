// The address ranges that CUDA knows: device memory and pinned host memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>

namespace null_gpu {

// A thread-safe set of disjoint address ranges.
class Ranges {
 public:
  void insert(const void* start, size_t size) {
    const std::lock_guard lock(mutex_);
    starts_by_end_[address(start) + size] = address(start);
  }

  // Removes the range that begins at `start`. Returns the range's size, or 0 if no range begins there.
  size_t erase(const void* start) {
    const std::lock_guard lock(mutex_);
    const auto range = starts_by_end_.upper_bound(address(start));
    if (range == starts_by_end_.end() || range->second != address(start)) return 0;
    const size_t size = range->first - range->second;
    starts_by_end_.erase(range);
    return size;
  }

  // Returns true if a single range contains all of the given bytes.
  bool contains(const void* start, size_t size = 1) const {
    const std::lock_guard lock(mutex_);
    const auto range = starts_by_end_.lower_bound(address(start) + size);
    return range != starts_by_end_.end() && range->second <= address(start);
  }

  // Returns true if some range contains at least one of the given bytes.
  bool overlaps(const void* start, size_t size) const {
    const std::lock_guard lock(mutex_);
    const auto range = starts_by_end_.upper_bound(address(start));
    return range != starts_by_end_.end() && range->second < address(start) + size;
  }

 private:
  static uintptr_t address(const void* pointer) { return reinterpret_cast<uintptr_t>(pointer); }

  mutable std::mutex mutex_;
  std::map<uintptr_t, uintptr_t> starts_by_end_;
};

// No set is ever destroyed, because PyTorch still frees memory while the process exits.
inline Ranges& device_ranges = *new Ranges();
inline Ranges& pinned_ranges = *new Ranges();
inline Ranges& registered_ranges = *new Ranges();  // The staging buffers of cudaHostRegister.

}  // namespace null_gpu
