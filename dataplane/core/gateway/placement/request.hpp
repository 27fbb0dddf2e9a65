// A client's PUT, GET, EXISTS, DELETE or ANCHOR, from decoding to the release of its buffers.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <memory>
#include <optional>
#include <vector>

#include "arena/region.hpp"
#include "base/clock.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/heap_buffer.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

class Fanout;
struct Request;

class RequestSink {
 public:
  // Called when every entry has its outcome.
  virtual void request_finished(Request& request) = 0;
  // Called when no card can access the buffers any more. Always follows request_finished().
  virtual void request_released(Request& request) = 0;

 protected:
  ~RequestSink() = default;
};

// Used only on the session's worker.
struct Request {
  wire::Header header;
  Op op{Op::get};
  bool prompt_lookup{false};         // an EXISTS that counts towards the hit ratio
  bool uses_memory{false};           // the request reads and fills the memory tier
  bool has_immutable_values{false};  // the client has promised that a key's value never changes
  std::uint64_t session_id{0};
  std::shared_ptr<const Keyspace> keyspace;
  TimePoint received;
  std::chrono::nanoseconds timeout{};
  std::vector<kv::EngineKey> prefix;      // PUT and ANCHOR: the keys before the first entry
  std::optional<kv::EngineKey> anchor;    // the entries belong on the card that has this key
  std::optional<kv::EngineKey> previous;  // EXISTS: the last key of the same lookup's previous request
  std::vector<Entry> entries;             // an entry with an unusable buffer is resolved from the start
  arena::Reservation key_budget;          // counts `prefix` and `entries` against Limits::max_keys
  std::uint32_t card_id{0};               // EXISTS: the card of the anchor or of the last key found, or 0
  std::uint32_t own_card_id{0};           // EXISTS: the card of `own_keys`, or 0 without local placement
  std::vector<std::size_t> own_keys;  // EXISTS: the indexes of the entries found in memory or on an own card
  std::optional<std::vector<std::size_t>>
      memory_keys;  // if the reply lists them, the entries that EXISTS found in memory, or Backlog accepted
  // EXISTS: the reason for the first miss. An engine recomputes the prompt from that key on.
  wire::MissReason miss_reason{wire::MissReason::lookup_absent};
  // PUT: the entries from this index on are written even if they are stored, for a new age. See Renewals.
  std::size_t first_renewed{std::numeric_limits<std::size_t>::max()};

  // Owners of the entries' buffers.
  std::shared_ptr<HeapBuffer> inline_values;
  std::vector<std::shared_ptr<arena::Region>> regions;
  std::vector<std::shared_ptr<ValueCopy>> copies;  // one per entry, if the values come from the backlog

  RequestSink* sink{nullptr};  // null once the session has closed
  Fanout* fanout{nullptr};     // owns the request; call its abort() to cancel the request

  // True for ANCHOR, which assigns a prompt to a card by storing a one-byte marker under each key.
  [[nodiscard]] bool stores_markers() const noexcept { return header.is(wire::Opcode::anchor); }
  [[nodiscard]] bool is_memory_only() const noexcept {
    return op == Op::put && (header.status & wire::kMemoryOnly) != 0;
  }
  [[nodiscard]] bool renews(std::size_t index) const noexcept { return index >= first_renewed; }
  // True if the request counts in the metrics. The other requests only prepare a PUT, and would distort the
  // counts of blocks and hits. The backlog counts its values when it writes them.
  [[nodiscard]] bool counted() const noexcept {
    return !stores_markers() && !is_memory_only() && !(anchor && op == Op::exists);
  }
  [[nodiscard]] std::size_t inline_bytes() const noexcept {
    return inline_values != nullptr ? inline_values->bytes().size() : 0;
  }
  // Returns a region whose file was truncated, or null.
  [[nodiscard]] const arena::Region* broken_region() const noexcept;

  // The chain is `prefix` followed by the keys of `entries`.
  [[nodiscard]] std::vector<kv::EngineKey> chain() const;
  [[nodiscard]] std::size_t chain_length() const noexcept { return prefix.size() + entries.size(); }
  [[nodiscard]] const kv::EngineKey& chain_key(std::size_t position) const noexcept {
    return position < prefix.size() ? prefix[position] : entries[position - prefix.size()].key;
  }
  // Returns the link of a PUT's key, given its position in the chain.
  [[nodiscard]] kv::Link link_at(std::size_t position) const;

  // Adds an entry with its buffer to a batch, tagged with its index.
  BatchEntry& add_entry_to(Batch& batch, std::uint32_t index) const;
  // Copies the result of a batch entry that add_entry_to() created back into `entries`.
  void take_result(const BatchEntry& result) { entries[result.tag] = static_cast<const Entry&>(result); }
};

// Counts a finished request. Each entry counts once, however many cards were tried.
void count_outcomes(const Request& request, Counters& counters) noexcept;

}  // namespace akv::gateway
