#include "softcard/target/target.hpp"

#include <algorithm>
#include <bit>
#include <nlohmann/json.hpp>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

constexpr auto kDeadlineCheckInterval = std::chrono::milliseconds(100);
constexpr std::uint16_t kMaxCntlid = 0xFFEF;  // NVMe Base 2.0, 3.1.2
constexpr std::uint32_t kPageBytes = 4096;
constexpr auto kLimitLogInterval = std::chrono::seconds(10);
constexpr std::size_t kMaxHandshakes = 2048;
constexpr std::size_t kGuaranteedSlots = 256;  // an active host keeps these, or half of all if that is more
// Refills a host's time quotas at a tenth of the thread's time.
constexpr std::uint64_t kBusyNanosecondsPerCheck =
    std::chrono::nanoseconds(kDeadlineCheckInterval).count() / 10;

std::uint8_t mdts_for(std::uint32_t value_bytes) {
  const auto pages = std::max<std::uint32_t>((value_bytes + kPageBytes - 1) / kPageBytes, 1);
  return static_cast<std::uint8_t>(std::bit_width(pages - 1));
}

}  // namespace

Target::Target(Reactor& reactor, const CardConfig& config, AsyncStore& access, FaultInjector& faults)
    : reactor_(reactor),
      config_(config),
      access_(access),
      faults_(faults),
      mdts_(mdts_for(access.store().max_value_bytes())),
      serve_budget_(reactor, [this] { budget_.serve(); }),
      budget_(config.receive_bytes, [this] { serve_budget_.request(); }) {
  deadline_timer_ = reactor_.call_after(kDeadlineCheckInterval, [this] { check_deadlines(); });
}

Target::~Target() {
  shut_down();
  reactor_.cancel(deadline_timer_);
  connections_.clear();
}

Endpoint Target::listen(const Endpoint& endpoint) {
  listeners_.push_back(endpoint.transport == Transport::rdma ? make_rdma_listener(*this, endpoint)
                                                             : make_tcp_listener(*this, endpoint));
  return listeners_.back()->endpoint();
}

void Target::shut_down() noexcept {
  listeners_.clear();
  for (const auto& [id, connection] : connections_)
    connection->close("shutting down");
}

// Accepts even at the connection limit. Leaving a host in the backlog would make the card look hung, and
// closing its connection would look like a crash.
void Target::accept(const sockaddr* from, const ConnectionFactory& create) noexcept {
  try {
    limit_handshakes();
    const auto peer = peers_.try_emplace(to_endpoint(from).address, std::make_shared<Peer>()).first->second;
    const auto id = ++last_connection_;
    Connection& connection = *connections_.emplace(id, create(id, peer)).first->second;
    handshakes_.emplace(id, &connection);
    ++peer->handshakes;
    ++counters_.accepted;
  } catch (const std::exception& error) {  // out of memory, epoll watches or RDMA resources
    if (std::has_single_bit(++counters_.refused))
      log_event(Level::error, "connection_refused", {{"error", error.what()}});
  }
}

// Makes room for one more handshake by closing the oldest of the host that has the most.
void Target::limit_handshakes() {
  const std::size_t room = config_.max_connections - established_ + kReservedConnections;
  if (handshakes_.size() < std::min(room, kMaxHandshakes)) return;
  const auto load = [](const auto& entry) { return entry.second->peer().handshakes; };
  ++counters_.refused;
  std::ranges::max_element(handshakes_, {}, load)->second->close("too many handshakes");
}

// Returns a connection of a silent controller, or else the newest of another host that exceeds its share.
Connection* Target::find_displaceable(const Connection& newcomer) const {
  const auto share = std::max<std::size_t>(config_.max_connections / 2, kGuaranteedSlots);
  const auto silent_since = reactor_.now() - config_.stall_timeout;
  Connection* excess = nullptr;
  for (const auto& [id, connection] : connections_) {
    const auto* const controller = connection->controller();
    if (!connection->established() || controller == nullptr || controller == newcomer.controller()) continue;
    if (controller->last_command < silent_since) return connection.get();
    if (&connection->peer() != &newcomer.peer() && connection->peer().established > share)
      excess = connection.get();
  }
  return excess;
}

bool Target::has_slot_for(const Connection& connection) {
  if (established_ < config_.max_connections) return true;
  const bool displaceable = find_displaceable(connection) != nullptr;
  if (!displaceable) ++counters_.refused;
  if (reactor_.now() >= next_limit_log_) {
    next_limit_log_ = reactor_.now() + kLimitLogInterval;
    log_event(
        Level::warning, "connection_limit_reached",
        {{"max_connections", config_.max_connections},
         {"refused", counters_.refused},
         {"remedy", "raise --max-connections and, if descriptor_limit_low was logged, the open file limit"}});
  }
  return displaceable;
}

bool Target::take_slot(Connection& connection) {
  if (!has_slot_for(connection)) return false;
  if (established_ >= config_.max_connections) {
    ++counters_.refused;
    find_displaceable(connection)->close("displaced at the connection limit");
  }
  connection.peer().handshakes -= handshakes_.erase(connection.id());
  ++connection.peer().established;
  ++established_;
  Controller& controller = *connection.controller();
  controller.last_command = reactor_.now();
  // Only now, so that a stranger cannot flood the log.
  if (connection.qid() == 0)
    log_event(Level::info, "controller_created",
              {{"cntlid", controller.cntlid()}, {"hostnqn", controller.hostnqn()}});
  return true;
}

void Target::check_deadlines() {
  const auto now = reactor_.now();
  for (const auto& [id, connection] : connections_)
    connection->check_deadlines(now);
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
  deadline_timer_ = reactor_.call_after(kDeadlineCheckInterval, [this] { check_deadlines(); });
}

Controller* Target::create_controller(const nvme::ConnectData& host, Connection& admin) {
  if (controllers_.size() >= kMaxCntlid) return nullptr;
  do {
    last_cntlid_ = static_cast<std::uint16_t>(last_cntlid_ % kMaxCntlid + 1U);
  } while (controllers_.contains(last_cntlid_));
  auto& controller = controllers_[last_cntlid_];
  controller = std::make_unique<Controller>(last_cntlid_, config_, host, &admin);
  return controller.get();
}

Connection* Target::find_connection(std::uint64_t id) const {
  const auto found = connections_.find(id);
  return found == connections_.end() ? nullptr : found->second.get();
}

Controller* Target::find_controller(std::uint16_t cntlid) const {
  const auto found = controllers_.find(cntlid);
  return found == controllers_.end() ? nullptr : found->second.get();
}

void Target::close_io_queues(Controller& controller, std::string_view reason) noexcept {
  for (const auto& [qid, connection] : controller.take_queues())
    connection->close(reason);
}

void Target::connection_closed(Connection& connection, Controller* controller,
                               std::string_view reason) noexcept {
  // Destruction is deferred because the connection is on the call stack.
  reactor_.defer([this, id = connection.id()] { connections_.erase(id); });
  connection.peer().handshakes -= handshakes_.erase(connection.id());
  if (connection.established()) {
    --connection.peer().established;
    --established_;
  }
  if (controller == nullptr) return;
  if (connection.qid() != 0) return controller->remove_queue(connection.qid());
  close_io_queues(*controller, reason);
  if (connection.established()) {
    log_event(Level::info, "controller_removed",
              {{"cntlid", controller->cntlid()}, {"hostnqn", controller->hostnqn()}, {"reason", reason}});
  }
  controllers_.erase(controller->cntlid());
}

void Target::count_fatal_error(const Connection& connection, std::string_view error, std::uint32_t info) {
  ++counters_.fatal_errors;
  // Rate limit: log only the 1st, 2nd, 4th, 8th, ... error.
  if (!std::has_single_bit(counters_.fatal_errors)) return;
  log_event(Level::warning, "connection_terminated",
            {{"error", error},
             {"info", info},
             {"cntlid", connection.controller() == nullptr ? 0U : connection.controller()->cntlid()},
             {"qid", connection.qid()},
             {"fatal_errors", counters_.fatal_errors}});
}

void Target::count_authentication_failure(const Connection& connection, std::string_view reason) {
  if (!std::has_single_bit(++counters_.authentication_failures)) return;
  log_event(
      Level::warning, "authentication_failed",
      {{"connection", connection.id()}, {"reason", reason}, {"times", counters_.authentication_failures}});
}

nlohmann::ordered_json Target::stats() const {
  const auto store = access_.store().stats();
  return {{"keys", store.keys},
          {"bytes", store.bytes},
          {"capacity", store.capacity},
          {"evictions", store.evictions},
          {"moves", store.moves},
          {"file_bytes_written", store.file_bytes_written},
          {"corrupt", store.corrupt},
          {"index_bytes", store.index_bytes},
          {"max_keys", store.max_keys},
          {"max_value_bytes", access_.store().max_value_bytes()},
          {"store_waiting", access_.waiting()},
          {"commands",
           {{"store", counters_.store},
            {"retrieve", counters_.retrieve},
            {"exist", counters_.exist},
            {"delete", counters_.remove},
            {"list", counters_.list},
            {"admin", counters_.admin}}},
          {"retrieve_misses", counters_.retrieve_misses},
          {"bytes_in", counters_.bytes_in},
          {"bytes_out", counters_.bytes_out},
          {"connections", connections()},
          {"max_connections", config_.max_connections},
          {"controllers", controllers()},
          {"accepted", counters_.accepted},
          {"refused", counters_.refused},
          {"fatal_errors", counters_.fatal_errors},
          {"authentication_failures", counters_.authentication_failures},
          {"faults", counters_.faults},
          {"receive_bytes", budget_.used()}};
}

}  // namespace akv::softcard
