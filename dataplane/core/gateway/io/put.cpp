// PUT: wraps a value in an envelope and stores it, in segments if it exceeds the card's limit.
#include <sys/uio.h>

#include <memory>
#include <span>

#include "base/crc32c.hpp"
#include "base/guarded_memory.hpp"
#include "gateway/io/command.hpp"

namespace akv::gateway {
namespace {

kv::Envelope first_envelope(const Command& command, const kv::Split& split) {
  return {.key = command.entry().key,
          .namespace_id = command.keyspace().namespace_id,
          .segment_index = 0,
          .segment_count = split.count(),
          .payload_length = split.length(0),
          .total_length = split.total(),
          .value_crc = crc32c(command.entry().buffer)};
}

void prepare_segment(Command& command) {
  const Segments& segments = *command.entry().segments;
  command.set_op(card::IoOp::store);
  command.set_payload(command.segment_payload());
  kv::Envelope envelope = segments.first;
  envelope.segment_index = command.segment;
  envelope.payload_length = segments.split.length(command.segment);
  command.envelope = kv::encode(envelope);
}

// Truncation removes the end of a file, so touching the last byte tests the whole buffer.
bool is_mapped(const Entry& entry) {
  const iovec last_byte{&entry.buffer.back(), 1};
  touch_pages(std::span(&last_byte, 1));
  return !entry.memory_lost();
}

}  // namespace

Outcome prepare_put(Command& command, std::uint32_t max_value_bytes) {
  BatchEntry& entry = command.entry();
  if (entry.segments != nullptr) {
    prepare_segment(command);
    return Outcome::pending;
  }
  const auto split = kv::split_for(static_cast<std::uint32_t>(entry.buffer.size()), max_value_bytes);
  if (!split) return Outcome::too_large;
  if (split->count() == 1) {
    command.set_op(card::IoOp::store);
    command.set_payload(entry.buffer);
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
  if (command.envelope != kv::EnvelopeBytes{}) return;
  const kv::Envelope envelope =
      first_envelope(command, kv::Split(static_cast<std::uint32_t>(entry.buffer.size()), 1));
  if (!entry.memory_lost()) command.envelope = kv::encode(envelope);
}

Outcome complete_put(Command& command, Outcome result) {
  if (result != Outcome::ok) return result;
  if (command.entry().memory_lost()) return Outcome::memory_lost;
  if (command.segment == 0) return Outcome::ok;
  if (command.entry().segments->finish_one()) command.queue_segments();
  return Outcome::pending;
}

}  // namespace akv::gateway
