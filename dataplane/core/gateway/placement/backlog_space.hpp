// The bound on the values that wait in the memory tier for their cards, in all workers.
#pragma once

#include <cstdint>
#include <list>
#include <map>
#include <memory>
#include <mutex>

#include "arena/budget.hpp"
#include "base/clock.hpp"
#include "gateway/io/batch.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

// Thread-safe. No Charge may outlive this object.
class BacklogSpace {
 public:
  struct Usage {
    std::uint64_t blocks{0};
    std::uint64_t bytes{0};  // of the memory tier
  };
  enum class Room : std::uint8_t {
    free,
    too_small,   // the backlog is full although the cards keep up, so the values should be written through
    overloaded,  // the backlog is full because the cards have fallen behind
  };

  // The space of consecutive values, which is released from their start.
  class Charge {
   public:
    Charge(BacklogSpace& space, const Keyspace& keyspace, Usage usage, TimePoint now);
    ~Charge();
    Charge(const Charge&) = delete;
    Charge& operator=(const Charge&) = delete;

    void release(std::uint64_t blocks);
    [[nodiscard]] const Usage& usage() const noexcept { return usage_; }

   private:
    BacklogSpace& space_;
    KeyspaceId group_;
    std::uint32_t namespace_id_;
    Usage usage_;
    std::list<TimePoint>::iterator queued_at_;
  };

  // Workers that ask at the same time may each exceed the limit by one request.
  [[nodiscard]] Room room_for(const Keyspace& keyspace, std::uint64_t bytes, const memory::Tier& tier,
                              TimePoint now);
  [[nodiscard]] Usage usage() const;
  // Returns the limit of a lone namespace. All namespaces together may have a third more.
  [[nodiscard]] static std::uint64_t limit_bytes(const memory::Tier& tier) noexcept;

  // Bounds the backlog's heap, which the kernel cannot take back. A prefix has keys, but no values.
  const std::shared_ptr<arena::Budget> keys{arena::Budget::make(std::uint64_t{1} << 22U)};

 private:
  // The space of a namespace, including its tenants.
  struct Group {
    std::uint64_t bytes{0};
    std::map<std::uint32_t, std::uint64_t> bytes_by_member;  // by Keyspace::namespace_id, without zeros
    bool has_tenants{false};                                 // a tenant has had space, or has asked for it
  };

  mutable std::mutex mutex_;
  Usage usage_;
  std::map<KeyspaceId, Group> groups_;  // those that have space
  std::list<TimePoint> queued_at_;      // of each Charge, oldest first
};

}  // namespace akv::gateway
