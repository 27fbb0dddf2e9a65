#include "softcard/target/target.hpp"

#include <algorithm>
#include <bit>
#include <nlohmann/json.hpp>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint16_t kMaxCntlid = 0xFFEF;  // NVMe Base 2.0, 3.1.2
constexpr std::uint32_t kPageBytes = 4096;
constexpr auto kLimitLogInterval = std::chrono::seconds(10);
constexpr std::size_t kMaxHandshakes = 2048;
// At the connection limit, the card may close an active host's connection to admit another host. The active
// host must have more than this many connections, and more than half of max_connections.
constexpr std::size_t kGuaranteedSlots = 256;
// Each deadline check refills a host's time quotas by this amount, which allows the host 10 % of one thread's
// time per quota.
constexpr std::uint64_t kBusyNanosecondsPerCheck =
    std::chrono::nanoseconds(kDeadlineCheckInterval).count() / 10;

std::uint8_t mdts_for(std::uint32_t value_bytes) {
  const auto pages = std::max<std::uint32_t>((value_bytes + kPageBytes - 1) / kPageBytes, 1);
  return static_cast<std::uint8_t>(std::bit_width(pages - 1));
}

using WorkerList = std::vector<std::unique_ptr<Worker>>;

std::uint64_t sum_counter(const WorkerList& workers, Counter WorkerCounters::* counter) {
  std::uint64_t sum = 0;
  for (const auto& worker : workers)
    sum += worker->counters().*counter;
  return sum;
}

std::size_t waiting_operations(const WorkerList& workers) {
  std::size_t waiting = 0;
  for (const auto& worker : workers)
    waiting += worker->access().waiting();
  return waiting;
}

nlohmann::ordered_json command_stats(const WorkerList& workers) {
  return {{"store", sum_counter(workers, &WorkerCounters::store)},
          {"retrieve", sum_counter(workers, &WorkerCounters::retrieve)},
          {"exist", sum_counter(workers, &WorkerCounters::exist)},
          {"delete", sum_counter(workers, &WorkerCounters::remove)},
          {"list", sum_counter(workers, &WorkerCounters::list)},
          {"admin", sum_counter(workers, &WorkerCounters::admin)}};
}

nlohmann::ordered_json thread_stats(const WorkerList& workers) {
  auto threads = nlohmann::ordered_json::array();
  for (const auto& worker : workers) {
    const auto& counters = worker->counters();
    threads.push_back({{"queues", counters.queues.load()},
                       {"bytes_in", counters.bytes_in.load()},
                       {"bytes_out", counters.bytes_out.load()}});
  }
  return threads;
}

}  // namespace

Target::Target(Reactor& reactor, const CardConfig& config, Store& store, const AsyncStoreFactory& open,
               FaultInjector& faults)
    : reactor_(reactor),
      config_(config),
      store_(store),
      faults_(faults),
      mdts_(mdts_for(store.max_value_bytes())),
      budgets_{.reads = BufferBudget(config.buffer_bytes / 2),
               .transfers = BufferBudget(config.buffer_bytes / 8 * 3),
               .capsules = BufferBudget(config.buffer_bytes / 8)},
      copier_(config.max_local_readers) {
  workers_.push_back(std::make_unique<Worker>(reactor, open));
  while (workers_.size() < config.threads)
    workers_.push_back(std::make_unique<Worker>(open));
  if (Lender* const lender = store.lender())
    local_listener_ = std::make_unique<LocalListener>(*this, *lender);
  deadline_timer_ = reactor_.call_at(next_deadline_check(), [this] { check_deadlines(); });
}

Target::~Target() {
  shut_down();
  reactor_.cancel(deadline_timer_);
  connections_.clear();
}

Address Target::listen(const Address& address) {
  listeners_.push_back(address.transport() == Transport::rdma ? make_rdma_listener(*this, address)
                                                              : make_tcp_listener(*this, address));
  return listeners_.back()->address();
}

void Target::shut_down() noexcept {
  listeners_.clear();
  local_listener_.reset();
  for (const auto& worker : workers_)
    worker->stop();
}

// Accepts even at the connection limit, so that the host's Connect can be refused with a status. Leaving a
// host in the backlog would make the card look hung, and closing its connection would look like a crash.
void Target::accept(const sockaddr* from, const ConnectionFactory& create) noexcept {
  try {
    limit_handshakes();
    const auto [entry, is_new] = peers_.try_emplace(host_of(from), std::make_shared<Peer>());
    const auto peer = entry->second;
    if (is_new) peer->is_local = is_local_address(from);
    const auto id = ++last_connection_;
    Connection& connection = *connections_.emplace(id, create(id, peer)).first->second;
    handshakes_.emplace(id, &connection);
    ++peer->handshakes;
    main_worker().add(connection);
    ++accepted_;
  } catch (const std::exception& error) {  // out of memory, epoll watches or RDMA resources
    if (std::has_single_bit(++refused_))
      log_event(Level::error, "connection_refused", {{"error", error.what()}});
  }
}

// If the limit on handshakes is reached, closes the oldest handshake of the host that has the most
// handshakes.
void Target::limit_handshakes() {
  const std::size_t capacity = config_.max_connections - established_.size() + kReservedConnections;
  if (handshakes_.size() < std::min(capacity, kMaxHandshakes)) return;
  const auto load = [](const auto& entry) { return entry.second->peer().handshakes; };
  ++refused_;
  std::ranges::max_element(handshakes_, {}, load)->second->close("too many handshakes");
}

// Returns a connection to close in favour of `newcomer`, or null. The first choice is a connection whose
// controller has received no command within the stall timeout. The second choice is the newest connection of
// another host that exceeds its share of the connections.
Connection* Target::find_displaceable(const Connection& newcomer) const {
  const auto share = std::max<std::size_t>(config_.max_connections / 2, kGuaranteedSlots);
  const auto silent_since = reactor_.now() - config_.stall_timeout;
  Connection* excess = nullptr;
  for (const auto& [id, connection] : established_) {
    const auto* const controller = connection->controller();
    if (controller == newcomer.controller()) continue;
    if (controller->last_command.load() < silent_since) return connection;
    if (&connection->peer() != &newcomer.peer() && connection->peer().established > share)
      excess = connection;
  }
  return excess;
}

bool Target::has_slot_for(const Connection& connection) {
  if (established_.size() < config_.max_connections) return true;
  const bool displaceable = find_displaceable(connection) != nullptr;
  if (!displaceable) ++refused_;
  if (reactor_.now() >= next_limit_log_) {
    next_limit_log_ = reactor_.now() + kLimitLogInterval;
    log_event(Level::warning, "connection_limit_reached",
              {{"max_connections", config_.max_connections},
               {"refused", refused_},
               {"remedy",
                "raise --max-connections; also raise the memory limit if memory_planned was logged, and the "
                "open file limit if descriptor_limit_low was logged"}});
  }
  return displaceable;
}

bool Target::take_slot(Connection& connection) {
  if (!has_slot_for(connection)) return false;
  if (established_.size() >= config_.max_connections) {
    ++refused_;
    auto* const displaced = find_displaceable(connection);
    // The idle controller that has_slot_for() found may since have received a command on another thread.
    if (displaced == nullptr) return false;
    disconnect(*displaced, "displaced at the connection limit");
  }
  established_.insert(handshakes_.extract(connection.id()));
  --connection.peer().handshakes;
  ++connection.peer().established;
  Controller& controller = *connection.controller();
  controller.last_command = reactor_.now();
  if (connection.qid() == 0) {
    // Log the controller only after authentication, so that an unauthenticated host cannot flood the log.
    log_event(Level::info, "controller_created",
              {{"cntlid", controller.cntlid()}, {"hostnqn", controller.hostnqn()}});
  } else {
    ++main_worker().counters().queues;
    // Moving the connection to a worker is deferred because one of its methods is on the call stack.
    reactor_.defer([this, &connection] { assign_worker(connection); });
  }
  return true;
}

// Assigns the queue to the worker that has the fewest queues of the same controller, because a host uses all
// of its queues at once. Ties go to the worker with the fewest queues in total, and the main thread is chosen
// last.
void Target::assign_worker(Connection& queue) {
  if (!queue.can_move()) return;
  --main_worker().counters().queues;
  std::map<const Worker*, std::size_t> siblings;
  for (const auto& [qid, other] : queue.controller()->queues()) {
    if (other != &queue && other->established()) ++siblings[&other->worker()];
  }
  const auto load = [&](const auto& worker) {
    return std::pair(siblings[worker.get()], worker->counters().queues.load());
  };
  Worker& worker = **std::ranges::min_element(workers_.rbegin(), workers_.rend(), {}, load);
  ++worker.counters().queues;
  if (&worker != &main_worker()) queue.move_to(worker);
}

void Target::check_deadlines() {
  const auto now = reactor_.now();
  std::erase_if(peers_, [](const auto& entry) {
    Peer& peer = *entry.second;
    peer.handshake_time.release(kBusyNanosecondsPerCheck);
    peer.list_time.release(kBusyNanosecondsPerCheck);
    return entry.second.use_count() == 1 && peer.handshake_time.used() + peer.list_time.used() == 0;
  });
  std::vector<Connection*> expired;
  for (const auto& [cntlid, controller] : controllers_) {
    if (controller->keep_alive_expired(now)) expired.push_back(controller->admin());
  }
  for (auto* const admin : expired)
    admin->close("keep alive timer expired");
  if (local_listener_) local_listener_->check_deadlines(now);
  if (Lender* const lender = store_.lender()) lender->unpin_abandoned();
  deadline_timer_ = reactor_.call_at(next_deadline_check(), [this] { check_deadlines(); });
}

nvme::LocalOffer Target::local_offer(const Connection& admin) const noexcept {
  return local_listener_ ? local_listener_->offer(admin) : nvme::LocalOffer{};
}

std::shared_ptr<Controller> Target::create_controller(const nvme::ConnectData& host, Connection& admin) {
  if (controllers_.size() >= kMaxCntlid) return nullptr;
  do {
    last_cntlid_ = static_cast<std::uint16_t>(last_cntlid_ % kMaxCntlid + 1U);
  } while (controllers_.contains(last_cntlid_));
  return controllers_[last_cntlid_] = std::make_shared<Controller>(last_cntlid_, config_, host, &admin);
}

std::shared_ptr<Controller> Target::find_controller(std::uint16_t cntlid) const {
  const auto found = controllers_.find(cntlid);
  return found == controllers_.end() ? nullptr : found->second;
}

// Once controllers have been granted half of max_connections, each further controller gets only the
// guaranteed number of queues. Gateways with many workers therefore cannot lock out gateways that connect
// later.
std::size_t Target::spare_queues() const noexcept {
  constexpr std::size_t guaranteed = 4;
  std::size_t spare = config_.max_connections / 2;
  for (const auto& [cntlid, controller] : controllers_)
    spare -= std::min<std::size_t>(spare, 1U + controller->promised_queues());
  return std::max(spare, guaranteed);
}

void Target::close_io_queues(Controller& controller) noexcept {
  for (const auto& [qid, connection] : controller.take_queues())
    disconnect(*connection, "controller reset or removed");
}

void Target::disconnect(Connection& connection, std::string_view reason) noexcept {
  if (&connection.worker() == &main_worker()) return connection.close(reason);
  unregister(connection, reason);
  connection.request_close();
}

void Target::connection_closed(Connection& connection, std::string_view reason) noexcept {
  if (&connection.worker() == &main_worker()) return unregister(connection, reason);
  // The reference stays valid, because this thread posts destroy() only after this task.
  main_worker().post([this, &connection] { unregister(connection, "closed"); });
}

void Target::destroy(std::uint64_t id) {
  main_worker().post([this, id] { connections_.erase(id); });
}

// Removes the connection from the connection counts and from its controller. For an admin queue, also removes
// the controller. Only the first call for a connection has an effect.
void Target::unregister(Connection& connection, std::string_view reason) noexcept {
  if (handshakes_.erase(connection.id()) > 0) {
    --connection.peer().handshakes;
  } else if (established_.erase(connection.id()) > 0) {
    --connection.peer().established;
    if (connection.qid() != 0) --connection.worker().counters().queues;
  } else {
    return;
  }
  auto* const controller = connection.controller();
  if (controller == nullptr) return;
  if (connection.qid() != 0) return controller->remove_queue(connection.qid());
  close_io_queues(*controller);
  if (connection.established()) {
    log_event(Level::info, "controller_removed",
              {{"cntlid", controller->cntlid()}, {"hostnqn", controller->hostnqn()}, {"reason", reason}});
  }
  controllers_.erase(controller->cntlid());
}

void Target::count_fatal_error(const Connection& connection, std::string_view error, std::uint32_t info) {
  const auto times = ++fatal_errors_;
  // Rate limit: log only the 1st, 2nd, 4th, 8th, ... error.
  if (!std::has_single_bit(times)) return;
  log_event(Level::warning, "connection_terminated",
            {{"error", error},
             {"info", info},
             {"cntlid", connection.controller() == nullptr ? 0U : connection.controller()->cntlid()},
             {"qid", connection.qid()},
             {"fatal_errors", times}});
}

void Target::count_stall(const Connection& connection) {
  const auto times = ++stalls_;
  if (!std::has_single_bit(times)) return;
  log_event(Level::warning, "stalled_connection_closed",
            {{"hostnqn", connection.controller()->hostnqn()},
             {"reason", "the host stalled while other connections waited for its buffer memory"},
             {"times", times}});
}

void Target::count_refused_reader(std::string_view reason) {
  const auto times = ++refused_readers_;
  if (std::has_single_bit(times))
    log_event(Level::warning, "local_reader_refused", {{"reason", reason}, {"times", times}});
}

void Target::count_authentication_failure(const Connection& connection, std::string_view reason) {
  const auto times = ++authentication_failures_;
  if (!std::has_single_bit(times)) return;
  log_event(Level::warning, "authentication_failed",
            {{"connection", connection.id()}, {"reason", reason}, {"times", times}});
}

void Target::log_refused_gateway(const Connection& connection, std::string_view reason) {
  const TimePoint now = monotonic_now();
  if (now < next_refusal_log_.load()) return;
  next_refusal_log_ = now + std::chrono::minutes(1);
  log_event(Level::warning, "gateway_refused",
            {{"host_nqn", connection.controller()->hostnqn()}, {"reason", reason}});
}

nlohmann::ordered_json Target::stats() const {
  const auto store = store_.stats();
  const nvme::AgeReport age = describe_age(store_, store);
  const nlohmann::ordered_json age_stats{{"limit_ms", age.limit_ms},
                                         {"served_ms", age.served_ms},
                                         {"oldest_ms", age.oldest_ms},
                                         {"erase_errno", age.erase_errno}};
  return {{"keys", store.keys},
          {"bytes", store.bytes},
          {"capacity", store.capacity},
          {"full", store.is_full},
          {"evictions", store.evictions},
          {"moves", store.moves},
          {"age", age.has_limit() ? age_stats : nlohmann::ordered_json()},
          {"bytes_stored", store.bytes_stored},
          {"file_bytes_written", store.file_bytes_written},
          {"io_engine", store.io_engine},
          {"corrupt", store.corrupt},
          {"index_bytes", store.index_bytes},
          {"max_keys", store.max_keys},
          {"max_value_bytes", store_.max_value_bytes()},
          {"store_waiting", waiting_operations(workers_)},
          {"commands", command_stats(workers_)},
          {"retrieve_misses", sum_counter(workers_, &WorkerCounters::retrieve_misses)},
          {"retrieves_lent", sum_counter(workers_, &WorkerCounters::retrieves_lent)},
          {"stores_local", sum_counter(workers_, &WorkerCounters::stores_local)},
          {"local_readers", sum_counter(workers_, &WorkerCounters::local_readers)},
          {"pinned_segments", store.pinned_segments},
          {"bytes_in", sum_counter(workers_, &WorkerCounters::bytes_in)},
          {"bytes_out", sum_counter(workers_, &WorkerCounters::bytes_out)},
          {"connections", connections()},
          {"max_connections", config_.max_connections},
          {"controllers", controllers()},
          {"accepted", accepted_},
          {"refused", refused_},
          {"fatal_errors", fatal_errors_.load()},
          {"authentication_failures", authentication_failures_.load()},
          {"faults", sum_counter(workers_, &WorkerCounters::faults)},
          {"buffer_memory", config_.buffer_bytes},
          {"receive_bytes", budgets_.transfers.used() + budgets_.capsules.used()},
          {"send_bytes", budgets_.reads.used()},
          {"buffer_waiting",
           budgets_.reads.waiting() + budgets_.transfers.waiting() + budgets_.capsules.waiting()},
          {"stalls", stalls_.load()},
          {"threads", thread_stats(workers_)}};
}

}  // namespace akv::softcard
