#include "card/spdk/rdma_memory.hpp"

#include <infiniband/verbs.h>
#include <spdk/env.h>
#include <spdk/nvme.h>

#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <system_error>
#include <utility>

#include "base/events.hpp"

namespace akv::card::spdk {
namespace {

// One range of memory with its memory region on each device. Thread-safe.
class PinnedRange {
 public:
  explicit PinnedRange(std::span<std::byte> memory) : memory_(memory) {}

  // Returns the range's memory key in `pd`, or 0 after unpin(). Registers the range on first use. Throws
  // std::system_error.
  std::uint32_t key(ibv_pd* pd) {
    const std::lock_guard lock(mutex_);
    if (memory_.empty()) return 0;
    if (const auto found = regions_.find(pd); found != regions_.end()) return found->second->rkey;
    MemoryRegion region(::ibv_reg_mr(pd, memory_.data(), memory_.size(),
                                     IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_READ |
                                         IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_RELAXED_ORDERING),
                        &::ibv_dereg_mr);
    if (!region) throw std::system_error(errno, std::generic_category(), "ibv_reg_mr");
    // SPDK uses the key that the hook returns as both the local and the remote key.
    if (region->lkey != region->rkey)
      throw std::system_error(ENOTSUP, std::generic_category(),
                              "the device has distinct local and remote keys; use kv-nvme");
    return regions_.emplace(pd, std::move(region)).first->second->rkey;
  }

  void unpin() {
    const std::lock_guard lock(mutex_);
    regions_.clear();
    memory_ = {};
  }

 private:
  using MemoryRegion = std::unique_ptr<ibv_mr, decltype(&::ibv_dereg_mr)>;

  std::mutex mutex_;
  std::span<std::byte> memory_;
  std::map<ibv_pd*, MemoryRegion> regions_;
};

// The protection domain of each device, and the memory ranges registered in these domains. Thread-safe.
// `mutex_` is never held while memory is pinned or unpinned.
class Registrations {
 public:
  // Returns the device's protection domain, and on first use registers all known ranges in it. A device's
  // first queue pair is an admin queue, so this slow step runs on a controller's thread and not on a worker.
  ibv_pd* protection_domain(ibv_context* device) {
    std::unique_lock lock(mutex_);
    if (!devices_.contains(device)) {
      ibv_pd* const created = ::ibv_alloc_pd(device);
      if (created == nullptr) throw std::system_error(errno, std::generic_category(), "ibv_alloc_pd");
      devices_.emplace(device, Device{.pd = created});
    }
    Device& entry = devices_.at(device);
    if (entry.caught_up) return entry.pd;
    const auto ranges = ranges_;
    lock.unlock();
    for (const auto& [start, range] : ranges)
      range->key(entry.pd);
    lock.lock();
    entry.caught_up = true;
    return entry.pd;
  }

  // Returns the PinnedRange of `memory`, and creates it if necessary. Memory that did not come through pin()
  // is SPDK's own heap, which is never unmapped.
  std::shared_ptr<PinnedRange> range(std::span<std::byte> memory) {
    const std::lock_guard lock(mutex_);
    auto& found = ranges_[memory.data()];
    if (!found) found = std::make_shared<PinnedRange>(memory);
    return found;
  }

  std::shared_ptr<void> pin(std::span<std::byte> memory) {
    const auto pinned = range(memory);
    std::shared_ptr<void> handle(memory.data(), [this, memory](void* /*start*/) { unpin(memory); });
    std::unique_lock lock(mutex_);
    const auto devices = devices_;
    lock.unlock();
    for (const auto& [context, device] : devices)
      pinned->key(device.pd);
    if (const int result = spdk_mem_register(memory.data(), memory.size()); result != 0)
      throw std::system_error(-result, std::generic_category(), "spdk_mem_register");
    return handle;
  }

 private:
  struct Device {
    ibv_pd* pd{nullptr};
    bool caught_up{false};  // true once the ranges that predate `pd` have been registered in `pd`
  };

  void unpin(std::span<std::byte> memory) {
    spdk_mem_unregister(memory.data(), memory.size());
    range(memory)->unpin();
    const std::lock_guard lock(mutex_);
    ranges_.erase(memory.data());
  }

  std::mutex mutex_;
  std::map<ibv_context*, Device> devices_;
  std::map<std::byte*, std::shared_ptr<PinnedRange>> ranges_;
};

// The instance is never destroyed, because the DmaDomain that uses it is never destroyed either.
Registrations& registrations() {
  static auto* const instance = new Registrations;
  return *instance;
}

// Returns the result of `work`. On std::system_error, logs the error and returns zero or null, which fails
// the connection. An exception must not unwind through SPDK.
template <typename Work>
auto or_zero(Work work) noexcept -> decltype(work()) {
  try {
    return work();
  } catch (const std::system_error& error) {
    log_event(Level::error, "memory_registration_failed",
              {{"reason", error.what()}, {"fix", "check the memlock limit"}});
    return {};
  }
}

}  // namespace

void install_rdma_hooks() {
  spdk_nvme_rdma_hooks hooks{};
  hooks.get_ibv_pd = [](const spdk_nvme_transport_id* /*target*/, ibv_context* device) {
    return or_zero([&] { return registrations().protection_domain(device); });
  };
  hooks.get_rkey = [](ibv_pd* pd, void* start, std::size_t bytes) -> std::uint64_t {
    return or_zero([&] { return registrations().range({static_cast<std::byte*>(start), bytes})->key(pd); });
  };
  spdk_nvme_rdma_init_hooks(&hooks);
}

DmaDomain& rdma_domain() {
  static DmaDomain& domain =
      DmaDomain::create([](std::span<std::byte> memory) { return registrations().pin(memory); });
  return domain;
}

}  // namespace akv::card::spdk
