// One NVMe KV command for an entry or one of its fragments, and the steps of each operation.
#pragma once

#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "base/crc32c.hpp"
#include "card/io.hpp"
#include "gateway/io/batch.hpp"
#include "kv/envelope.hpp"

namespace akv::gateway {

struct RunningChecksum {
  // Extends `crc` to cover the first `end` bytes of `value`. `end` may exceed the value's size.
  void advance(std::size_t end) noexcept {
    end = std::min(end, value.size());
    if (end <= processed) return;
    crc.update(value.subspan(processed, end - processed));
    processed = end;
  }

  std::span<const std::byte> value;
  std::size_t processed{0};
  Crc32c crc{};
};

class Command : public card::IoRequest {
 public:
  Command() = default;
  Command(const Command&) = delete;
  Command& operator=(const Command&) = delete;

  [[nodiscard]] BatchEntry& entry() const noexcept { return target.entry(); }
  [[nodiscard]] const Keyspace& keyspace() const noexcept { return *target.batch->keyspace; }

  // Returns the whole value as it is stored: the bounce buffer if any, and otherwise the entry's buffer.
  [[nodiscard]] std::span<std::byte> value() const noexcept {
    return entry().bounce ? entry().bounce.bytes : entry().buffer;
  }
  // Returns the command's size in bytes for flow control. A PUT's check for a duplicate transfers only an
  // envelope, but checksums the whole value, so a quarter of the value's size is added. Otherwise hundreds of
  // these checks could complete at once and stall the worker.
  [[nodiscard]] std::uint64_t weight() const noexcept {
    const bool compares = target.batch->op == Op::put && op == card::IoOp::retrieve;
    return bytes() + (compares ? entry().buffer.size() / 4 : 0);
  }

  // Sets the opcode and the card key of `fragment`, without data.
  void set_op(card::IoOp opcode) {
    op = opcode;
    data = {};
    store_options = 0;
    caller_verifies = false;
    counts_as_read = target.batch->counts_as_read;
    fenced = entry().region != nullptr && entry().region->lease().fenced();
    shared.reset();
    key = card_key(fragment);
  }
  [[nodiscard]] kv::CardKey card_key(std::uint16_t index) const {
    if (index == 0) return keyspace().keys.value_key(entry().key);
    const kv::Envelope& first = entry().fragments->first;
    return keyspace().keys.fragment_key(entry().key, index, first.fragment_count, first.total_length,
                                        first.value_crc);
  }
  // Sets the command's data to a zeroed envelope followed by `payload`. The envelope has its own I/O vector
  // in the gateway's memory, so that a client cannot change the envelope during verification.
  void set_payload(std::span<std::byte> payload) noexcept {
    envelope = {};
    bounce = entry().bounce;
    vectors_ = {iovec{envelope.data(), envelope.size()}, iovec{payload.data(), payload.size()}};
    headroom = entry().headroom && payload.data() == entry().buffer.data() ? kv::kEnvelopeBytes : 0;
    data = std::span(vectors_).first(payload.empty() ? 1 : 2);
  }
  [[nodiscard]] std::span<const std::byte> payload() const noexcept {
    return {static_cast<const std::byte*>(vectors_[1].iov_base), vectors_[1].iov_len};
  }
  // The part of value() that belongs to `fragment`.
  [[nodiscard]] std::span<std::byte> fragment_payload() const noexcept {
    const kv::Split& split = entry().fragments->split;
    return value().subspan(split.offset(fragment), split.length(fragment));
  }
  // Queues the entry's remaining fragments for submission, or fragment 0 if no other fragment remains.
  void queue_fragments() const { target.batch->fragmented.push_back(target.index); }

  EntryRef target;
  std::uint16_t fragment{0};
  bool is_detached{false};
  kv::EnvelopeBytes envelope{};
  BounceBuffer bounce;                      // kept until the card releases the command
  std::optional<RunningChecksum> checksum;  // GET: covers the bytes that have arrived so far

 protected:
  ~Command() = default;

 private:
  std::array<iovec, 2> vectors_{};
};

// prepare_*() fills in a command whose target and fragment are set, and complete_*() handles its result. Both
// return the entry's outcome, or Outcome::pending to continue. `max_value_bytes` is the card's limit.

[[nodiscard]] Outcome prepare_put(Command& command, std::uint32_t max_value_bytes);
// Computes a Store's checksum and writes its envelope, unless the envelope is already written. Call it just
// before the data is sent. The envelope stays zeroed if the cipher fails or the client's buffer is no longer
// valid.
void seal_put(Command& command);
// Implements IoRequest::shared_crc() for a Store that seal_put() has handled.
[[nodiscard]] std::optional<std::uint32_t> payload_crc(const Command& command) noexcept;
[[nodiscard]] Outcome complete_put(Command& command, Outcome result, const card::IoResult& details);

[[nodiscard]] Outcome prepare_get(Command& command, std::uint32_t max_value_bytes);
// Checksums newly arrived data while it is in the CPU cache. `received` is the total number of bytes so far,
// including the envelope.
void checksum_received(Command& command, std::uint32_t received);
[[nodiscard]] Outcome complete_get(Command& command, Outcome result, const card::IoResult& details);
// Decodes the envelope that a Retrieve returned and checks it against the command. `value_size` is the size
// that the card reported, including the envelope.
[[nodiscard]] kv::Mismatch verify_envelope(const Command& command, std::uint32_t value_size,
                                           kv::Envelope& envelope);

void prepare_delete(Command& command);
[[nodiscard]] Outcome complete_delete(Command& command, Outcome result, std::uint32_t value_size);

}  // namespace akv::gateway
