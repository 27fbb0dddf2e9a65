#include "memory/numa.hpp"

#include <linux/mempolicy.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <charconv>
#include <limits>
#include <map>
#include <string>
#include <string_view>
#include <system_error>

namespace akv::memory {
namespace {

constexpr std::size_t kMaxNodes = 1024;
constexpr std::size_t kWordBits = std::numeric_limits<unsigned long>::digits;

// Returns the entries of `directory` whose names are `prefix` and a number, by that number.
std::map<std::size_t, std::filesystem::path> numbered_entries(const std::filesystem::path& directory,
                                                              std::string_view prefix) {
  std::map<std::size_t, std::filesystem::path> entries;
  std::error_code absent;
  for (const auto& entry : std::filesystem::directory_iterator(directory, absent)) {
    const std::string name = entry.path().filename();
    if (!name.starts_with(prefix)) continue;
    std::size_t number = 0;
    if (std::from_chars(name.data() + prefix.size(), name.data() + name.size(), number).ec == std::errc{})
      entries.emplace(number, entry.path());
  }
  return entries;
}

}  // namespace

NumaPlacement::NumaPlacement(const std::filesystem::path& nodes) : node_mask_(kMaxNodes / kWordBits) {
  cpu_set_t allowed{};
  ::sched_getaffinity(0, sizeof allowed, &allowed);
  for (const auto& [node, directory] : numbered_entries(nodes, "node")) {
    cpu_set_t cores{};
    for (const auto& [core, link] : numbered_entries(directory, "cpu"))
      CPU_SET(core, &cores);
    if (CPU_COUNT(&cores) != 0) node_mask_.at(node / kWordBits) |= 1UL << (node % kWordBits);
    CPU_AND(&cores, &cores, &allowed);
    if (CPU_COUNT(&cores) != 0) cores_.push_back(cores);
  }
}

void NumaPlacement::interleave(Extent mapping) noexcept {
  int policy = MPOL_DEFAULT;
  ::syscall(SYS_get_mempolicy, &policy, nullptr, 0UL, nullptr, 0UL);
  if (policy != MPOL_DEFAULT) return;
  // The kernel reads one bit fewer than it is told.
  const long result = ::syscall(SYS_mbind, mapping.data(), mapping.size(), MPOL_INTERLEAVE, node_mask_.data(),
                                kMaxNodes + 1, 0U);
  is_refused_ = result != 0;
}

void NumaPlacement::place_thread() noexcept {
  if (!is_refused_ || cores_.size() < 2) return;
  ::sched_setaffinity(0, sizeof(cpu_set_t), &cores_[turn_++ % cores_.size()]);
}

}  // namespace akv::memory
