#include "gateway/placement/backlog_space.hpp"

#include <algorithm>
#include <chrono>

namespace akv::gateway {
namespace {

// The cards keep up while no value has waited for longer.
constexpr std::chrono::seconds kMaxHealthyWait{1};

}  // namespace

BacklogSpace::Charge::Charge(BacklogSpace& space, std::uint32_t namespace_id, Usage usage, TimePoint now)
    : space_(space), namespace_id_(namespace_id), usage_(usage) {
  const std::lock_guard lock(space_.mutex_);
  space_.usage_.blocks += usage.blocks;
  space_.usage_.bytes += usage.bytes;
  space_.bytes_by_namespace_[namespace_id] += usage.bytes;
  queued_at_ = space_.queued_at_.insert(space_.queued_at_.end(), now);
}

BacklogSpace::Charge::~Charge() {
  release(usage_.blocks);
  const std::lock_guard lock(space_.mutex_);
  space_.queued_at_.erase(queued_at_);
}

// The values of one request nearly always have the same size, so their average is exact enough.
void BacklogSpace::Charge::release(std::uint64_t blocks) {
  if (blocks == 0) return;
  const std::uint64_t bytes = usage_.bytes * blocks / usage_.blocks;
  usage_.blocks -= blocks;
  usage_.bytes -= bytes;
  const std::lock_guard lock(space_.mutex_);
  space_.usage_.blocks -= blocks;
  space_.usage_.bytes -= bytes;
  space_.bytes_by_namespace_[namespace_id_] -= bytes;
  if (space_.bytes_by_namespace_[namespace_id_] == 0) space_.bytes_by_namespace_.erase(namespace_id_);
}

// As with arena::Budget::make_share(), the other namespaces count only by three quarters, so that none can
// take all the room.
BacklogSpace::Room BacklogSpace::room_for(std::uint32_t namespace_id, std::uint64_t bytes,
                                          const memory::Tier& tier, TimePoint now) const {
  const std::lock_guard lock(mutex_);
  const auto found = bytes_by_namespace_.find(namespace_id);
  const std::uint64_t own = found != bytes_by_namespace_.end() ? found->second : 0;
  const std::uint64_t others = usage_.bytes - own;
  if (own + bytes + others / 4 * 3 <= limit_bytes(tier)) return Room::free;
  const bool is_behind = !queued_at_.empty() && now - queued_at_.front() > kMaxHealthyWait;
  return is_behind ? Room::overloaded : Room::too_small;
}

BacklogSpace::Usage BacklogSpace::usage() const {
  const std::lock_guard lock(mutex_);
  return usage_;
}

// The rest of the tier remains for the values that are read from the cards.
std::uint64_t BacklogSpace::limit_bytes(const memory::Tier& tier) noexcept {
  return tier.capacity() / 3 * 2;
}

}  // namespace akv::gateway
