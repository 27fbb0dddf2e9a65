// Registration of long-lived memory with RDMA devices.
//
// Owners announce memory with DmaMemory, and transports announce devices with DmaDomain. Pinning gigabytes
// takes seconds, so a background thread registers each mapping in each domain. Nothing is pinned, and no
// thread runs, until the first domain exists.
#pragma once

#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <shared_mutex>
#include <span>

namespace akv {

// A set of registrations, such as a protection domain. Lives until the process exits. Thread-safe.
class DmaDomain {
 public:
  // A function that registers whole pages and returns a non-null handle, or throws std::system_error.
  // Destroying the handle deregisters the pages.
  using Pin = std::function<std::shared_ptr<void>(std::span<std::byte>)>;

  [[nodiscard]] static DmaDomain& create(Pin pin);

  // Returns the handle that Pin created for the DmaMemory that contains `buffer`, or null if that memory is
  // not registered (yet). The handle is valid for the lifetime of the DmaMemory.
  [[nodiscard]] void* find(const iovec& buffer) const noexcept;

 private:
  friend class DmaMemory;
  struct Registration {
    std::size_t bytes;
    std::shared_ptr<void> handle;
  };

  explicit DmaDomain(Pin pin);
  void add(std::span<std::byte> memory);
  void add_in_background(std::span<std::byte> memory);
  void remove(std::span<std::byte> memory);

  const Pin pin_;
  mutable std::shared_mutex mutex_;  // guards registrations_
  std::map<std::uintptr_t, Registration> registrations_;
};

// Keeps page-aligned memory registered. The pages must not be dropped or remapped during this object's
// lifetime, because a device would keep using the old pages.
class DmaMemory {
 public:
  // Registers `memory` in all present and future domains, in the background. `owner` keeps it mapped and is
  // released after the last deregistration.
  DmaMemory(std::span<std::byte> memory, std::shared_ptr<void> owner);
  // Registers a small buffer in one domain before returning. Throws std::system_error.
  DmaMemory(std::span<std::byte> memory, std::shared_ptr<void> owner, DmaDomain& domain);
  ~DmaMemory();
  DmaMemory(const DmaMemory&) = delete;
  DmaMemory& operator=(const DmaMemory&) = delete;

  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return memory_; }

 private:
  std::span<std::byte> memory_;
  std::shared_ptr<void> owner_;
};

}  // namespace akv
