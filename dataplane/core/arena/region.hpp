// Memory that the gateway shares with a client.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "arena/budget.hpp"
#include "base/guarded_memory.hpp"
#include "base/unique_fd.hpp"

namespace akv::arena {

struct RegionError {
  std::string text;
  bool out_of_resources{false};  // if false, the file or the range is unsuitable
};

// Creates a memfd that cannot be resized. Throws RegionError.
[[nodiscard]] UniqueFd make_sealed_memfd(std::uint64_t bytes);

// A shared mapping of a memfd or of a file on tmpfs or hugetlbfs. The client may truncate the file at any
// time, after which the region is broken(). Thread-safe.
class Region {
 public:
  // Maps reservation.bytes() bytes from `offset`. Does not keep `fd`. Throws RegionError.
  Region(std::uint16_t number, int fd, std::uint64_t offset, Reservation reservation);

  // The region's number in the wire protocol.
  [[nodiscard]] std::uint16_t number() const noexcept { return number_; }
  // Returns nullopt if the range is out of bounds.
  [[nodiscard]] std::optional<std::span<std::byte>> find(std::uint64_t offset,
                                                         std::uint32_t length) const noexcept;
  [[nodiscard]] bool broken() const noexcept { return mapping_.broken(); }

 private:
  std::uint16_t number_;
  Reservation reservation_;
  GuardedMapping mapping_;
};

}  // namespace akv::arena
