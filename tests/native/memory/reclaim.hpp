// Finds the memory tier's mappings, and imitates the kernel's reclaim of them.
#pragma once

#include <sys/mman.h>

#include <cstdint>
#include <cstdio>
#include <fstream>
#include <string>
#include <vector>

#include "memory/pages.hpp"

namespace akv::memory::test {

// Returns all mappings that are excluded from both forks and core dumps.
inline std::vector<Extent> tier_mappings() {
  std::vector<Extent> mappings;
  std::ifstream smaps("/proc/self/smaps");
  std::uintptr_t start = 0;
  std::uintptr_t end = 0;
  for (std::string line; std::getline(smaps, line);) {
    std::uintptr_t from = 0;
    if (std::uintptr_t to = 0; std::sscanf(line.c_str(), "%lx-%lx", &from, &to) == 2) {
      start = from;
      end = to;
    }
    const auto has = [&line](const char* flag) { return line.find(flag) != std::string::npos; };
    if (line.starts_with("VmFlags:") && has(" dc ") && has(" dd "))
      mappings.emplace_back(reinterpret_cast<std::byte*>(start), end - start);
  }
  return mappings;
}

inline void reclaim(Extent pages) {
  ::madvise(pages.data(), pages.size(), MADV_DONTNEED);
}

inline void reclaim_all_pages() {
  for (const Extent mapping : tier_mappings())
    reclaim(mapping);
}

}  // namespace akv::memory::test
