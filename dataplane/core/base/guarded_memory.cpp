#include "base/guarded_memory.hpp"

#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <mutex>
#include <system_error>

#include "base/huge_pages.hpp"
#include "base/page_size.hpp"

namespace akv {
namespace {

constexpr std::size_t kSlots = GuardedMapping::kMaxMappings;
constexpr std::size_t kUnmapStep = std::size_t{256} << 20U;

// A mapping's address range, readable from the signal handler. `version` is a seqlock: odd during an update.
struct Slot {
  std::atomic<std::uint64_t> version{0};
  std::atomic<std::uintptr_t> begin{0};
  std::atomic<std::size_t> size{0};  // 0: free
  std::atomic<bool> broken{false};
};

std::array<Slot, kSlots> slots;
std::mutex slots_mutex;
struct sigaction previous_action;

static_assert(std::atomic<std::uintptr_t>::is_always_lock_free && std::atomic<bool>::is_always_lock_free);

void write_slot(Slot& slot, std::uintptr_t begin, std::size_t size) noexcept {
  slot.version.fetch_add(1);
  slot.begin.store(begin);
  slot.size.store(size);
  slot.version.fetch_add(1);
}

// Runs in the signal handler. Uses the raw system call because sanitizers intercept mmap().
bool remap_anonymous(std::uintptr_t begin, std::size_t size) noexcept {
  // NOLINTNEXTLINE(performance-no-int-to-ptr)
  const long at = ::syscall(SYS_mmap, begin, size, PROT_READ | PROT_WRITE,
                            MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE, -1, 0L);
  return static_cast<std::uintptr_t>(at) == begin;
}

// Replaces the mapping that contains `address` with zero pages. Returns false if no mapping contains the
// address, or if remapping fails. A Slot that changes during the search is skipped: the faulting mapping is
// in use, so its Slot cannot change.
bool break_mapping_at(std::uintptr_t address) noexcept {
  for (Slot& slot : slots) {
    const std::uint64_t version = slot.version.load();
    const std::uintptr_t begin = slot.begin.load();
    const std::size_t size = slot.size.load();
    if (size == 0 || address < begin || address - begin >= size) continue;
    if (version % 2 != 0 || slot.version.load() != version) continue;
    slot.broken.store(true);
    return remap_anonymous(begin, size);
  }
  return false;
}

void chain_handler(int signo, siginfo_t* info, void* context) noexcept {
  if ((previous_action.sa_flags & SA_SIGINFO) != 0) return previous_action.sa_sigaction(signo, info, context);
  if (previous_action.sa_handler != SIG_DFL && previous_action.sa_handler != SIG_IGN)
    return previous_action.sa_handler(signo);
  // The faulting instruction runs again on return and triggers the default action.
  std::signal(signo, SIG_DFL);
}

void on_bus_error(int signo, siginfo_t* info, void* context) noexcept {
  const int saved_errno = errno;
  // si_code > 0 means a real fault rather than kill().
  const bool handled = info->si_code > 0 && break_mapping_at(reinterpret_cast<std::uintptr_t>(info->si_addr));
  if (!handled) chain_handler(signo, info, context);
  errno = saved_errno;
}

void install_handler() {
  static std::once_flag once;
  std::call_once(once, [] {
    struct sigaction action{};
    action.sa_sigaction = on_bus_error;
    action.sa_flags = SA_SIGINFO | SA_ONSTACK;
    sigemptyset(&action.sa_mask);
    if (::sigaction(SIGBUS, &action, &previous_action) != 0)
      throw std::system_error(errno, std::generic_category(), "sigaction");
  });
}

std::size_t allocate_slot(std::span<std::byte> bytes) {
  const std::scoped_lock lock(slots_mutex);
  for (std::size_t i = 0; i < kSlots; ++i) {
    if (slots[i].size.load() != 0) continue;
    slots[i].broken.store(false);
    write_slot(slots[i], reinterpret_cast<std::uintptr_t>(bytes.data()), bytes.size());
    return i;
  }
  throw std::system_error(ENOSPC, std::generic_category(), "too many guarded mappings");
}

}  // namespace

GuardedMapping::GuardedMapping(int fd, std::uint64_t offset, std::size_t bytes) {
  install_handler();
  bytes_ = map_for_huge_pages(bytes, MAP_SHARED, fd, offset);
  try {
    slot_ = allocate_slot(bytes_);
  } catch (...) {
    ::munmap(bytes_.data(), bytes_.size());
    throw;
  }
}

GuardedMapping::~GuardedMapping() {
  // Clear the Slot before unmapping, so that the Slot never covers a reused address range.
  std::unique_lock lock(slots_mutex);
  write_slot(slots[slot_], 0, 0);
  lock.unlock();
  drop_pages();
  ::munmap(bytes_.data(), bytes_.size());
}

// Drops the pages in steps, because other threads cannot map memory while the kernel removes pages.
void GuardedMapping::drop_pages() noexcept {
  for (std::size_t offset = 0; offset < bytes_.size(); offset += kUnmapStep)
    ::madvise(bytes_.data() + offset, std::min(kUnmapStep, bytes_.size() - offset), MADV_DONTNEED);
}

void GuardedMapping::discard() noexcept {
  slots[slot_].broken.store(true);
  drop_pages();
  remap_anonymous(reinterpret_cast<std::uintptr_t>(bytes_.data()), bytes_.size());
}

bool GuardedMapping::broken() const noexcept {
  return slots[slot_].broken.load();
}

void touch_pages(std::span<const iovec> vectors) noexcept {
  for (const iovec& vector : vectors) {
    const auto* const bytes = static_cast<const volatile std::byte*>(vector.iov_base);
    for (std::size_t at = 0; at < vector.iov_len; at += page_size())
      static_cast<void>(bytes[at]);
    if (vector.iov_len != 0) static_cast<void>(bytes[vector.iov_len - 1]);
  }
}

}  // namespace akv
