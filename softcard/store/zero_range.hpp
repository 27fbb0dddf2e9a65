// Zeroes part of a file or block device by the cheapest means that it offers.
#pragma once

#include <atomic>
#include <cstdint>

namespace akv::softcard {

// Makes [begin, end) read as zeros. A file keeps its size, and its space if that was reserved. Adds the bytes
// that this process had to write to `written`. Returns an errno value, or 0.
[[nodiscard]] int zero_range(int fd, bool is_device, std::uint64_t begin, std::uint64_t end,
                             std::atomic<std::uint64_t>& written) noexcept;

}  // namespace akv::softcard
