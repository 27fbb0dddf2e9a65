#include "gateway/placement/backlog_space.hpp"

#include <algorithm>
#include <chrono>

namespace akv::gateway {
namespace {

// The cards keep up while no value has waited for longer.
constexpr std::chrono::seconds kMaxHealthyWait{1};

}  // namespace

BacklogSpace::Charge::Charge(BacklogSpace& space, const Keyspace& keyspace, Usage usage, TimePoint now)
    : space_(space), group_(keyspace.group), namespace_id_(keyspace.namespace_id), usage_(usage) {
  const std::lock_guard lock(space_.mutex_);
  space_.usage_.blocks += usage.blocks;
  space_.usage_.bytes += usage.bytes;
  Group& group = space_.groups_[group_];
  group.bytes += usage.bytes;
  group.bytes_by_member[namespace_id_] += usage.bytes;
  if (keyspace.is_tenant) group.has_tenants = true;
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
  Group& group = space_.groups_[group_];
  group.bytes -= bytes;
  group.bytes_by_member[namespace_id_] -= bytes;
  if (group.bytes_by_member[namespace_id_] == 0) group.bytes_by_member.erase(namespace_id_);
  if (group.bytes == 0) space_.groups_.erase(group_);
}

// As with arena::Budget::make_share(), the other namespaces count only by three quarters, so that none can
// take all the room. Tenants divide their namespace's room by the same rule, starting from three quarters of
// it, so that together they never have more than the namespace alone.
BacklogSpace::Room BacklogSpace::room_for(const Keyspace& keyspace, std::uint64_t bytes,
                                          const memory::Tier& tier, TimePoint now) {
  const std::lock_guard lock(mutex_);
  Group none;
  const auto found = groups_.find(keyspace.group);
  Group& group = found != groups_.end() ? found->second : none;
  if (keyspace.is_tenant) group.has_tenants = true;
  const std::uint64_t limit = limit_bytes(tier);
  const std::uint64_t room = limit - std::min(limit, (usage_.bytes - group.bytes) / 4 * 3);
  const auto member = group.bytes_by_member.find(keyspace.namespace_id);
  const std::uint64_t own = member != group.bytes_by_member.end() ? member->second : 0;
  const bool fits_among_tenants = own + bytes + (group.bytes - own) / 4 * 3 <= room / 4 * 3;
  if (group.bytes + bytes <= room && (!group.has_tenants || fits_among_tenants)) return Room::free;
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
