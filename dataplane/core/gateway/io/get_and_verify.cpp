// GET: retrieves a value and verifies its namespace, key, lengths and checksums before reporting a hit.
#include <algorithm>
#include <memory>

#include "gateway/io/command.hpp"

namespace akv::gateway {
namespace {

Outcome reject(Command& command, kv::Mismatch mismatch) {
  command.entry().mismatch = mismatch;
  return Outcome::invalid;
}

// Decrypts in the gateway's own memory, so that the client sees only authentic bytes.
Outcome decrypt_payload(Command& command, const kv::Envelope& first) {
  BatchEntry& entry = command.entry();
  if (!command.keyspace().cipher->decrypt_in_place(entry.key, command.value().first(first.total_length)))
    return Outcome::not_authentic;
  std::ranges::copy(command.value().first(entry.value_length), entry.buffer.begin());
  return entry.memory_lost() ? Outcome::memory_lost : Outcome::ok;
}

// Runs once the whole value has arrived.
Outcome verify_payload(Command& command, const kv::Envelope& first) {
  if (command.keyspace().cipher) return decrypt_payload(command, first);
  BatchEntry& entry = command.entry();
  RunningChecksum checksum =
      command.checksum.value_or(RunningChecksum{entry.buffer.first(first.total_length)});
  checksum.advance(first.total_length);
  if (checksum.crc.value() == first.value_crc) return Outcome::ok;
  return entry.memory_lost() ? Outcome::memory_lost : reject(command, kv::Mismatch::payload_crc);
}

bool fits_command(const Command& command, const kv::Envelope& envelope) {
  return envelope.payload_length() <= command.bytes() - kv::kEnvelopeBytes;
}

}  // namespace

kv::Mismatch verify_envelope(const Command& command, std::uint32_t value_size, kv::Envelope& envelope) {
  if (value_size < kv::kEnvelopeBytes) return kv::Mismatch::short_value;
  if (const auto mismatch = kv::decode(command.envelope, envelope); mismatch != kv::Mismatch::none)
    return mismatch;
  const kv::Expected expected{
      .key = command.entry().key, .namespace_id = command.keyspace().namespace_id, .value_size = value_size};
  if (command.segment == 0) return kv::verify_first(envelope, expected);
  return kv::verify_segment(envelope, expected, command.entry().segments->first, command.segment);
}

Outcome prepare_get(Command& command, std::uint32_t max_value_bytes) {
  if (max_value_bytes <= kv::kEnvelopeBytes) return Outcome::too_large;
  command.set_op(card::IoOp::retrieve);
  if (command.keyspace().cipher && command.segment == 0 && !command.allocate_ciphertext())
    return Outcome::memory_lost;
  const auto buffer = command.value();
  command.set_payload(command.segment != 0
                          ? command.segment_payload()
                          : buffer.first(std::min(buffer.size(), max_value_bytes - kv::kEnvelopeBytes)));
  return Outcome::pending;
}

// Segments arrive in any order, so segmented values are checksummed at the end, like encrypted ones.
void checksum_received(Command& command, std::uint32_t received) {
  if (command.segment != 0 || received < kv::kEnvelopeBytes || command.keyspace().cipher) return;
  if (!command.checksum) {
    kv::Envelope envelope;
    if (kv::decode(command.envelope, envelope) != kv::Mismatch::none) return;
    if (envelope.segment_count != 1 || !fits_command(command, envelope)) return;
    const auto value_size = static_cast<std::uint32_t>(kv::kEnvelopeBytes + envelope.payload_length());
    if (verify_envelope(command, value_size, envelope) != kv::Mismatch::none) return;
    command.checksum = RunningChecksum{command.value().first(envelope.payload_length())};
  }
  command.checksum->advance(received - kv::kEnvelopeBytes);
}

Outcome complete_get(Command& command, Outcome result, std::uint32_t value_size) {
  if (result == Outcome::not_found && command.segment != 0) return Outcome::incomplete;
  if (result != Outcome::ok) return result;
  kv::Envelope envelope;
  const kv::Mismatch mismatch = verify_envelope(command, value_size, envelope);
  if (mismatch != kv::Mismatch::none) return reject(command, mismatch);

  BatchEntry& entry = command.entry();
  if (command.segment <= 1)
    entry.link = envelope.link;  // segment 1, if there is one, names the previous block
  if (command.segment != 0) {
    return entry.segments->finish_one() ? verify_payload(command, entry.segments->first) : Outcome::pending;
  }
  if (envelope.total_length < command.keyspace().overhead()) return Outcome::not_authentic;
  entry.value_length = envelope.total_length - command.keyspace().overhead();
  if (entry.value_length > entry.buffer.size()) return Outcome::too_small;
  // The writer's connection allowed larger transfers than this one does.
  if (!fits_command(command, envelope)) return Outcome::too_large;
  if (envelope.segment_count == 1) return verify_payload(command, envelope);
  entry.segments = std::make_unique<Segments>(envelope);
  command.queue_segments();
  return Outcome::pending;
}

}  // namespace akv::gateway
