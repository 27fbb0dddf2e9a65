// GET: retrieves a value and verifies its namespace, key, lengths and checksums before reporting a hit.
#include <algorithm>
#include <memory>

#include "gateway/io/command.hpp"
#include "gateway/io/memory_fill.hpp"
#include "gateway/io/value_copy.hpp"
#include "nvme/local_io.hpp"
#include "nvme/status.hpp"

namespace akv::gateway {
namespace {

static_assert(kv::kEnvelopeBytes == nvme::kValuePrefixBytes);

Outcome reject(Command& command, kv::Mismatch mismatch) {
  command.entry().mismatch = mismatch;
  return Outcome::invalid;
}

// Erases rejected data from a buffer. A damaged drive can return anything, including another tenant's value.
void zero_front(std::span<std::byte> buffer, std::size_t bytes) {
  std::ranges::fill(buffer.first(std::min(bytes, buffer.size())), std::byte{0});
}

Outcome reject_forgery(const Command& command, std::size_t received) {
  zero_front(command.entry().buffer, received);
  return Outcome::not_authentic;
}

// Authenticates the value and, if it is encrypted, decrypts it in place. Using the client's buffer is safe,
// because a card cannot write to it after the commands have completed. The CRC is used only to classify a
// failure as damage or forgery.
Outcome open_payload(Command& command, const kv::ValueCipher& cipher, const kv::Envelope& first) {
  const BatchEntry& entry = command.entry();
  const std::span<std::byte> value = entry.buffer.first(first.total_length);
  const bool authentic = cipher.open(first.key, entry.key, value);
  if (entry.memory_lost()) return Outcome::memory_lost;
  if (authentic) return Outcome::ok;
  const bool damaged = !cipher.encrypts() && crc32c(value) != first.value_crc;
  return damaged ? reject(command, kv::Mismatch::payload_crc) : reject_forgery(command, value.size());
}

// Copies the value out of the client's buffer, for the memory tier and for a local card.
void capture_copies(const Command& command, const kv::Envelope& first) {
  const BatchEntry& entry = command.entry();
  const std::span<const std::byte> value = entry.buffer.first(first.total_length);
  if (entry.fill) entry.fill->capture(first, value, entry.accepted);
  if (!entry.copy) return;
  if (entry.fill && entry.fill->is_captured()) {
    entry.copy->leave_in_memory(command.keyspace(), first.total_length);
  } else {
    entry.copy->capture(command.keyspace(), first, value, entry.accepted);
  }
}

// Checks the value's CRC, or authenticates the value if the namespace has a secret. Requires the whole value.
Outcome verify_payload(Command& command, const kv::Envelope& first) {
  BatchEntry& entry = command.entry();
  capture_copies(command, first);
  if (const auto& cipher = command.keyspace().cipher) return open_payload(command, *cipher, first);
  RunningChecksum checksum =
      command.checksum.value_or(RunningChecksum{entry.buffer.first(first.total_length)});
  checksum.advance(first.total_length);
  if (checksum.crc.value() == first.value_crc) return Outcome::ok;
  return entry.memory_lost() ? Outcome::memory_lost : reject(command, kv::Mismatch::payload_crc);
}

bool fits_command(const Command& command, const kv::Envelope& envelope) {
  return envelope.payload_length() <= command.bytes() - kv::kEnvelopeBytes;
}

Outcome verify_result(Command& command, Outcome result, const card::IoResult& details) {
  if (nvme::is_damaged_value(details.nvme_status)) return reject(command, kv::Mismatch::payload_crc);
  if (result == Outcome::not_found && command.fragment != 0) return Outcome::incomplete;
  if (result != Outcome::ok) return result;
  const std::uint32_t value_size = details.value_size;
  kv::Envelope envelope;
  const kv::Mismatch mismatch = verify_envelope(command, value_size, envelope);
  if (mismatch == kv::Mismatch::wrong_key && command.keyspace().cipher && command.fragment == 0)
    return reject_forgery(command, std::min<std::uint64_t>(value_size, command.bytes()) - kv::kEnvelopeBytes);
  if (mismatch != kv::Mismatch::none) return reject(command, mismatch);

  BatchEntry& entry = command.entry();
  // A value is as old as its oldest fragment.
  if (command.fragment == 0 || details.accepted < entry.accepted) entry.accepted = details.accepted;
  if (command.fragment <= 1)
    entry.link = envelope.link;  // in a fragmented value, fragment 1 links to the previous block
  if (command.fragment != 0) {
    const bool is_whole = entry.fragments->finish_one() && !entry.fragments->damaged;
    return is_whole ? verify_payload(command, entry.fragments->first) : Outcome::pending;
  }
  entry.value_length = envelope.total_length;
  if (entry.value_length > entry.buffer.size()) return Outcome::too_small;
  // The read is truncated if the value was written over a connection that allows larger transfers.
  if (!fits_command(command, envelope)) return Outcome::too_large;
  if (envelope.fragment_count == 1) return verify_payload(command, envelope);
  entry.fragments = std::make_unique<Fragments>(envelope);
  command.queue_fragments();
  return Outcome::pending;
}

Outcome start_recheck(const Command& command, std::size_t received) {
  BatchEntry& entry = command.entry();
  zero_front(entry.buffer, received);
  entry.get_step = GetStep::recheck;
  entry.fragments.reset();
  command.target.batch->retries.push_back(command.target.index);
  return Outcome::pending;
}

}  // namespace

kv::Mismatch verify_envelope(const Command& command, std::uint32_t value_size, kv::Envelope& envelope) {
  if (value_size < kv::kEnvelopeBytes) return kv::Mismatch::short_value;
  if (const auto mismatch = kv::decode(command.envelope, envelope); mismatch != kv::Mismatch::none)
    return mismatch;
  const auto& cipher = command.keyspace().cipher;
  if (cipher && !cipher->belongs_to(envelope.key, command.entry().key, envelope.total_length))
    return kv::Mismatch::wrong_key;
  const kv::Expected expected{.key = cipher ? envelope.key : command.entry().key,
                              .namespace_id = command.keyspace().namespace_id,
                              .value_size = value_size};
  if (command.fragment == 0) return kv::verify_first(envelope, expected);
  return kv::verify_fragment(envelope, expected, command.entry().fragments->first, command.fragment);
}

Outcome prepare_get(Command& command, std::uint32_t max_value_bytes) {
  if (max_value_bytes <= kv::kEnvelopeBytes) return Outcome::too_large;
  command.set_op(card::IoOp::retrieve);
  const auto buffer = command.value();
  command.set_payload(command.fragment != 0
                          ? command.fragment_payload()
                          : buffer.first(std::min(buffer.size(), max_value_bytes - kv::kEnvelopeBytes)));
  BatchEntry& entry = command.entry();
  if (command.fragment == 0) entry.mismatch = kv::Mismatch::none;
  command.caller_verifies = entry.get_step != GetStep::recheck;
  return Outcome::pending;
}

// Skips fragmented values, whose fragments arrive in any order, and the values of a namespace with a secret.
// verify_payload() checks both kinds once they are complete.
void checksum_received(Command& command, std::uint32_t received) {
  if (command.fragment != 0 || received < kv::kEnvelopeBytes || command.keyspace().cipher) return;
  if (!command.checksum) {
    kv::Envelope envelope;
    if (kv::decode(command.envelope, envelope) != kv::Mismatch::none) return;
    if (envelope.fragment_count != 1 || !fits_command(command, envelope)) return;
    const auto value_size = static_cast<std::uint32_t>(kv::kEnvelopeBytes + envelope.payload_length());
    if (verify_envelope(command, value_size, envelope) != kv::Mismatch::none) return;
    command.checksum = RunningChecksum{command.value().first(envelope.payload_length())};
  }
  command.checksum->advance(received - kv::kEnvelopeBytes);
}

Outcome complete_get(Command& command, Outcome result, const card::IoResult& details) {
  BatchEntry& entry = command.entry();
  if (details.unchecked) entry.get_step = GetStep::unchecked;
  const std::uint16_t finished = command.fragment != 0 ? entry.fragments->finished : std::uint16_t{0};
  const Outcome outcome = verify_result(command, result, details);
  if (entry.get_step != GetStep::unchecked || result != Outcome::ok) return outcome;
  const bool failed = outcome == Outcome::invalid || outcome == Outcome::not_authentic;
  if (command.fragment == 0) {
    const std::size_t payload =
        std::max<std::size_t>(details.value_size, kv::kEnvelopeBytes) - kv::kEnvelopeBytes;
    return failed ? start_recheck(command, payload) : outcome;
  }
  // The commands of the other fragments write to the same buffer, so a damaged value is read again only after
  // all of those commands have finished.
  Fragments& fragments = *entry.fragments;
  if (failed) {
    zero_front(command.fragment_payload(), command.fragment_payload().size());
    fragments.damaged = true;
    fragments.finished = finished + 1;
  }
  if (!fragments.damaged) return outcome;
  const bool is_last = fragments.finished == fragments.split.count() - 1;
  return is_last ? start_recheck(command, fragments.first.total_length) : Outcome::pending;
}

}  // namespace akv::gateway
