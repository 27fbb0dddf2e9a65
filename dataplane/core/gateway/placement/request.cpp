#include "gateway/placement/request.hpp"

#include "gateway/placement/policy.hpp"

namespace akv::gateway {
namespace {

Counter mismatch_counter(kv::Mismatch mismatch) noexcept {
  switch (mismatch) {
    case kv::Mismatch::short_value:
      return Counter::miss_envelope_short;
    case kv::Mismatch::magic:
      return Counter::miss_envelope_magic;
    case kv::Mismatch::version:
      return Counter::miss_envelope_version;
    case kv::Mismatch::envelope_crc:
      return Counter::miss_envelope_crc;
    case kv::Mismatch::wrong_namespace:
      return Counter::miss_envelope_namespace;
    case kv::Mismatch::wrong_key:
      return Counter::miss_envelope_key;
    case kv::Mismatch::wrong_fragment:
      return Counter::miss_envelope_segment;
    case kv::Mismatch::wrong_length:
      return Counter::miss_envelope_length;
    default:
      return Counter::miss_payload_crc;
  }
}

struct FailureCounters {
  Counter get{Counter::miss_card_error};
  Counter put{Counter::lost_card_error};
};

FailureCounters failure_counters(const Entry& entry) noexcept {
  switch (entry.outcome) {
    case Outcome::not_found:
      return {.get = Counter::miss_not_found};
    case Outcome::invalid:
      return {.get = mismatch_counter(entry.mismatch)};
    case Outcome::not_authentic:
      return {.get = Counter::miss_authentication};
    case Outcome::incomplete:
      return {.get = Counter::miss_incomplete};
    case Outcome::too_large:
      return {.get = Counter::miss_too_large};
    case Outcome::no_space:
      return {.put = Counter::lost_no_space};
    case Outcome::rate_limited:
      return {.put = Counter::lost_rate_limited};
    case Outcome::backlog_full:
      return {.put = Counter::lost_backlog_full};
    case Outcome::behind_gap:
      return {.put = Counter::lost_behind_gap};
    case Outcome::no_card:
      return {Counter::miss_no_card, Counter::lost_no_card};
    case Outcome::timeout:
      return {Counter::miss_timeout, Counter::lost_timeout};
    case Outcome::disconnected:
      return {Counter::miss_disconnected, Counter::lost_disconnected};
    case Outcome::deadline:
      return {Counter::miss_deadline, Counter::lost_deadline};
    case Outcome::cancelled:
      return {Counter::miss_cancelled, Counter::lost_cancelled};
    case Outcome::quarantined:
      return {Counter::miss_quarantined, Counter::lost_quarantined};
    case Outcome::memory_lost:
      return {Counter::miss_memory_lost, Counter::lost_memory_lost};
    default:
      return {};
  }
}

void count_get(const Entry& entry, bool delivered, Counters& counters) noexcept {
  counters.add(Counter::gets);
  if (entry.outcome == Outcome::bad_buffer) return counters.add(Counter::bad_buffers);
  if (entry.outcome == Outcome::too_small) return counters.add(Counter::gets_too_small);
  if (entry.outcome == Outcome::ok && delivered) {
    counters.add(Counter::hits);
    counters.add(Counter::bytes_read, entry.value_length);
    if (entry.source_slot != kMemorySlot) return;
    counters.add(Counter::memory_hits);
    counters.add(Counter::memory_bytes_read, entry.value_length);
  } else {
    counters.add(Counter::misses);
    counters.add(entry.outcome == Outcome::ok ? Counter::miss_cancelled : failure_counters(entry).get);
  }
}

void count_put(const Entry& entry, Counters& counters) noexcept {
  counters.add(Counter::puts);
  if (entry.outcome == Outcome::bad_buffer) return counters.add(Counter::bad_buffers);
  if (entry.outcome == Outcome::too_large) return counters.add(Counter::puts_too_large);
  if (entry.outcome == Outcome::ok) {
    counters.add(Counter::stored);
    if (entry.duplicate) counters.add(Counter::puts_duplicate);
    counters.add(Counter::bytes_written, entry.buffer.size());
  } else {
    counters.add(Counter::lost_puts);
    counters.add(failure_counters(entry).put);
  }
}

void count_exists(const Entry& entry, Counters& counters) noexcept {
  counters.add(Counter::exists_keys);
  if (entry.outcome == Outcome::ok) {
    counters.add(Counter::exists_present);
  } else if (entry.outcome != Outcome::not_found) {
    counters.add(Counter::exists_unanswered);
  }
}

}  // namespace

const arena::Region* Request::broken_region() const noexcept {
  for (const auto& region : regions) {
    if (region->broken()) return region.get();
  }
  return nullptr;
}

std::vector<kv::EngineKey> Request::chain() const {
  std::vector<kv::EngineKey> keys;
  keys.reserve(chain_length());
  keys.insert(keys.end(), prefix.begin(), prefix.end());
  for (const Entry& entry : entries)
    keys.push_back(entry.key);
  return keys;
}

kv::Link Request::link_at(std::size_t position) const {
  kv::Link link{.flags = keyspace->generation_tag};
  if ((header.status & wire::kTrailing) != 0) {
    link.flags |= kv::kTrailingFlag;
  } else if (position != 0) {
    link.set_parent(keyspace->keys.value_key(chain_key(position - 1)));
  }
  return link;
}

BatchEntry& Request::add_entry_to(Batch& batch, std::uint32_t index) const {
  const Entry& entry = entries[index];
  BatchEntry& added = batch.add(entry.key, index);
  added.buffer = entry.buffer;
  added.region = entry.region;
  added.headroom = entry.headroom;
  if (!copies.empty()) added.copy = copies[index];
  if (renews(index)) added.put_step = PutStep::store;
  return added;
}

void count_outcomes(const Request& request, Counters& counters) noexcept {
  const bool delivered = request.sink != nullptr && request.broken_region() == nullptr;
  if (request.inline_values != nullptr) counters.add(Counter::inline_entries, request.entries.size());
  for (const Entry& entry : request.entries) {
    switch (request.op) {
      case Op::get:
        count_get(entry, delivered, counters);
        break;
      case Op::put:
        count_put(entry, counters);
        break;
      case Op::exists:
        count_exists(entry, counters);
        break;
      case Op::remove:
        counters.add(Counter::deletes);
        if (entry.outcome != Outcome::ok) counters.add(Counter::deletes_failed);
        break;
    }
  }
}

}  // namespace akv::gateway
