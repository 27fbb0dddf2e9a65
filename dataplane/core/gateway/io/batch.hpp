// A batch: the same kind of command for several keys of one card.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "arena/region.hpp"
#include "base/boot_clock.hpp"
#include "base/clock.hpp"
#include "gateway/io/bounce_pool.hpp"
#include "gateway/protocol/heap_buffer.hpp"
#include "kv/cipher.hpp"
#include "kv/envelope.hpp"
#include "kv/fragments.hpp"
#include "kv/keys.hpp"
#include "memory/value.hpp"

namespace akv::gateway {

class CardChannel;
struct Entry;
class MemoryFill;
class SplitBatch;
class ValueCopy;

enum class Op : std::uint8_t { put, get, exists, remove };

enum class Outcome : std::uint8_t {
  pending,
  ok,
  too_small,   // the value does not fit the GET's buffer
  bad_buffer,  // the buffer is outside the session's memory
  not_found,
  invalid,        // the value failed verification
  not_authentic,  // the value of a namespace with a secret failed authentication
  incomplete,     // one of the value's fragments is missing
  no_card,        // no card is usable
  too_large,      // above max_value, or more than the card accepts
  no_space,       // the card is full and does not evict
  timeout,        // the card did not answer in time
  disconnected,   // the card left service
  card_error,     // any other NVMe error
  deadline,       // the deadline passed before the command was sent
  cancelled,      // by CANCEL, or because the session closed or its client exited
  quarantined,    // a command of an earlier, finished request may still access the buffer
  memory_lost,    // the client's memory shrank, changed or stalled, or the heap is exhausted
  rate_limited,   // the namespace exceeded its write rate
  backlog_full,   // the value entered the memory tier, but the backlog had no room for it
  behind_gap,     // the value, or one before it, left the memory tier before it was written
};

class NamespaceCounters;

// Identifies a namespace or a tenant together with its secret and the number of key-space partitions
// (num_dbs).
using KeyspaceId = kv::CardKey;

// Maps the keys of one namespace, or of one tenant, to card keys.
struct Keyspace {
  kv::KeyDeriver keys;
  KeyspaceId id;
  std::uint32_t namespace_id;
  KeyspaceId group{};  // identifies the namespace, whose share of the gateway its tenants divide
  bool is_tenant{false};
  std::uint8_t generation_tag{0};
  std::optional<kv::ValueCipher> cipher{};  // set if the namespace has a secret
  std::shared_ptr<arena::Budget> heap{};    // the budget for ciphertext buffers and copies
  std::shared_ptr<NamespaceCounters> counters{};
  // Charges a copy from another server to the namespace's write rate limit; see Namespace::admit_copy().
  std::function<bool(std::uint32_t bytes)> admit_copy{};
  // Adds a value that the gateway has copied to another card to the namespace's counters.
  std::function<void(std::uint64_t bytes)> count_copy{};
  // Adds values that the backlog has written or lost to the namespace's counters.
  std::function<void(std::span<const Entry> entries)> count_puts{};
  // Returns false once a clear or a new secret has made the values under these keys unreachable.
  std::function<bool()> is_current{};

  [[nodiscard]] bool encrypted() const noexcept { return cipher && cipher->encrypts(); }
};

// One key with its buffer and its result.
struct Entry {
  kv::EngineKey key{};
  std::span<std::byte> buffer;     // PUT: the value; GET: the destination
  arena::Region* region{nullptr};  // contains `buffer`; null for the gateway's own memory
  std::uint32_t value_length{0};   // GET: set with ok and too_small
  Outcome outcome{Outcome::pending};
  kv::Mismatch mismatch{kv::Mismatch::none};  // set with invalid
  bool headroom{false};                       // the envelope may be placed just before `buffer`
  bool duplicate{false};                      // PUT: the card already had the value
  bool late{false};                           // finished while a card may still access `buffer`
  std::uint8_t source_slot{0};  // GET: the slot of the card that returned the value, or kMemorySlot

  [[nodiscard]] bool resolved() const noexcept { return outcome != Outcome::pending; }
  [[nodiscard]] bool memory_lost() const noexcept { return region != nullptr && region->broken(); }
  [[nodiscard]] bool lease_revoked() const noexcept { return region != nullptr && region->lease().revoked(); }
  // Returns true if the bytes read from the buffer so far are valid: the client is still connected, and has
  // not truncated its memory.
  [[nodiscard]] bool confirm_source() const {
    return region == nullptr || (!memory_lost() && region->lease().confirm());
  }
};

// Returns the one-byte value that all markers share, which must not be modified. A marker is a key whose
// presence on a card is its only information.
inline std::span<std::byte> marker_value() noexcept {
  static std::array<std::byte, 1> value{};
  return value;
}

// Progress through a value that is stored in fragments. Lookups check only fragment 0, so that fragment is
// written last. Its envelope determines the other fragments' keys, so it is also deleted last, which allows a
// failed DELETE to be repeated.
struct Fragments {
  explicit Fragments(const kv::Envelope& envelope) noexcept
      : first(envelope), split(envelope.total_length, envelope.fragment_count) {}

  // Counts one finished fragment other than fragment 0. Returns true once all such fragments have finished.
  [[nodiscard]] bool finish_one() noexcept { return ++finished == split.count() - 1; }

  kv::Envelope first;  // envelope of fragment 0
  kv::Split split;
  std::uint16_t next{1};  // next fragment to submit
  std::uint16_t finished{0};
  bool damaged{false};  // GET: a fragment that the card did not checksum has failed verification
};

// Steps of a PUT's check for a duplicate on the card.
enum class PutStep : std::uint8_t {
  store_if_new,     // Store, unless the key exists
  compare,          // Retrieve the stored envelope
  check_fragments,  // Exist for the stored value's other fragments
  incomplete,       // a fragment is missing; wait for the remaining Exist commands
  store,            // Store unconditionally
};

// Steps of a GET. The `first` read allows a software card to skip its own checksum, and the step becomes
// `unchecked` if the checksum was skipped. If the value then fails verification in the gateway, the value is
// read again with the card's checksum enabled (`recheck`).
enum class GetStep : std::uint8_t { first, unchecked, recheck };

struct BatchEntry : Entry {
  std::uint32_t tag{0};         // chosen by the submitter
  std::uint16_t unreleased{0};  // commands that may still access `buffer`
  PutStep put_step{PutStep::store_if_new};
  GetStep get_step{GetStep::first};
  kv::Link link;  // PUT: set by the submitter; GET: from the envelope
  // When the value's age began. GET: from the card, under a maximum age. PUT: set by the submitter of a copy.
  std::optional<BootTime> accepted;
  std::unique_ptr<Fragments> fragments;
  // PUT: sent in place of `buffer`, with the ciphertext or with a value from the memory tier. Held only while
  // the entry is in flight.
  BounceBuffer bounce;
  // GET: receives the value for a local card. PUT: has the value, which is stored as it was read.
  std::shared_ptr<ValueCopy> copy;
  std::shared_ptr<MemoryFill> fill;                // receives the value for the memory tier
  std::shared_ptr<const memory::Value> in_memory;  // the source of a GET from the memory tier
};

// A batch is created on one worker, its home worker, and executed on a worker that has a queue to the card.
// The home worker must not read the entries until on_finished runs.
struct Batch : std::enable_shared_from_this<Batch> {
  BatchEntry& add(const kv::EngineKey& key, std::uint32_t tag) {
    BatchEntry& entry = entries.emplace_back();
    entry.key = key;
    entry.tag = tag;
    return entry;
  }
  // These two methods run a callback and clear it, so that captured objects are destroyed on the home worker.
  void report_finished() {
    if (!late) on_released = nullptr;
    std::exchange(on_finished, nullptr)(*this);
  }
  void report_released() { std::exchange(on_released, nullptr)(); }

  [[nodiscard]] std::uint64_t bytes() const noexcept {
    std::uint64_t total = 0;
    for (const BatchEntry& entry : entries)
      total += entry.buffer.size();
    return total;
  }
  [[nodiscard]] bool is_sub_batch() const noexcept { return sharing_workers > 1; }

  Op op{Op::get};
  std::shared_ptr<const Keyspace> keyspace;
  std::uint64_t session_id{0};  // for fair scheduling; 0 for background work
  bool markers{false};          // a PUT of one-byte values, which is scheduled like a lookup
  bool yields_to_reads{false};  // a PUT of the backlog, for which no client waits
  bool long_lookup{false};      // part of a lookup that needs many rounds; see TransferPause
  bool counts_as_read{false};   // an EXISTS that only refreshes the values on a software card
  std::vector<BatchEntry> entries;
  bool late{false};  // finished while a card may still access an entry's buffer
  std::size_t home_worker{0};
  std::uint32_t sharing_workers{1};  // in a sub-batch, the number of workers that share the whole batch

  // Used only on the home worker. The callbacks keep the entries' buffers alive.
  std::size_t executing_worker{0};
  std::weak_ptr<SplitBatch> split;                // set if the batch runs as sub-batches
  std::function<void(const Batch&)> on_finished;  // every entry has its outcome
  std::function<void()> on_released;              // follows on_finished if `late`, once the buffers are free

  // Used only on the executing worker.
  CardChannel* channel{nullptr};          // null once the batch has finished
  std::uint32_t next{0};                  // first entry not yet started
  std::vector<std::uint32_t> fragmented;  // entries with more fragments to submit
  std::list<std::uint32_t> retries;       // entries to start again from fragment 0, in order
  std::uint32_t unresolved{0};            // entries without an outcome
  std::uint32_t unanswered{0};            // commands with buffers that have not completed
  std::uint32_t unreleased{0};            // commands that may still access buffers
  std::uint64_t arrival{0};               // sequence number, assigned when the batch is first scheduled
  TimePoint queued_at{};
  bool scheduled{false};
  bool cancelled{false};
  bool done{false};
};

struct EntryRef {
  std::shared_ptr<Batch> batch;
  std::uint32_t index{0};

  [[nodiscard]] BatchEntry& entry() const noexcept { return batch->entries[index]; }
};

// Records outcomes and queues the finished batches, which the channel reports after the current event.
struct Completions {
  void resolve(const EntryRef& target, Outcome outcome) {
    Batch& batch = *target.batch;
    target.entry().outcome = outcome;
    target.entry().bounce = {};
    --batch.unresolved;
    check_done(batch);
  }

  // Queues the batch for reporting if it has finished. A failed entry may have fragments in flight. Unless
  // the batch was cancelled, it finishes only after those commands complete, so that the client can reuse the
  // entry's buffer as soon as the reply arrives.
  void check_done(Batch& batch) {
    const bool waiting_for_card = batch.unanswered != 0 && !batch.cancelled;
    if (batch.done || batch.unresolved != 0 || waiting_for_card) return;
    batch.done = true;
    batches.push_back(batch.shared_from_this());
  }

  std::vector<std::shared_ptr<Batch>> batches;
};

}  // namespace akv::gateway
