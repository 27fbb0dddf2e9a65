// DELETE: reads a value's envelope to find its fragments, then deletes them.
#include <memory>

#include "gateway/io/command.hpp"

namespace akv::gateway {

void prepare_delete(Command& command) {
  if (command.entry().fragments != nullptr) return command.set_op(card::IoOp::remove);
  command.set_op(card::IoOp::retrieve);
  command.set_payload({});
}

Outcome complete_delete(Command& command, Outcome result, std::uint32_t value_size) {
  BatchEntry& entry = command.entry();
  if (command.op == card::IoOp::retrieve) {
    // An absent value is deleted too. A software card may have evicted the value and still have its record,
    // which would return at the card's next start.
    const bool is_answered =
        result == Outcome::ok || result == Outcome::not_found || result == Outcome::card_error;
    if (!is_answered) return result;
    // Without a readable envelope, the keys of the other fragments are unknown. Only fragment 0 is then
    // deleted, and the card eventually evicts the others.
    kv::Envelope envelope;
    const bool readable =
        result == Outcome::ok && verify_envelope(command, value_size, envelope) == kv::Mismatch::none;
    entry.fragments = std::make_unique<Fragments>(readable ? envelope : kv::Envelope{.total_length = 1});
    command.queue_fragments();
    return Outcome::pending;
  }
  if (result != Outcome::ok && result != Outcome::not_found) return result;
  if (command.fragment == 0) return Outcome::ok;
  if (entry.fragments->finish_one()) command.queue_fragments();
  return Outcome::pending;
}

}  // namespace akv::gateway
