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
// The driver (see transport.hpp) owns it from submission until `done()`, and does not change its outcome
// afterwards. Until then, other threads may use only `state`, `sleep` and the deadlines.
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

  // Keys `start` to `stop`, counted from the beginning of the prefix.
  std::string_view chain_range(size_t start, size_t stop) const {
    return std::string_view(chain).substr(start * wire::kKeyBytes, (stop - start) * wire::kKeyBytes);
  }

  // Sets the results that a call has before any reply: nothing found and nothing stored.
  void fail_all_results() {
    if (matches_prefix() || opcode == Opcode::clear) {
      results.assign(1, 0);
    } else if (is_lookup()) {
      results.assign(count, 0);
    } else {
      results.assign(count, code(opcode == Opcode::get ? EntryStatus::miss : EntryStatus::not_stored));
    }
  }

  // Sleeps until the call is done or `until` passes. Returns false if a signal interrupted it.
  bool sleep(Seconds until) {
    const timespec timeout = time_until(until);
    return syscall(SYS_futex, &state, FUTEX_WAIT_PRIVATE, State::pending, &timeout) == 0 || errno != EINTR;
  }

  // The arguments.
  Opcode opcode{};
  uint16_t flags = 0;  // Of wire_format.hpp, for the status field of each frame.
  std::string chain;   // `prefix_count` keys of the prefix, then the call's own keys.
  std::string anchor;  // One key, or empty.
  size_t prefix_count = 0;
  size_t count = 0;           // The call's own keys. STATS has none but counts one, to get its frame.
  std::vector<Value> values;  // PUT and GET: one per key.
  size_t total_bytes = 0;     // Of all values.
  Seconds deadline = 0;
  Seconds gateway_deadline = 0;  // Earlier, so that a partial result arrives before `deadline`.
  bool polled = false;           // Its completions are returned by `Client.poll`.

  // Progress.
  uint64_t sequence = 0;              // Its place in the order of arrival.
  size_t cursor = 0;                  // The first key that has not been sent.
  size_t keys_counted = 0;            // Keys that the gateway knows of, from a frame or a REPORT.
  std::vector<uint64_t> request_ids;  // Frames that await a reply.
  size_t direct_frames = 0;           // Frames through which the gateway may access the caller's memory.
  bool confirmed = false;             // A CLEAR was answered, possibly after its deadline.

  // The outcome. Per key, a result is the status, for GET with the length in the upper half, or 1 for a key
  // that exists. A prefix match and a CLEAR have a single result.
  std::vector<uint64_t> results;
  std::string text;             // The reply to STATS.
  uint32_t card = 0;            // EXISTS: the card id in the last frame, in key order, that has one.
  size_t card_frame_start = 0;  // The first key of that frame.
  std::optional<Error> error;
  std::atomic<State> state = State::pending;
};

using CallPtr = std::shared_ptr<Call>;

}  // namespace akv::client
