#include "gateway/session/request_metrics.hpp"

#include <algorithm>
#include <utility>

namespace akv::gateway {
namespace {

constexpr auto kFirstEngineCounter = static_cast<std::size_t>(wire::EngineCounter::restored_tokens);

}  // namespace

void RequestLatency::observe(Op op, std::chrono::nanoseconds duration) noexcept {
  const auto add = [duration](Histogram& histogram) {
    histogram.counts[latency_bucket(duration)].fetch_add(1, std::memory_order_relaxed);
    histogram.sum_ns.fetch_add(static_cast<std::uint64_t>(duration.count()), std::memory_order_relaxed);
  };
  if (op == Op::get) add(get_);
  if (op == Op::put) add(put_);
  if (op == Op::exists) add(exists_);
}

std::vector<LatencySnapshot> RequestLatency::snapshot() const {
  const auto read = [](const char* operation, const Histogram& histogram) {
    return LatencySnapshot{
        .operation = operation,
        .counts = std::vector<std::uint64_t>(histogram.counts.begin(), histogram.counts.end()),
        .sum_seconds = static_cast<double>(histogram.sum_ns.load()) / 1e9};
  };
  return {read("get", get_), read("put", put_), read("exists", exists_)};
}

// Sums the request's entries locally and updates each atomic total once, because all workers share the
// totals.
void NamespaceCounters::Totals::add(Op op, std::span<const Entry> added) noexcept {
  std::uint64_t ok_entries = 0;
  std::uint64_t ok_bytes = 0;
  for (const Entry& entry : added) {
    if (entry.outcome != Outcome::ok) continue;
    ++ok_entries;
    ok_bytes += op == Op::get ? entry.value_length : entry.buffer.size();
  }
  entries.fetch_add(added.size(), std::memory_order_relaxed);
  succeeded.fetch_add(ok_entries, std::memory_order_relaxed);
  bytes.fetch_add(ok_bytes, std::memory_order_relaxed);
}

void NamespaceCounters::count(const Request& request, std::chrono::nanoseconds duration) noexcept {
  if (request.op == Op::get) get_.add(request.op, request.entries);
  if (request.op == Op::get && std::ranges::count(request.entries, Outcome::ok, &Entry::outcome) > 0) {
    const auto microseconds = std::chrono::ceil<std::chrono::microseconds>(duration);
    reads_.fetch_add(1, std::memory_order_relaxed);
    read_us_.fetch_add(static_cast<std::uint64_t>(microseconds.count()), std::memory_order_relaxed);
  }
  if (request.op == Op::put) put_.add(request.op, request.entries);
  if (request.op != Op::exists) return;
  exists_.add(request.op, request.entries);
  if (request.prompt_lookup) {
    const auto hits =
        static_cast<std::uint64_t>(std::ranges::count(request.entries, Outcome::ok, &Entry::outcome));
    prompt_hits_.fetch_add(hits, std::memory_order_relaxed);
    count_misses(request.miss_reason, request.entries.size() - hits);
  }
  lookup_latency_[latency_bucket(duration)].fetch_add(1, std::memory_order_relaxed);
}

void NamespaceCounters::count_misses(wire::MissReason reason, std::uint64_t blocks) noexcept {
  misses_[static_cast<std::size_t>(reason)].fetch_add(blocks, std::memory_order_relaxed);
}

bool NamespaceCounters::is_engine_counter(std::uint32_t selector) noexcept {
  return selector >= kFirstEngineCounter && selector - kFirstEngineCounter < wire::kEngineCounterNames.size();
}

void NamespaceCounters::count_for_engine(wire::EngineCounter counter, std::uint64_t amount) noexcept {
  const std::size_t index = static_cast<std::size_t>(counter) - kFirstEngineCounter;
  engine_counters_[index].fetch_add(amount, std::memory_order_relaxed);
}

void NamespaceCounters::count_copy(std::uint64_t bytes) noexcept {
  bytes_copied_.fetch_add(bytes, std::memory_order_relaxed);
}

void NamespaceCounters::Totals::add(const Totals& other) noexcept {
  entries += other.entries;
  succeeded += other.succeeded;
  bytes += other.bytes;
}

void NamespaceCounters::add(const NamespaceCounters& other) noexcept {
  const auto add_each = [](auto& sums, const auto& added) {
    for (std::size_t i = 0; i < sums.size(); ++i)
      sums[i] += added[i];
  };
  get_.add(other.get_);
  put_.add(other.put_);
  exists_.add(other.exists_);
  prompt_hits_ += other.prompt_hits_;
  bytes_copied_ += other.bytes_copied_;
  reads_ += other.reads_;
  read_us_ += other.read_us_;
  add_each(misses_, other.misses_);
  add_each(engine_counters_, other.engine_counters_);
  add_each(lookup_latency_, other.lookup_latency_);
}

NamespaceSnapshot NamespaceCounters::snapshot() const {
  CounterValues values{{"gets", get_.entries.load()},
                       {"hits", get_.succeeded.load()},
                       {"bytes_read", get_.bytes.load()},
                       {"puts", put_.entries.load()},
                       {"stored", put_.succeeded.load()},
                       {"bytes_written", put_.bytes.load()},
                       {"bytes_copied", bytes_copied_.load()},
                       {"exists_keys", exists_.entries.load()},
                       {"exists_present", exists_.succeeded.load()},
                       {"prompt_hits", prompt_hits_.load()},
                       {"reads", reads_.load()},
                       {"read_us", read_us_.load()}};
  for (std::size_t i = 0; i < engine_counters_.size(); ++i)
    values[wire::kEngineCounterNames[i]] = engine_counters_[i].load();
  std::uint64_t prompt_blocks = values["prompt_hits"];
  for (std::size_t i = 0; i < misses_.size(); ++i) {
    const std::uint64_t blocks = misses_[i].load();
    values[std::string("miss_") + wire::kMissReasonNames[i]] = blocks;
    // Add only the misses of lookups. A block that was found but not loaded is already counted in
    // prompt_hits.
    if (static_cast<wire::MissReason>(i) < wire::MissReason::load_declined) prompt_blocks += blocks;
  }
  values["prompt_blocks"] = prompt_blocks;
  return {.counters = std::move(values),
          .lookup_latency = std::vector<std::uint64_t>(lookup_latency_.begin(), lookup_latency_.end())};
}

std::shared_ptr<NamespaceCounters> NamespaceMetrics::counters(const std::string& name, bool has_secret) {
  const std::lock_guard lock(mutex_);
  const bool own_entry = has_secret || entries_.size() < kLimit || entries_.contains(name);
  auto& entry = entries_[own_entry ? name : kOverflowName];
  if (entry == nullptr) entry = std::make_shared<NamespaceCounters>();
  return entry;
}

std::map<std::string, NamespaceSnapshot> NamespaceMetrics::snapshot() const {
  const std::lock_guard lock(mutex_);
  std::map<std::string, NamespaceSnapshot> values;
  for (const auto& [name, entry] : entries_)
    values.emplace(name, entry->snapshot());
  return values;
}

void DeliveredBytes::count(const Request& get, const UsableCards& cards) {
  std::array<std::uint64_t, kSlots> by_slot{};
  for (const Entry& entry : get.entries) {
    const bool is_from_card = entry.outcome == Outcome::ok && entry.source_slot != kMemorySlot;
    if (is_from_card) by_slot[entry.source_slot] += entry.value_length;
  }
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (by_slot[slot] == 0) continue;
    const std::string& serial = cards.serial(slot);
    const std::lock_guard lock(mutex_);
    const bool own_entry = bytes_.size() < kLimit || bytes_.contains(serial);
    (own_entry ? bytes_[serial] : bytes_[NamespaceMetrics::kOverflowName]) += by_slot[slot];
  }
}

CounterValues DeliveredBytes::snapshot() const {
  const std::lock_guard lock(mutex_);
  return bytes_;
}

}  // namespace akv::gateway
