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

std::optional<std::uint16_t> RegionTable::free_number(std::uint32_t max_regions) const noexcept {
  for (std::uint16_t number = 1; number <= max_regions && number != wire::kRegionInline; ++number) {
    if (number >= regions_.size() || regions_[number].region == nullptr) return number;
  }
  return std::nullopt;
}

void RegionTable::add(std::shared_ptr<arena::Region> region) {
  const std::size_t number = region->number();
  if (number >= regions_.size()) regions_.resize(number + 1);
  regions_[number].region = std::move(region);
}

RegionTable::Registration* RegionTable::find(std::uint16_t number) noexcept {
  const bool active =
      number < regions_.size() && regions_[number].region != nullptr && !regions_[number].unregister;
  return active ? &regions_[number] : nullptr;
}

bool RegionTable::unregister(std::uint16_t number, const wire::Header& request) noexcept {
  Registration* const registration = number != wire::kRegionArena ? find(number) : nullptr;
  if (registration != nullptr) registration->unregister = request;
  return registration != nullptr;
}

std::vector<wire::Header> RegionTable::collect_unregistered() {
  std::vector<wire::Header> requests;
  for (Registration& registration : regions_) {
    if (!registration.unregister || registration.pins != 0) continue;
    requests.push_back(*registration.unregister);
    registration = {};
  }
  return requests;
}

void RegionTable::bind(Request& request, Entry& entry, const wire::TransferEntry& location) {
  Registration* const registration = find(location.region);
  const auto buffer =
      registration != nullptr ? registration->region->find(location.offset, location.length) : std::nullopt;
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
  entry.region = registration->region.get();
  if (std::ranges::find(request.regions, registration->region) != request.regions.end()) return;
  request.regions.push_back(registration->region);
  ++registration->pins;
}

void RegionTable::quarantine(const Request& request) {
  for (const Entry& entry : request.entries) {
    if (!entry.late || entry.region == nullptr) continue;
    const auto begin = reinterpret_cast<std::uintptr_t>(entry.buffer.data());
    late_.push_back({&request, begin - headroom_of(entry), begin + entry.buffer.size()});
  }
}

bool RegionTable::release(const Request& request) {
  for (const auto& region : request.regions)
    --regions_[region->number()].pins;
  return std::erase_if(late_, [&request](const LateBuffer& late) { return late.request == &request; }) != 0;
}

}  // namespace akv::gateway
