// Imitates the kernel's reclaim of the memory tier.
#pragma once

#include <sys/mman.h>

#include <cstdint>
#include <cstdio>
#include <fstream>
#include <string>

namespace akv::memory::test {

// Discards the pages of all mappings that are excluded from both forks and core dumps.
inline void reclaim_all_pages() {
  std::ifstream mappings("/proc/self/smaps");
  std::uintptr_t start = 0;
  std::uintptr_t end = 0;
  for (std::string line; std::getline(mappings, line);) {
    std::uintptr_t from = 0;
    if (std::uintptr_t to = 0; std::sscanf(line.c_str(), "%lx-%lx", &from, &to) == 2) {
      start = from;
      end = to;
    }
    const auto has = [&line](const char* flag) { return line.find(flag) != std::string::npos; };
    if (line.starts_with("VmFlags:") && has(" dc ") && has(" dd "))
      ::madvise(reinterpret_cast<void*>(start), end - start, MADV_DONTNEED);
  }
}

}  // namespace akv::memory::test
