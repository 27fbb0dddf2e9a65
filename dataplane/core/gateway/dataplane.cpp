#include "gateway/dataplane.hpp"

#include <malloc.h>
#include <pthread.h>
#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <functional>
#include <stdexcept>
#include <system_error>

#include "base/disposal.hpp"
#include "base/events.hpp"
#include "base/wait_group.hpp"
#include "card/spdk/driver.hpp"
#include "gateway/card_eraser.hpp"
#include "gateway/memory_keeper.hpp"
#include "kv/keys.hpp"
#include "kv/tenant_names.hpp"

namespace akv::gateway {
namespace {

constexpr auto kWorkerTimeout = std::chrono::milliseconds(5000);
// This timeout is shorter than the RPC deadline, so that akv-control receives the error before its call times
// out.
constexpr auto kPlanTimeout = std::chrono::milliseconds(1500);
constexpr auto kWaitStep = std::chrono::milliseconds(5);

// Validates the configuration. Also initializes libsodium, which Dataplane's members need during
// construction.
DataplaneConfig validated(DataplaneConfig config) {
  kv::init_crypto();
  if (config.workers == 0) throw std::invalid_argument("thread_pool_size must be at least 1");
  if (!config.cores.empty() && config.cores.size() != config.workers) {
    throw std::invalid_argument("there must be one core for each worker");
  }
  if (std::ranges::count(backends(), config.backend) == 0) {
    throw std::invalid_argument("storage_backend " + config.backend + " is not in this build");
  }
  return config;
}

// Makes malloc reuse the memory of ciphertext and inline values. By default malloc returns this memory to the
// kernel after each burst of PUTs, and the resulting page faults take longer than the encryption.
void tune_malloc(const DataplaneConfig& config) {
  // Free bytes that malloc may keep per thread. malloc_trim() cannot release them, so a heap limit reduces
  // this amount.
  std::uint64_t retained = 32U << 20U;
  if (config.process_memory.heap_bytes != 0)
    retained = std::min(retained, config.limits.inline_bytes / 8 / config.workers);
  ::mallopt(M_MMAP_THRESHOLD, static_cast<int>(retained));
  ::mallopt(M_TRIM_THRESHOLD, static_cast<int>(retained));
}

void pin(std::thread& thread, int core) {
  cpu_set_t set;
  CPU_ZERO(&set);
  CPU_SET(static_cast<std::size_t>(core), &set);
  const int error = ::pthread_setaffinity_np(thread.native_handle(), sizeof set, &set);
  if (error != 0) {
    throw std::system_error(error, std::generic_category(),
                            "cannot pin a worker to core " + std::to_string(core));
  }
}

std::vector<card::CardSpec> specs_of(const Plan& plan) {
  std::vector<card::CardSpec> specs;
  for (const SlotAssignment& entry : plan.slots) {
    // A card without paths keeps its slot but cannot be connected.
    if (!entry.card.paths.empty()) specs.emplace_back(entry.card).healthy = entry.routable;
  }
  return specs;
}

}  // namespace

std::vector<std::string> backends() {
#ifdef AKV_WITH_SPDK
  return {"kv-nvme", "kv-spdk"};
#else
  return {"kv-nvme"};
#endif
}

Dataplane::Dataplane(DataplaneConfig config)
    : config_(validated(std::move(config))),
      shared_(config_.limits, config_.secrets, config_.shared_memory_size, config_.workers),
      tcp_socket_(config_.port ? listen_tcp(config_.bind_address, *config_.port) : UniqueFd()),
      unix_socket_(
          listen_unix(config_.client_socket, config_.client_socket_mode, config_.client_socket_group)) {
  std::vector<Worker*> peers;
  for (std::size_t i = 0; i < config_.workers; ++i) {
    workers_.push_back(std::make_unique<Worker>(i, shared_));
    peers.push_back(workers_.back().get());
  }
  cards_ = make_cards();
  for (Worker* const worker : peers)
    worker->connect(*cards_, peers, config_.busy_poll ? PollMode::poll : PollMode::adaptive);
}

Dataplane::~Dataplane() {
  if (!threads_.empty()) stop(std::chrono::milliseconds(0));
}

std::vector<Reactor*> Dataplane::reactors() const {
  std::vector<Reactor*> all;
  for (const auto& worker : workers_)
    all.push_back(&worker->reactor());
  return all;
}

std::unique_ptr<card::CardSet> Dataplane::make_cards() {
  card::NvmeCardConfig cards;
  cards.host_nqn = config_.host_nqn;
  cards.host_uuid = config_.host_uuid;
  cards.dhchap_secret = config_.dhchap_secret;
  cards.dhchap_ctrl_secret = config_.dhchap_ctrl_secret;
  cards.allow_plain_tcp = config_.allow_plain_tcp;
  cards.max_age = config_.limits.max_age;
  cards.io_timeout = config_.limits.io_timeout;
  cards.path_timeout = std::min(cards.path_timeout, cards.io_timeout / 4);
  cards.io_timeout_strikes = config_.io_timeout_strikes;
  cards.slow_threshold = config_.limits.lookup_timeout;
  cards.min_transfer_rate = config_.limits.min_transfer_rate;
  // A CardChannel already limits the bytes in flight, but may overshoot by one block. The queue's limit is
  // higher, so that the queue accepts that block.
  cards.max_inflight_bytes = config_.limits.max_card_bytes + config_.limits.card_bytes;
  cards.header_digest = config_.digests;
  cards.data_digest = config_.digests;
  cards.notices = notices_;
  cards.fence = shared_.fence.write_end();
#ifdef AKV_WITH_SPDK
  if (config_.backend == "kv-spdk")
    cards.driver = card::spdk::make_driver(cards, config_.workers, config_.busy_poll);
#endif
  return card::make_nvme_card_set(reactors(), std::move(cards));
}

void Dataplane::start_memory_keeper() const {
  gateway::start_memory_keeper(shared_.fence.write_end());
}

void Dataplane::start() {
  reserve_disposal_thread();
  tune_malloc(config_);
  set_process_memory_limits(config_.process_memory);
  const auto listen = [this](UniqueFd socket, bool local) {
    listeners_.push_back(std::make_unique<Listener>(
        workers_.front()->reactor(), ClientSocket(std::move(socket), local), *shared_.sockets,
        [this](ClientSocket client) { accept(std::move(client)); }));
  };
  if (tcp_socket_) listen(std::move(tcp_socket_), false);
  listen(std::move(unix_socket_), true);
  for (std::size_t i = 0; i < workers_.size(); ++i) {
    threads_.emplace_back([worker = workers_[i].get()] { worker->reactor().run(); });
    ::pthread_setname_np(threads_.back().native_handle(), ("akv-worker-" + std::to_string(i)).c_str());
    if (!config_.cores.empty()) pin(threads_.back(), config_.cores[i]);
  }
}

// Assigns accepted connections to the workers round-robin. Runs on worker 0.
void Dataplane::accept(ClientSocket socket) {
  Worker* const worker = workers_[next_worker_++ % workers_.size()].get();
  if (worker == workers_.front().get()) return worker->adopt(std::move(socket));
  auto moved = std::make_shared<ClientSocket>(std::move(socket));
  const bool posted = worker->reactor().post([worker, moved] { worker->adopt(std::move(*moved)); });
  if (!posted) shared_.counters.front().add(Counter::sessions_refused);
}

// Runs `task` on each worker's thread and waits for all.
void Dataplane::run_on_all_workers(const std::function<void(Worker&)>& task,
                                   std::chrono::milliseconds timeout) {
  const auto outstanding = std::make_shared<WaitGroup>();
  for (const auto& worker : workers_) {
    outstanding->add();
    const bool posted = worker->reactor().post([task, outstanding, target = worker.get()] {
      task(*target);
      outstanding->done();
    });
    if (!posted) throw std::runtime_error("a worker's mailbox is full; the dataplane is overloaded");
  }
  if (!outstanding->wait_for(timeout)) throw std::runtime_error("a worker did not answer in time");
}

bool Dataplane::apply_plan(Plan plan) {
  check_fingerprint(plan);
  const std::lock_guard lock(plan_mutex_);
  if (plan_applied_ && plan_ == plan) return false;
  plan_applied_ = false;
  plan_ = std::move(plan);
  cards_->apply(specs_of(*plan_));
  publish_routing(*plan_);
  plan_applied_ = true;
  return true;
}

bool Dataplane::needs_erase(const std::string& serial) const {
  return config_.start_clean && !erased_.contains(serial);
}

void Dataplane::publish_routing(Plan plan) {
  for (SlotAssignment& entry : plan.slots) {
    if (needs_erase(entry.card.serial)) entry.routable = false;
  }
  const auto routing = std::make_shared<const Routing>(routing_of(plan, config_.own_cards));
  run_on_all_workers([routing](Worker& worker) { worker.set_routing(routing); }, kPlanTimeout);
}

std::size_t Dataplane::erase_some(const std::string& serial) {
  const std::size_t deleted = erase_some_keys(
      {.cards = *cards_, .workers = reactors(), .serial = serial, .io_timeout = config_.limits.io_timeout});
  if (deleted != 0) return deleted;
  const std::lock_guard lock(plan_mutex_);
  erased_.insert(serial);
  if (plan_) publish_routing(*plan_);
  return 0;
}

std::optional<Plan> Dataplane::plan() const {
  const std::lock_guard lock(plan_mutex_);
  return plan_;
}

std::vector<CardView> Dataplane::status() const {
  const std::lock_guard lock(plan_mutex_);
  std::vector<CardView> views;
  if (!plan_) return views;
  const auto cards = cards_->status();
  for (const SlotAssignment& entry : plan_->slots) {
    CardView view{.card = {}, .slot = entry.slot, .active = false};
    view.card.serial = entry.card.serial;
    view.card.state = card::CardState::stopped;
    for (const auto& snapshot : cards) {
      if (snapshot.serial == entry.card.serial) view.card = snapshot;
    }
    view.needs_erase = needs_erase(entry.card.serial);
    view.active = entry.routable && !view.needs_erase && view.card.state == card::CardState::live;
    views.push_back(std::move(view));
  }
  return views;
}

std::vector<std::pair<std::string, std::uint64_t>> Dataplane::counters() const {
  return collect_stats(shared_);
}

void Dataplane::set_secrets(Secrets secrets) {
  shared_.secrets.replace(std::move(secrets));
  shared_.namespaces.signal_change();
  run_on_all_workers([](Worker& worker) { worker.check_session_secrets(); }, kPlanTimeout);
}

std::set<std::string> Dataplane::names_with_secrets() const {
  const auto secrets = shared_.secrets.current();
  std::set<std::string> names;
  for (const auto& [name, secret] : *secrets)
    names.insert(name);
  return names;
}

void Dataplane::publish_namespaces(const std::set<std::string>& named, const std::set<std::string>& unnamed) {
  const auto secrets = shared_.secrets.current();
  const auto live_tag = [&](const std::string& name) {
    if (secrets->empty()) return shared_.namespaces.live_tag(name, {});
    const auto secret = secrets->find(std::string(kv::namespace_of(name)));
    return secret != secrets->end() ? shared_.namespaces.live_tag(name, secret->second)
                                    : nvme::NamespaceState::kNoTag;
  };
  std::map<std::string, card::PublishedNamespace> published;
  const auto add = [&](const std::string& name) -> nvme::NamespaceState& {
    const auto [item, is_new] = published.try_emplace(name);
    if (is_new) {
      item->second = {.state = {.id = kv::namespace_id(name),
                                .live_tag = live_tag(name),
                                .name_check = kv::namespace_id(name + '\0') | 1U},
                      .sends_name = named.contains(name)};
    }
    return item->second.state;
  };
  for (const auto* const names : {&named, &unnamed}) {
    for (const std::string& name : *names) {
      const nvme::NamespaceState& parent = add(std::string(kv::namespace_of(name)));
      nvme::NamespaceState& state = add(name);
      state.parent_id = parent.id;
      state.parent_tag = parent.live_tag;
    }
  }
  const auto changed = notices_->update(published);
  if (changed.empty()) return;
  cards_->send_notices();
  if (shared_.memory_tier == nullptr) return;
  for (const nvme::NamespaceState& state : changed)
    shared_.memory_tier->announce(state);
}

std::chrono::nanoseconds Dataplane::heartbeat() {
  if (heartbeats_pending_ != 0) return Clock::now() - heartbeat_sent_;
  const TimePoint now = Clock::now();
  for (const auto& worker : workers_) {
    ++heartbeats_pending_;
    if (worker->reactor().post([this] { --heartbeats_pending_; })) continue;
    // A worker whose mailbox is full counts as unresponsive.
    --heartbeats_pending_;
    return now - heartbeat_sent_;
  }
  heartbeat_sent_ = now;
  return {};
}

void Dataplane::wait_no_sessions(std::chrono::milliseconds timeout) const {
  const auto end = Clock::now() + timeout;
  while (shared_.sessions.load(std::memory_order_relaxed) != 0 && Clock::now() < end)
    std::this_thread::sleep_for(kWaitStep);
}

bool Dataplane::close_sessions(std::chrono::milliseconds timeout) {
  if (sessions_closed_) return *sessions_closed_;
  // Unlink the path first, because another gateway may bind it as soon as the listener has closed.
  ::unlink(config_.client_socket.c_str());
  try {
    run_on_all_workers(
        [this](Worker& worker) {
          if (&worker == workers_.front().get()) listeners_.clear();
          worker.shut_down_sessions();
        },
        kWorkerTimeout);
    wait_no_sessions(timeout);
    run_on_all_workers([](Worker& worker) { worker.close_sessions(); }, kWorkerTimeout);
    sessions_closed_ = true;
  } catch (const std::runtime_error& failure) {
    log_event(Level::error, "stop_incomplete", {{"reason", std::string_view(failure.what())}});
    sessions_closed_ = false;
  }
  return *sessions_closed_;
}

bool Dataplane::stop(std::chrono::milliseconds timeout) {
  if (threads_.empty()) return true;
  const bool clean = close_sessions(timeout) && cards_->stop(config_.limits.io_timeout + kWorkerTimeout);
  join();
  return clean;
}

void Dataplane::join() {
  for (const auto& worker : workers_)
    worker->reactor().stop();
  for (std::thread& thread : threads_)
    thread.join();
  threads_.clear();
}

}  // namespace akv::gateway
