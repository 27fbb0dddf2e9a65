#include "card/nvme_card.hpp"

#include <algorithm>
#include <bit>
#include <chrono>
#include <limits>
#include <utility>

#include "base/events.hpp"
#include "card/card_queue.hpp"
#include "card/controller.hpp"
#include "card/nvme_path.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {
namespace {

Identity identity_of(const CardSpec& spec, const NvmeCardConfig& config) {
  return {.host_nqn = config.host_nqn,
          .host_id = nvme::parse_uuid(config.host_uuid).value_or(nvme::Uuid{}),
          .subsystem_nqn = spec.nqn,
          .serial = spec.serial,
          .namespace_uuid = nvme::parse_uuid(spec.uuid)};
}

// Ranks a path by how well its status describes the card. A path in use ranks highest. A path on which the
// card was reached but failed explains an outage better than a path that did not reach the card.
int relevance(const PathSnapshot& path) noexcept {
  if (path.in_use) return 3;
  if (path.fault == CardFault::none) return 0;
  return path.fault == CardFault::unreachable || path.fault == CardFault::no_path ? 1 : 2;
}

void summarize_paths(CardSnapshot& card) {
  if (card.paths.empty()) return;
  const PathSnapshot& shown = *std::ranges::max_element(card.paths, {}, relevance);
  card.state = shown.state;
  card.fault = shown.fault;
  card.last_error = shown.last_error;
  card.path = shown.address;
  std::optional<nvme::LocalReads> local_reads;
  for (const PathSnapshot& path : card.paths) {
    card.attempts += path.attempts;
    if (path.in_use && &path != &shown) card.path += " " + path.address;
    if (path.in_use) local_reads = std::max(local_reads, path.local_reads);
  }
  card.local_reads = local_reads.value_or(nvme::LocalReads::pending);
}

}  // namespace

NvmeCard::NvmeCard(const CardSpec& spec, std::shared_ptr<const NvmeCardConfig> shared_config,
                   std::vector<Reactor*> all_workers, std::size_t owning_worker,
                   std::function<void()> on_stopped)
    : serial(spec.serial),
      nqn(spec.nqn),
      uuid(spec.uuid),
      config(std::move(shared_config)),
      workers(std::move(all_workers)),
      owner(owning_worker),
      identity(identity_of(spec, *config)),
      health(spec.serial, *config),
      on_stopped_(std::move(on_stopped)) {
  for (std::size_t worker = 0; worker < workers.size(); ++worker)
    queues.push_back(std::make_unique<CardQueue>(*this, worker));
}

NvmeCard::~NvmeCard() = default;

void NvmeCard::post(std::size_t worker, std::function<void()> task) {
  workers[worker]->post_unbounded([self = shared_from_this(), run = std::move(task)] { run(); });
}

// Adds new paths before removing old paths, so that a card whose address changes is never reported without a
// path.
void NvmeCard::set_paths(const std::vector<CardPath>& listed) {
  for (const CardPath& address : listed) {
    if (std::ranges::count(paths_, address, &NvmePath::address) == 0) add_path(address);
  }
  for (const auto& path : std::vector(paths_)) {
    if (std::ranges::count(listed, path->address) != 0) continue;
    closing_paths_.push_back(path);
    {
      const std::lock_guard lock(paths_mutex_);
      std::erase(paths_, path);
    }
    if (path->is_live() && first_live_path() == nullptr)
      recent_fault.record(CardFault::path_removed, workers[owner]->now());
    path->controller->stop(stopping_ ? "the card was removed" : "the path was removed from the plan");
  }
}

void NvmeCard::add_path(const CardPath& address) {
  const auto path = std::make_shared<NvmePath>(*this, address);
  for (std::size_t worker = 0; worker < workers.size(); ++worker)
    post(worker, [this, worker, path] { queues[worker]->add_path(path); });
  {
    const std::lock_guard lock(paths_mutex_);
    paths_.push_back(path);
  }
  path->controller->start();
}

void NvmeCard::retry_now() {
  health.skip_backoff(workers[owner]->now());
  for (const auto& path : paths_)
    path->controller->retry_now();
  schedule_probes();
}

void NvmeCard::send_notices() {
  for (const auto& path : paths_)
    path->controller->send_notices();
}

void NvmeCard::stop() {
  stopping_ = true;
  if (paths_.empty() && closing_paths_.empty()) return on_stopped_();
  set_paths({});
}

void NvmeCard::on_path_stopped(NvmePath& path) {
  for (std::size_t worker = 0; worker < workers.size(); ++worker)
    path.post(worker, [this, worker, &path] { queues[worker]->remove_path(path); });
  std::erase(closing_paths_, path.shared_from_this());
  if (stopping_ && paths_.empty() && closing_paths_.empty()) on_stopped_();
}

void NvmeCard::fail_paths(CardFault fault, const std::string& reason) {
  for (const auto& path : paths_)
    path->controller->fail_if_live(fault, reason);
}

const NvmePath* NvmeCard::first_live_path() const noexcept {
  const auto found = std::ranges::find_if(paths_, &NvmePath::is_live);
  return found == paths_.end() ? nullptr : found->get();
}

void NvmeCard::on_path_changed() {
  std::uint64_t connected = 0;
  for (const auto& path : paths_)
    connected |= path->controller->serving_workers();
  if (connected == 0) {
    // All paths are down, so the cause is the card or this host. Do not put individual paths on probation.
    for (const auto& path : paths_)
      path->controller->clear_probation();
  } else if (serving.load() == 0) {
    health.on_connected();
    is_full.store(false);
    eviction_age_ms.store(0);
    logged_fault_ = recent_fault.at(workers[owner]->now());
    if (std::exchange(was_live_, true)) reconnects_.add();
  }
  serving.store(connected);
  schedule_probes();
}

void NvmeCard::schedule_probes() {
  if (!health.probe_due()) return;
  for (std::size_t worker = 0; worker < workers.size(); ++worker)
    post(worker, [this, worker] { queues[worker]->schedule_probe(); });
}

void NvmeCard::request_path_check() {
  if (path_check_requested_.exchange(true)) return;
  post(owner, [this] {
    path_check_requested_ = false;
    for (const auto& path : paths_)
      path->controller->check_link();
  });
}

// Sets a deadline for the card's other paths to answer their Keep Alives, now that path `by` has answered.
// Equally congested links answer at different times, so the deadline grows with `latency`.
void NvmeCard::on_keep_alive_answered(const NvmePath& by, std::chrono::nanoseconds latency) {
  const auto patience = std::max<std::chrono::nanoseconds>(config->path_timeout, 4 * latency);
  for (const auto& path : paths_) {
    if (path.get() != &by) path->controller->expect_answer_within(patience);
  }
}

void NvmeCard::log_fault_change() {
  const CardFault fault = recent_fault.at(workers[owner]->now());
  if (std::exchange(logged_fault_, fault) == fault) return;
  log_event(fault == CardFault::none ? Level::info : Level::warning, "card_fault",
            {{"serial", serial}, {"fault", to_string(fault)}});
}

std::vector<PathSnapshot> NvmeCard::path_snapshots() const {
  const std::lock_guard lock(paths_mutex_);
  const TimePoint now = monotonic_now();
  constexpr int kNotLive = std::numeric_limits<int>::max();
  std::vector<PathSnapshot> all;
  std::vector<int> ranks;
  for (const auto& path : paths_) {
    all.push_back(path->snapshot());
    ranks.push_back(all.back().state == CardState::live ? path->rank(now) : kNotLive);
  }
  for (std::size_t i = 0; i < all.size(); ++i)
    all[i].in_use = ranks[i] != kNotLive && ranks[i] == std::ranges::min(ranks);
  return all;
}

CardSnapshot NvmeCard::snapshot() const {
  CardSnapshot snapshot;
  snapshot.serial = serial;
  snapshot.paths = path_snapshots();
  summarize_paths(snapshot);
  if (snapshot.local_reads == nvme::LocalReads::on && lacks_locks)
    snapshot.local_reads = nvme::LocalReads::no_locks;
  if (detached_reads != 0) snapshot.local_reads = nvme::LocalReads::stuck;
  snapshot.queues = static_cast<std::uint32_t>(std::popcount(serving.load(std::memory_order_relaxed)));
  snapshot.max_value_bytes = max_value_bytes.load(std::memory_order_relaxed);
  snapshot.capacity_bytes = capacity_bytes.load(std::memory_order_relaxed);
  snapshot.used_bytes = used_bytes.load(std::memory_order_relaxed);
  if (snapshot.state == CardState::live) {
    snapshot.fault = recent_fault.at(monotonic_now());
    snapshot.full = is_full ? 1 : 0;
    snapshot.eviction_age_ms = eviction_age_ms.load();
    snapshot.since_eviction_ms = since_eviction_ms.load();
    snapshot.max_age_ms = max_age_ms.load();
    snapshot.oldest_age_ms = oldest_age_ms.load();
    snapshot.rated_dwpd_milli = rated_dwpd_milli.load();
    snapshot.drive_bytes = drive_bytes.load();
    snapshot.drive_stored = drive_stored.load();
    snapshot.drive_written = drive_written.load();
    // Divide the stored bytes by 1000, because multiplying the written bytes by 1000 would overflow within a
    // drive's lifetime.
    snapshot.amplification_milli = snapshot.drive_written / (snapshot.drive_stored / 1000 + 1);
  }
  health.add_to(snapshot);
  snapshot.reconnects = reconnects_.get();
  for (const auto& queue : queues)
    accumulate(snapshot, queue->counters);
  return snapshot;
}

}  // namespace akv::card
