#include "gateway/session/region_table.hpp"

#include <algorithm>
#include <utility>

namespace akv::gateway {
namespace {

static_assert(wire::kHeadroomBytes >= kv::kEnvelopeBytes);

std::uintptr_t headroom_of(const Entry& entry) noexcept {
  return entry.headroom ? wire::kHeadroomBytes : 0;
}

}  // namespace

std::optional<std::uint16_t> RegionTable::next_number(std::uint32_t max_regions) const noexcept {
  const std::size_t number = std::max<std::size_t>(regions_.size(), 1);
  if (number > max_regions || number == wire::kRegionInline) return std::nullopt;
  return static_cast<std::uint16_t>(number);
}

void RegionTable::add(std::shared_ptr<arena::Region> region) {
  const std::size_t number = region->number();
  if (number >= regions_.size()) regions_.resize(number + 1);
  regions_[number] = std::move(region);
}

void RegionTable::bind(Request& request, Entry& entry, const wire::Buffer& location) {
  arena::Region* const region = location.region < regions_.size() ? regions_[location.region].get() : nullptr;
  const auto buffer = region != nullptr ? region->find(location.offset, location.length) : std::nullopt;
  if (!buffer) {
    entry.outcome = Outcome::bad_buffer;
    return;
  }
  entry.headroom = (location.flags & wire::kEntryHeadroom) != 0;
  const auto begin = reinterpret_cast<std::uintptr_t>(buffer->data());
  const auto overlaps = [&](const LateBuffer& late) {
    return begin - headroom_of(entry) < late.end && late.begin < begin + buffer->size();
  };
  if (std::ranges::any_of(late_, overlaps)) {
    entry.outcome = Outcome::quarantined;
    return;
  }
  entry.buffer = *buffer;
  entry.region = region;
  const auto& owner = regions_[location.region];
  if (std::ranges::find(request.regions, owner) == request.regions.end()) request.regions.push_back(owner);
}

void RegionTable::quarantine(const Request& request) {
  for (const Entry& entry : request.entries) {
    if (!entry.late || entry.region == nullptr) continue;
    const auto begin = reinterpret_cast<std::uintptr_t>(entry.buffer.data());
    late_.push_back({&request, begin - headroom_of(entry), begin + entry.buffer.size()});
  }
}

bool RegionTable::release(const Request& request) {
  return std::erase_if(late_, [&request](const LateBuffer& late) { return late.request == &request; }) != 0;
}

}  // namespace akv::gateway
