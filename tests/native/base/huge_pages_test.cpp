#include "base/huge_pages.hpp"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <list>
#include <utility>

#include "base/guarded_memory.hpp"
#include "base/page_size.hpp"
#include "base/process_memory.hpp"
#include "base/unique_fd.hpp"

namespace akv {
namespace {

std::uint64_t offset_in_huge_page(std::span<const std::byte> memory) {
  return reinterpret_cast<std::uintptr_t>(memory.data()) % kHugePageBytes;
}

TEST(HugePages, ASharedMappingIsAlignedLikeItsFileOffset) {
  const UniqueFd fd(::memfd_create("test", MFD_CLOEXEC));
  ASSERT_EQ(::ftruncate(fd.get(), 4 * kHugePageBytes), 0);
  std::list<GuardedMapping> mappings;
  for (const std::uint64_t offset : {std::uint64_t{0}, 3 * page_size(), kHugePageBytes + page_size()}) {
    const auto bytes = mappings.emplace_back(fd.get(), offset, 2 * kHugePageBytes + page_size()).bytes();
    EXPECT_EQ(offset_in_huge_page(bytes), offset % kHugePageBytes);
    bytes.back() = std::byte{7};
    char last = 0;
    ASSERT_EQ(::pread(fd.get(), &last, 1, static_cast<off_t>(offset + bytes.size() - 1)), 1);
    EXPECT_EQ(last, 7);
  }
}

// A new buffer contains zeros, so a marker shows whether a buffer was reused.
TEST(HugePages, BuffersAreReusedUntilTheHeapExceedsItsLimit) {
  const auto reuses_buffer = [](std::size_t bytes) {
    const auto buffer = acquire_huge_buffer(bytes);
    EXPECT_GE(buffer.size(), bytes);
    EXPECT_EQ(offset_in_huge_page(buffer), 0U);
    const bool is_marked = std::exchange(buffer.back(), std::byte{1}) == std::byte{1};
    release_huge_buffer(buffer);
    return is_marked;
  };
  EXPECT_FALSE(reuses_buffer(kHugePageBytes + 4096));
  EXPECT_FALSE(reuses_buffer(2 * kHugePageBytes));
  EXPECT_TRUE(reuses_buffer(kHugePageBytes + 8192));
  set_process_memory_limits({.heap_bytes = 1});
  trim_heap_before(16 * kHugePageBytes);
  set_process_memory_limits({});
  EXPECT_FALSE(reuses_buffer(2 * kHugePageBytes));
}

}  // namespace
}  // namespace akv
