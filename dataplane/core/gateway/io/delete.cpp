// DELETE: reads a value's envelope to find its segments, then deletes them.
#include <memory>

#include "gateway/io/command.hpp"

namespace akv::gateway {

void prepare_delete(Command& command) {
  if (command.entry().segments != nullptr) return command.set_op(card::IoOp::remove);
  command.set_op(card::IoOp::retrieve);
  command.set_payload({});
}

Outcome complete_delete(Command& command, Outcome result, std::uint32_t value_size) {
  BatchEntry& entry = command.entry();
  if (command.op == card::IoOp::retrieve) {
    if (result == Outcome::not_found) return Outcome::ok;
    if (result != Outcome::ok && result != Outcome::card_error) return result;
    // Without a readable envelope the other segments are unreachable, and the card evicts them in time.
    kv::Envelope envelope;
    const bool readable =
        result == Outcome::ok && verify_envelope(command, value_size, envelope) == kv::Mismatch::none;
    entry.segments = std::make_unique<Segments>(readable ? envelope : kv::Envelope{.total_length = 1});
    command.queue_segments();
    return Outcome::pending;
  }
  if (result != Outcome::ok && result != Outcome::not_found) return result;
  if (command.segment == 0) return Outcome::ok;
  if (entry.segments->finish_one()) command.queue_segments();
  return Outcome::pending;
}

}  // namespace akv::gateway
