// PUT: wraps a value in an envelope and stores it, in segments if it exceeds the card's limit. A value that
// the card already has is not written again.
#include <sys/uio.h>

#include <memory>
#include <span>

#include "base/crc32c.hpp"
#include "base/guarded_memory.hpp"
#include "gateway/io/command.hpp"
#include "nvme/kv.hpp"

namespace akv::gateway {
namespace {

kv::Envelope first_envelope(const Command& command, const kv::Split& split) {
  return {.key = command.entry().key,
          .namespace_id = command.keyspace().namespace_id,
          .segment_index = 0,
          .segment_count = split.count(),
          .total_length = split.total(),
          .value_crc = crc32c(command.value()),
          .link = command.entry().link};
}

void prepare_segment(Command& command) {
  const Segments& segments = *command.entry().segments;
  command.set_op(card::IoOp::store);
  command.set_payload(command.segment_payload());
  kv::Envelope envelope = segments.first;
  envelope.segment_index = command.segment;
  // The chain runs from the previous block through segments 1, 2, ... to segment 0. Evicting from its end
  // then removes segment 0 first, so EXISTS never reports a partly evicted value.
  const int previous = (command.segment == 0 ? segments.split.count() : command.segment) - 1;
  if (previous != 0) envelope.link.set_parent(command.card_key(static_cast<std::uint16_t>(previous)));
  command.envelope = kv::encode(envelope);
}

// Truncation removes the end of a file, so touching the last byte tests the whole buffer.
bool is_mapped(const Entry& entry) {
  const iovec last_byte{&entry.buffer.back(), 1};
  touch_pages(std::span(&last_byte, 1));
  return !entry.memory_lost();
}

bool encrypt(const Command& command) {
  const BatchEntry& entry = command.entry();
  return command.allocate_ciphertext() &&
         command.keyspace().cipher->encrypt(entry.key, entry.buffer, command.value());
}

Outcome continue_with(Command& command, PutStep step) {
  command.entry().put_step = step;
  command.entry().segments.reset();
  command.entry().ciphertext.reset();
  command.target.batch->retries.push_back(command.target.index);
  return Outcome::pending;
}

Outcome accept_duplicate(BatchEntry& entry) {
  entry.duplicate = true;
  return entry.memory_lost() ? Outcome::memory_lost : Outcome::ok;
}

// A stored value that is different, unreadable or gone by now is replaced. Ciphertexts always differ, so only
// their lengths are compared.
Outcome complete_compare(Command& command, Outcome result, std::uint32_t value_size) {
  if (result == Outcome::timeout || result == Outcome::disconnected) return result;
  BatchEntry& entry = command.entry();
  kv::Envelope stored;
  const bool same = result == Outcome::ok &&
                    verify_envelope(command, value_size, stored) == kv::Mismatch::none &&
                    stored.total_length == command.value_bytes() &&
                    (command.keyspace().cipher || stored.value_crc == crc32c(entry.buffer));
  if (!same) return continue_with(command, PutStep::store);
  if (stored.segment_count == 1) return accept_duplicate(entry);
  entry.put_step = PutStep::check_segments;
  entry.segments = std::make_unique<Segments>(stored);
  command.queue_segments();
  return Outcome::pending;
}

Outcome complete_segment_check(Command& command, Outcome result) {
  if (result == Outcome::timeout || result == Outcome::disconnected) return result;
  BatchEntry& entry = command.entry();
  if (result != Outcome::ok) entry.put_step = PutStep::incomplete;
  if (!entry.segments->finish_one()) return Outcome::pending;
  return entry.put_step == PutStep::incomplete ? continue_with(command, PutStep::store)
                                               : accept_duplicate(entry);
}

}  // namespace

Outcome prepare_put(Command& command, std::uint32_t max_value_bytes) {
  BatchEntry& entry = command.entry();
  if (entry.put_step == PutStep::check_segments || entry.put_step == PutStep::incomplete) {
    command.set_op(card::IoOp::exist);
    return Outcome::pending;
  }
  if (entry.segments != nullptr) {
    prepare_segment(command);
    return Outcome::pending;
  }
  const auto split = kv::split_for(static_cast<std::uint32_t>(command.value_bytes()), max_value_bytes);
  if (!split) return Outcome::too_large;
  // Segment 0 is stored last, so a condition on it would come too late.
  if (split->count() > 1 && entry.put_step == PutStep::store_if_new) entry.put_step = PutStep::compare;
  if (entry.put_step == PutStep::compare) {
    command.set_op(card::IoOp::retrieve);
    command.set_payload({});
  } else if (command.keyspace().cipher && !encrypt(command)) {
    return Outcome::memory_lost;
  } else if (split->count() == 1) {
    command.set_op(card::IoOp::store);
    if (entry.put_step == PutStep::store_if_new) command.store_options = nvme::kStoreOnlyIfKeyIsNew;
    command.set_payload(command.value());
    // An entry that fails drops its ciphertext, possibly before the command is sent.
    if (command.keyspace().cipher) seal_put(command);
  } else {
    entry.segments = std::make_unique<Segments>(first_envelope(command, *split));
    command.segment = entry.segments->next++;
    if (entry.segments->next < split->count()) command.queue_segments();
    prepare_segment(command);
  }
  // Checked after the checksum: lost memory reads as zeros, which must never get a valid envelope.
  return is_mapped(entry) ? Outcome::pending : Outcome::memory_lost;
}

// Deferring the checksum to this point overlaps it with the round trip for the card's R2T.
void seal_put(Command& command) {
  const BatchEntry& entry = command.entry();
  if (command.op != card::IoOp::store || command.envelope != kv::EnvelopeBytes{}) return;
  const kv::Envelope envelope =
      first_envelope(command, kv::Split(static_cast<std::uint32_t>(command.value_bytes()), 1));
  if (!entry.memory_lost()) command.envelope = kv::encode(envelope);
}

Outcome complete_put(Command& command, Outcome result, const card::IoResult& details) {
  if (command.op == card::IoOp::retrieve) return complete_compare(command, result, details.value_size);
  if (command.op == card::IoOp::exist) return complete_segment_check(command, result);
  if (details.status == card::IoStatus::key_exists) return continue_with(command, PutStep::compare);
  if (result != Outcome::ok) return result;
  if (command.entry().memory_lost()) return Outcome::memory_lost;
  if (command.segment == 0) return Outcome::ok;
  if (command.entry().segments->finish_one()) command.queue_segments();
  return Outcome::pending;
}

}  // namespace akv::gateway
