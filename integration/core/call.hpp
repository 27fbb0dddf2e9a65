// The arguments, progress and results of one call of a Client method.
#pragma once

#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <chrono>
#include <cmath>
#include <limits>

#include "connection.hpp"
#include "memory.hpp"

namespace akv::client {

using Seconds = double;  // A duration, or a time on the steady clock.
inline constexpr Seconds never = std::numeric_limits<Seconds>::infinity();

inline Seconds now() {
  return std::chrono::duration<Seconds>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// The time left until `deadline`, at most an hour.
inline timespec time_until(Seconds deadline) {
  const Seconds left = std::clamp(deadline - now(), 0.0, 3600.0);
  return {static_cast<time_t>(left), static_cast<long>((left - std::floor(left)) * 1e9)};
}

// One call of a Client method, such as `put` or `submit_get`. The session sends it as one or more Frames.
//
// The driver thread (see transport.hpp) owns the call from submission until `done()`, and does not change the
// outcome afterwards. Until then, other threads may use only `state`, `sleep` and the deadlines.
struct Call {
  enum class State : uint32_t {
    pending,
    done,      // The outcome is final, but a card may still access buffers that lie in a region.
    released,  // The outcome is final, and the caller may reuse all buffers.
  };

  bool done() const { return state != State::pending; }
  bool released() const { return state == State::released; }
  bool is_lookup() const { return opcode == Opcode::exists || opcode == Opcode::stats; }
  bool moves_values() const { return opcode == Opcode::put || opcode == Opcode::get; }
  bool matches_prefix() const { return opcode == Opcode::exists && flags == wire::kPrefixOnly; }

  // Returns the keys [start, stop) of `chain`. Index 0 is the first key of the prefix.
  std::string_view chain_range(size_t start, size_t stop) const {
    return std::string_view(chain).substr(start * wire::kKeyBytes, (stop - start) * wire::kKeyBytes);
  }

  // Resets the results to their values before any reply: nothing found and nothing stored.
  void fail_all_results() {
    if (matches_prefix() || opcode == Opcode::clear) {
      results.assign(1, 0);
    } else if (is_lookup()) {
      results.assign(count, 0);
    } else {
      results.assign(count, code(opcode == Opcode::get ? EntryStatus::miss : EntryStatus::not_stored));
    }
  }

  // Sleeps until the call is done or `until` passes. Returns false if a signal interrupted the sleep.
  bool sleep(Seconds until) {
    const timespec timeout = time_until(until);
    return syscall(SYS_futex, &state, FUTEX_WAIT_PRIVATE, State::pending, &timeout) == 0 || errno != EINTR;
  }

  // The arguments.
  Opcode opcode{};
  uint16_t flags = 0;  // Request flags from wire_format.hpp, sent in the status field of each frame.
  std::string chain;   // `prefix_count` keys of the prefix, then the call's own keys.
  std::string anchor;  // The key whose card the call must use, or empty.
  std::string tenant;  // The tenant to which the call applies, or empty.
  size_t prefix_count = 0;
  // Number of keys without the prefix. STATS has no keys, but uses 1 so that one frame is sent.
  size_t count = 0;
  std::vector<Value> values;  // PUT and GET: one per key.
  size_t total_bytes = 0;     // Total size of all values.
  Seconds deadline = 0;
  Seconds gateway_deadline = 0;  // Earlier than `deadline`, so that a partial result arrives in time.
  bool polled = false;           // True if `Client.poll` returns the call's completions.

  // Progress.
  uint64_t sequence = 0;              // The call's position in the order of submission.
  size_t cursor = 0;                  // The first key that has not been sent.
  size_t keys_counted = 0;            // Number of keys sent to the gateway or counted in a REPORT.
  std::vector<uint64_t> request_ids;  // Frames that await a reply.
  size_t direct_frames = 0;           // Frames through which the gateway may access the caller's memory.
  bool confirmed = false;             // A CLEAR was answered, possibly after its deadline.

  // The outcome, with one result per key. For EXISTS, a result is 1 if the key exists. For other opcodes, a
  // result is an EntryStatus, and GET adds the value's length in the upper 32 bits. A prefix match has a
  // single result, the number of matching keys. A CLEAR also has a single result, which is 1 on success.
  std::vector<uint64_t> results;
  std::string text;  // The reply to STATS.
  // EXISTS: the last card, in key order, that is not one of the gateway's own cards, or 0.
  uint32_t card = 0;
  size_t card_frame_start = 0;  // Index of the first key of the frame whose reply set `card`.
  uint32_t own_card = 0;        // EXISTS: the gateway's own card, or 0 without local placement.
  std::string own_keys;         // EXISTS: per key, 1 if an own card has the key. Empty without `own_card`.
  std::string memory_keys;      // EXISTS: per key, 1 if the memory tier has the key. Empty without a tier.
  std::optional<Error> error;
  std::atomic<State> state = State::pending;
};

using CallPtr = std::shared_ptr<Call>;

}  // namespace akv::client
