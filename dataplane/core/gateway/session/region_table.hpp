// The memory that a session shares with its client, and the buffers that cards may access after a reply.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "arena/region.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

// A session's regions by number. Region 0 is the arena. Not thread-safe.
class RegionTable {
 public:
  // Returns the number for a new region, or nothing if `max_regions` are registered.
  [[nodiscard]] std::optional<std::uint16_t> next_number(std::uint32_t max_regions) const noexcept;
  void add(std::shared_ptr<arena::Region> region);

  // Points the entry at the buffer at `location`, and makes the request keep the region mapped. If the buffer
  // is unusable, sets the entry's outcome to bad_buffer or quarantined instead.
  void bind(Request& request, Entry& entry, const wire::Buffer& location);
  // Makes bind() reject the buffers of a finished request that a card may still access (Entry::late).
  void quarantine(const Request& request);
  // Undoes quarantine(). Returns true if any buffer of the request was quarantined.
  bool release(const Request& request);

 private:
  struct LateBuffer {
    const Request* request;
    std::uintptr_t begin;
    std::uintptr_t end;
  };

  std::vector<std::shared_ptr<arena::Region>> regions_;  // the first is null without an arena
  std::vector<LateBuffer> late_;
};

}  // namespace akv::gateway
