// The memory that a session shares with its client, and which parts of it requests are using.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "arena/region.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

// Indexed by region number. Number 0 is the arena. Not thread-safe.
class RegionTable {
 public:
  // Returns the lowest unused number from 1 to `max_regions`.
  [[nodiscard]] std::optional<std::uint16_t> free_number(std::uint32_t max_regions) const noexcept;
  void add(std::shared_ptr<arena::Region> region);

  // Stops new entries from using a registered region. Returns false if there is no such region.
  [[nodiscard]] bool unregister(std::uint16_t number, const wire::Header& request) noexcept;
  // Removes the unregistered regions that no request uses, and returns their UNREGISTER requests.
  [[nodiscard]] std::vector<wire::Header> collect_unregistered();

  // Points the entry at its buffer and pins the region, or resolves it if the buffer is unusable.
  void bind(Request& request, Entry& entry, const wire::TransferEntry& location);
  // Keeps new entries away from the late buffers of a finished request.
  void quarantine(const Request& request);
  // Undoes bind() and quarantine(). Returns true if the request had late buffers.
  bool release(const Request& request);

 private:
  struct Registration {
    std::shared_ptr<arena::Region> region;
    std::optional<wire::Header> unregister;
    std::size_t pins{0};
  };
  struct LateBuffer {
    const Request* request;
    std::uintptr_t begin;
    std::uintptr_t end;
  };

  [[nodiscard]] Registration* find(std::uint16_t number) noexcept;

  std::vector<Registration> regions_;
  std::vector<LateBuffer> late_;
};

}  // namespace akv::gateway
