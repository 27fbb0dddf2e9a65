// The native dataplane: listeners, workers and cards. The Python process controls it through this class.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include "base/process_memory.hpp"
#include "base/unique_fd.hpp"
#include "card/card_set.hpp"
#include "gateway/plan.hpp"
#include "gateway/protocol/limits.hpp"
#include "gateway/session/listener.hpp"
#include "gateway/session/shared_state.hpp"
#include "gateway/worker.hpp"

namespace akv::gateway {

// Returns the names of the storage backends in this build.
[[nodiscard]] std::vector<std::string> backends();

struct DataplaneConfig {
  std::string backend{"kv-nvme"};  // one of backends()
  std::string bind_address{"127.0.0.1"};
  std::optional<std::uint16_t> port;  // TCP port; if unset, clients can use only client_socket
  std::string client_socket;          // path of the Unix socket
  mode_t client_socket_mode{0660};
  std::optional<gid_t> client_socket_group;
  std::uint64_t shared_memory_size{1U << 30U};  // bytes
  std::size_t workers{1};
  std::vector<int> cores;  // one per worker; empty disables pinning
  std::uint32_t io_timeout_strikes{3};
  card::DigestPolicy digests{card::DigestPolicy::off};
  Secrets secrets;
  std::string host_nqn;
  std::string host_uuid;
  bool busy_poll{false};    // PollMode::poll instead of PollMode::adaptive
  bool start_clean{false};  // no card is used until erase_some() has emptied it
  Limits limits{};
  // The DH-HMAC-CHAP secrets; see card::NvmeCardConfig.
  card::SharedSecret dhchap_secret{};
  std::string dhchap_ctrl_secret{};
  bool allow_plain_tcp{false};
  ProcessMemoryLimits process_memory{};
  std::vector<std::string> own_cards{};  // serials; see UsableCards::local()
};

// Status of one card of the plan.
struct CardView {
  card::CardSnapshot card;
  std::uint8_t slot{0};
  bool active{false};  // routable and live
  bool needs_erase{false};
};

// Call start(), optionally close_sessions(), and stop() in this order, and heartbeat() from one thread. The
// other methods are thread-safe.
class Dataplane {
 public:
  // Binds the sockets. Throws ListenError, or std::invalid_argument for a bad configuration.
  explicit Dataplane(DataplaneConfig config);
  ~Dataplane();
  Dataplane(const Dataplane&) = delete;
  Dataplane& operator=(const Dataplane&) = delete;

  // Starts the workers. Throws std::system_error if a thread cannot be created or pinned.
  void start();
  // Switches all workers to `plan`, or returns false if the same plan is already applied. Waits for the
  // workers, but not for the cards to connect. Requires start().
  //
  // Throws std::invalid_argument for a bad plan, leaving everything unchanged. Throws std::runtime_error if a
  // worker does not respond; workers may then use different plans until the next call succeeds.
  bool apply_plan(Plan plan);
  // Returns the latest valid plan, even if a worker did not confirm it, or nullopt if there is no plan yet.
  [[nodiscard]] std::optional<Plan> plan() const;
  // Returns one entry per card of plan(), in its order.
  [[nodiscard]] std::vector<CardView> status() const;
  // Returns the counters and gauges by name, as docs/internals/protocol.md defines them.
  [[nodiscard]] std::vector<std::pair<std::string, std::uint64_t>> counters() const;
  [[nodiscard]] std::vector<LatencySnapshot> latency() const { return shared_.latency.snapshot(); }
  [[nodiscard]] std::map<std::string, NamespaceSnapshot> namespace_metrics() const {
    return shared_.tenants.snapshot(shared_.namespace_metrics);
  }
  [[nodiscard]] CounterValues delivered_bytes() const { return shared_.delivered_bytes.snapshot(); }
  [[nodiscard]] std::vector<IncompatibleClient> incompatible_clients() const {
    return shared_.incompatible_clients.recent(monotonic_now());
  }
  [[nodiscard]] std::optional<OversizedValue> oversized_value() const {
    return shared_.oversized_values.largest(monotonic_now());
  }
  // Deletes some of a card's keys and returns their number. Puts the card into service if it is empty.
  // Throws std::runtime_error if the card or a worker fails.
  std::size_t erase_some(const std::string& serial);
  // Replaces the namespace secrets, and closes the sessions whose secret was changed or removed. Throws
  // std::runtime_error if a worker does not respond.
  void set_secrets(Secrets secrets);
  // Returns the namespaces that have a secret.
  [[nodiscard]] std::set<std::string> names_with_secrets() const;
  // Tells the software cards and the memory tier which values of these namespaces clients can still reach.
  // The cards also get the names in `named`. Call it from one thread.
  void publish_namespaces(const std::set<std::string>& named, const std::set<std::string>& unnamed);
  // See memory::Tier::set_capacity(). Does nothing without Limits::has_memory_tier.
  void set_memory_tier_size(std::uint64_t bytes, std::uint64_t max_reserve) const {
    if (shared_.memory_tier != nullptr) shared_.memory_tier->set_capacity(bytes, max_reserve);
  }
  [[nodiscard]] std::chrono::seconds max_age() const noexcept { return shared_.limits.max_age; }
  // See memory::Tier::oldest_age().
  [[nodiscard]] std::optional<std::chrono::duration<double>> memory_tier_oldest_age() const {
    return shared_.memory_tier != nullptr ? shared_.memory_tier->oldest_age() : std::nullopt;
  }
  // See gateway::start_memory_keeper().
  void start_memory_keeper() const;
  // Sets the secret for new connections to cards. Existing connections stay open.
  void set_dhchap_secret(std::string secret) { config_.dhchap_secret.set(std::move(secret)); }
  // Returns how long a worker has left the previous heartbeat unanswered. If all workers have answered, sends
  // the next heartbeat and returns zero. Never blocks.
  std::chrono::nanoseconds heartbeat();
  // Stops listening, waits up to `timeout` for outstanding requests, and closes the sessions. The workers
  // keep writing the backlog. Returns false if a worker did not respond. Further calls only repeat the
  // result.
  bool close_sessions(std::chrono::milliseconds timeout);
  // Calls close_sessions(), and stops the dataplane, which discards the backlog. Returns false if buffers
  // were still in use by a card, or a worker did not respond. Cards and workers have their own timeouts, so
  // the call can take longer than `timeout`.
  bool stop(std::chrono::milliseconds timeout);

  [[nodiscard]] NamespaceTable& namespaces() noexcept { return shared_.namespaces; }
  [[nodiscard]] const std::string& backend() const noexcept { return config_.backend; }

 private:
  [[nodiscard]] std::unique_ptr<card::CardSet> make_cards();
  [[nodiscard]] std::vector<Reactor*> reactors() const;
  void accept(ClientSocket socket);
  void run_on_all_workers(const std::function<void(Worker&)>& task, std::chrono::milliseconds timeout);
  void wait_no_sessions(std::chrono::milliseconds timeout) const;
  void join();
  // The caller of these two methods must hold plan_mutex_.
  [[nodiscard]] bool needs_erase(const std::string& serial) const;
  void publish_routing(Plan plan);

  DataplaneConfig config_;
  SharedState shared_;
  UniqueFd tcp_socket_;
  UniqueFd unix_socket_;
  std::vector<std::unique_ptr<Worker>> workers_;
  const std::shared_ptr<card::NamespaceNotices> notices_{std::make_shared<card::NamespaceNotices>()};
  std::unique_ptr<card::CardSet> cards_;
  std::vector<std::unique_ptr<Listener>> listeners_;  // used only by worker 0
  std::size_t next_worker_{0};                        // used only by worker 0
  std::vector<std::thread> threads_;
  std::optional<bool> sessions_closed_;  // the result of close_sessions()
  TimePoint heartbeat_sent_;
  std::atomic<std::size_t> heartbeats_pending_{0};
  mutable std::mutex plan_mutex_;
  std::optional<Plan> plan_;
  std::set<std::string> erased_;  // serials
  bool plan_applied_{true};       // every worker and card has plan_
};

}  // namespace akv::gateway
