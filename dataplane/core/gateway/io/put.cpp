// PUT: wraps a value in an envelope and stores it, in fragments if it exceeds the card's limit. A value that
// the card already has is not written again.
#include <sys/uio.h>

#include <memory>
#include <optional>
#include <span>

#include "base/crc32c.hpp"
#include "base/guarded_memory.hpp"
#include "gateway/io/command.hpp"
#include "gateway/io/value_copy.hpp"
#include "nvme/kv.hpp"

namespace akv::gateway {
namespace {

// Returns false if the entry needs a bounce buffer and the heap is exhausted.
bool allocate_bounce(const Command& command) {
  BatchEntry& entry = command.entry();
  if (entry.copy ? entry.copy->source() == nullptr : !command.keyspace().encrypted()) return true;
  entry.bounce = entry.copy ? entry.copy->take_shared_buffer() : BounceBuffer();
  if (!entry.bounce) entry.bounce = BounceBuffer::on_heap(*command.keyspace().heap, entry.buffer.size());
  return static_cast<bool>(entry.bounce);
}

Outcome seal_failure(const Entry& entry) {
  return entry.lease_revoked() ? Outcome::cancelled : Outcome::memory_lost;
}

// Builds the envelope of fragment 0, and in an encrypted namespace also writes the ciphertext. Returns
// nullopt if the cipher fails or the client's buffer is no longer valid.
std::optional<kv::Envelope> first_envelope(const Command& command, std::uint16_t fragment_count) {
  const BatchEntry& entry = command.entry();
  if (entry.copy) {
    kv::Envelope original = entry.copy->envelope();
    original.fragment_count = fragment_count;
    original.link = entry.link;
    return original;
  }
  if (entry.lease_revoked()) return std::nullopt;
  const auto& cipher = command.keyspace().cipher;
  const auto key = cipher ? cipher->seal(entry.key, entry.buffer, command.value()) : entry.key;
  if (!key) return std::nullopt;
  const std::uint32_t crc = crc32c(command.value());
  // Check the client after computing the checksum, because the client may die during the computation. If the
  // buffer changes after this check, the stored value fails verification.
  if (!entry.confirm_source()) return std::nullopt;
  return kv::Envelope{.key = *key,
                      .namespace_id = command.keyspace().namespace_id,
                      .fragment_index = 0,
                      .fragment_count = fragment_count,
                      .total_length = static_cast<std::uint32_t>(entry.buffer.size()),
                      .value_crc = crc,
                      .link = entry.link};
}

// Makes `command` a Store of `payload`. A card on this host may copy the payload from shared memory, unless
// that memory holds the plaintext of encrypted values.
void prepare_store(Command& command, std::span<std::byte> payload) {
  command.set_op(card::IoOp::store);
  command.set_payload(payload);
  const BatchEntry& entry = command.entry();
  command.accepted = entry.copy ? entry.copy->accepted() : entry.accepted;
  if (entry.bounce.location) {
    command.fenced = true;  // No client can reuse this buffer.
    command.shared = entry.bounce.location;
    command.shared->offset += static_cast<std::uint64_t>(payload.data() - entry.bounce.bytes.data());
  } else if (entry.region != nullptr && !command.keyspace().encrypted()) {
    command.shared = entry.region->locate(payload);
  }
}

void prepare_fragment(Command& command) {
  const Fragments& fragments = *command.entry().fragments;
  prepare_store(command, command.fragment_payload());
  kv::Envelope envelope = fragments.first;
  envelope.fragment_index = command.fragment;
  // Each envelope links to a parent, forming a chain from the previous block through fragments 1, 2, ... to
  // fragment 0. A card that evicts from the end of the chain removes fragment 0 first. EXISTS checks only
  // fragment 0, so it does not report the partly evicted value.
  const int previous = (command.fragment == 0 ? fragments.split.count() : command.fragment) - 1;
  if (previous != 0) envelope.link.set_parent(command.card_key(static_cast<std::uint16_t>(previous)));
  command.envelope = kv::encode(envelope);
}

// Returns false if the client has truncated the file behind the buffer. Truncation removes the end of a file,
// so touching the last byte tests the whole buffer.
bool is_mapped(const Entry& entry) {
  if (entry.region == nullptr) return true;
  const iovec last_byte{&entry.buffer.back(), 1};
  touch_pages(std::span(&last_byte, 1));
  return !entry.memory_lost();
}

bool describes_value(const Command& command, const kv::Envelope& stored) {
  BatchEntry& entry = command.entry();
  if (entry.copy) return true;  // A copy must not replace a value that a client has stored since the read.
  const auto& cipher = command.keyspace().cipher;
  const bool same = stored.total_length == entry.buffer.size() && allocate_bounce(command) &&
                    (!cipher || cipher->is_seal_of(stored.key, entry.key, entry.buffer, command.value())) &&
                    stored.value_crc == crc32c(command.value());
  entry.bounce = {};
  return same;
}

Outcome continue_with(Command& command, PutStep step) {
  command.entry().put_step = step;
  command.entry().fragments.reset();
  command.entry().bounce = {};
  command.target.batch->retries.push_back(command.target.index);
  return Outcome::pending;
}

Outcome accept_duplicate(BatchEntry& entry) {
  entry.duplicate = true;
  return entry.memory_lost() ? Outcome::memory_lost : Outcome::ok;
}

// Compares the stored envelope with the new value. The PUT stores its value if the stored value differs, is
// unreadable or has been removed in the meantime.
Outcome complete_compare(Command& command, Outcome result, std::uint32_t value_size) {
  if (result == Outcome::timeout || result == Outcome::disconnected) return result;
  BatchEntry& entry = command.entry();
  kv::Envelope stored;
  const bool same = result == Outcome::ok &&
                    verify_envelope(command, value_size, stored) == kv::Mismatch::none &&
                    describes_value(command, stored);
  // Check the client before overwriting the stored value. A difference can also mean that the client has died
  // and its memory was reused.
  if (!same) return entry.confirm_source() ? continue_with(command, PutStep::store) : seal_failure(entry);
  if (stored.fragment_count == 1) return accept_duplicate(entry);
  entry.put_step = PutStep::check_fragments;
  entry.fragments = std::make_unique<Fragments>(stored);
  command.queue_fragments();
  return Outcome::pending;
}

Outcome complete_fragment_check(Command& command, Outcome result) {
  if (result == Outcome::timeout || result == Outcome::disconnected) return result;
  BatchEntry& entry = command.entry();
  if (result != Outcome::ok) entry.put_step = PutStep::incomplete;
  if (!entry.fragments->finish_one()) return Outcome::pending;
  return entry.put_step == PutStep::incomplete ? continue_with(command, PutStep::store)
                                               : accept_duplicate(entry);
}

}  // namespace

Outcome prepare_put(Command& command, std::uint32_t max_value_bytes) {
  BatchEntry& entry = command.entry();
  if (entry.copy && entry.copy->is_deleted()) return Outcome::cancelled;
  if (entry.put_step == PutStep::check_fragments || entry.put_step == PutStep::incomplete) {
    command.set_op(card::IoOp::exist);
    return Outcome::pending;
  }
  if (entry.fragments != nullptr) {
    prepare_fragment(command);
    return Outcome::pending;
  }
  const auto split = kv::split_for(static_cast<std::uint32_t>(entry.buffer.size()), max_value_bytes);
  if (!split) return Outcome::too_large;
  // For a fragmented value, first compare with the stored envelope. Fragment 0 is written last, so a
  // conditional Store would detect a duplicate only after all other fragments were written.
  if (split->count() > 1 && entry.put_step == PutStep::store_if_new) entry.put_step = PutStep::compare;
  if (entry.put_step == PutStep::compare) {
    command.set_op(card::IoOp::retrieve);
    command.set_payload({});
  } else if (!allocate_bounce(command)) {
    return Outcome::memory_lost;
  } else if (entry.copy && !entry.copy->read(command.value())) {
    return Outcome::invalid;
  } else if (split->count() == 1) {
    prepare_store(command, command.value());
    if (entry.put_step == PutStep::store_if_new) command.store_options = nvme::kStoreOnlyIfKeyIsNew;
    // Seal an encrypted value here, instead of when the command is sent. If the entry fails in between,
    // entry.bounce is reset, and value() then returns the client's buffer instead of the command's
    // payload.
    if (command.keyspace().encrypted()) {
      seal_put(command);
      if (command.envelope == kv::EnvelopeBytes{}) return seal_failure(entry);
    }
  } else {
    const auto first = first_envelope(command, split->count());
    if (!first) return seal_failure(entry);
    entry.fragments = std::make_unique<Fragments>(*first);
    command.fragment = entry.fragments->next++;
    if (entry.fragments->next < split->count()) command.queue_fragments();
    prepare_fragment(command);
  }
  // If the client has truncated its memory, the value cannot get a valid envelope and should not be sent.
  return is_mapped(entry) ? Outcome::pending : Outcome::memory_lost;
}

// The checksum is computed here and not in prepare_put(), so that it overlaps the wait for the card's Ready
// to Transfer (R2T) message.
void seal_put(Command& command) {
  if (command.op != card::IoOp::store || command.envelope != kv::EnvelopeBytes{}) return;
  if (const auto envelope = first_envelope(command, 1)) command.envelope = kv::encode(*envelope);
}

// The envelope of a fragment has only the checksum of the whole value, so a fragment is checksummed again.
// As in first_envelope(), the client is checked afterwards.
std::optional<std::uint32_t> payload_crc(const Command& command) noexcept {
  kv::Envelope envelope;
  if (kv::decode(command.envelope, envelope) != kv::Mismatch::none) return std::nullopt;
  if (envelope.fragment_count == 1) return envelope.value_crc;
  const std::uint32_t crc = crc32c(command.payload());
  return command.entry().confirm_source() ? std::optional(crc) : std::nullopt;
}

Outcome complete_put(Command& command, Outcome result, const card::IoResult& details) {
  if (command.op == card::IoOp::retrieve) return complete_compare(command, result, details.value_size);
  if (command.op == card::IoOp::exist) return complete_fragment_check(command, result);
  if (details.status == card::IoStatus::key_exists) return continue_with(command, PutStep::compare);
  if (result != Outcome::ok) return result;
  if (command.entry().memory_lost()) return Outcome::memory_lost;
  if (command.entry().lease_revoked()) return Outcome::cancelled;
  if (command.fragment == 0) return Outcome::ok;
  if (command.entry().fragments->finish_one()) command.queue_fragments();
  return Outcome::pending;
}

}  // namespace akv::gateway
