// The NVMe-oF target: one subsystem with its listeners, connections and controllers.
//
// The main thread accepts connections, and runs handshakes and admin queues. Only the main thread accesses
// the tables of connections and controllers. An established connection occupies one of `max_connections`
// connection slots. An established I/O queue is assigned to a Worker, which may be the main thread's Worker.
// Other threads use only the accessors, connection_closed(), destroy() and the count_*() functions.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <string_view>
#include <vector>

#include "base/address.hpp"
#include "base/reactor.hpp"
#include "softcard/common/buffer_budget.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/store/store.hpp"
#include "softcard/target/cache_namespaces.hpp"
#include "softcard/target/config.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/listener.hpp"
#include "softcard/target/local_listener.hpp"
#include "softcard/target/worker.hpp"
#include "softcard/transport/source_copier.hpp"

namespace akv::softcard {

class Target {
 public:
  // Starts `config.threads` - 1 threads. The calling thread is the main thread, and runs `reactor`.
  // `reactor`, `config`, `store` and `faults` must outlive the target, and `reactor` must not run after the
  // target is destroyed. Throws std::system_error, or any exception from `open`.
  Target(Reactor& reactor, const CardConfig& config, Store& store, const AsyncStoreFactory& open,
         FaultInjector& faults);
  ~Target();
  Target(const Target&) = delete;
  Target& operator=(const Target&) = delete;

  // Adds a listener and returns its address. Port 0 selects a free port. Throws std::runtime_error.
  Address listen(const Address& address);
  // accept() adds the connection that `create` returns, or counts a refusal if `create` throws. The
  // connection occupies no connection slot until it is established.
  using ConnectionFactory =
      std::function<std::unique_ptr<Connection>(std::uint64_t id, std::shared_ptr<Peer>)>;
  void accept(const sockaddr* from, const ConnectionFactory& create) noexcept;
  // Returns true if a connection slot is free or can be freed for `connection`. Otherwise counts and logs the
  // refusal.
  [[nodiscard]] bool has_slot_for(const Connection& connection);
  // Like has_slot_for(), but also acquires the slot, disconnecting another connection if necessary.
  [[nodiscard]] bool take_slot(Connection& connection);
  // Closes all listeners and connections, waits for pending writes and joins the threads.
  void shut_down() noexcept;

  [[nodiscard]] Reactor& reactor() const noexcept { return reactor_; }
  [[nodiscard]] const CardConfig& config() const noexcept { return config_; }
  [[nodiscard]] TimePoint started() const noexcept { return started_; }
  [[nodiscard]] Worker& main_worker() const noexcept { return *workers_.front(); }
  [[nodiscard]] Store& store() const noexcept { return store_; }
  [[nodiscard]] FaultInjector& faults() const noexcept { return faults_; }
  [[nodiscard]] PerBufferUse<BufferBudget>& budgets() noexcept { return budgets_; }
  [[nodiscard]] SourceCopier& copier() noexcept { return copier_; }
  // Returns the Maximum Data Transfer Size, as log2 of 4 KiB pages: the smallest that covers the largest
  // value.
  [[nodiscard]] std::uint8_t mdts() const noexcept { return mdts_; }
  [[nodiscard]] std::uint32_t max_transfer_bytes() const noexcept { return 4096U << mdts_; }

  // Returns the offer of local reads and writes for Identify. For a card without drives, the offer is empty
  // and has no signature.
  [[nodiscard]] nvme::LocalOffer local_offer(const Connection& admin) const noexcept;

  // Only for the main thread.
  [[nodiscard]] CacheNamespaces& cache_namespaces() noexcept { return cache_namespaces_; }

  // Returns null if no controller ID is free.
  [[nodiscard]] std::shared_ptr<Controller> create_controller(const nvme::ConnectData& host,
                                                              Connection& admin);
  [[nodiscard]] std::shared_ptr<Controller> find_controller(std::uint16_t cntlid) const;
  // Returns the maximum number of I/O queues to grant to a new controller.
  [[nodiscard]] std::size_t spare_queues() const noexcept;
  void close_io_queues(Controller& controller) noexcept;
  // Closes the connection. Its connection slot and queue ID are released immediately, even if another thread
  // completes the close later.
  void disconnect(Connection& connection, std::string_view reason) noexcept;

  // Called by Connection::close(). Closing an admin queue also removes its controller and I/O queues.
  void connection_closed(Connection& connection, std::string_view reason) noexcept;
  // Destroys a closed connection that its worker no longer refers to.
  void destroy(std::uint64_t id);
  void count_fatal_error(const Connection& connection, std::string_view error, std::uint32_t info = 0);
  void count_stall(const Connection& connection);
  void count_refused_reader(std::string_view reason);
  // Logs at most once a minute.
  void log_refused_gateway(const Connection& connection, std::string_view reason);
  void count_authentication_failure(const Connection& connection, std::string_view reason);

  [[nodiscard]] std::size_t connections() const noexcept { return connections_.size(); }
  [[nodiscard]] std::size_t controllers() const noexcept { return controllers_.size(); }
  // Returns the counters that `akv-softcard ctl stats` prints.
  [[nodiscard]] nlohmann::ordered_json stats() const;

 private:
  void check_deadlines();
  void limit_handshakes();
  [[nodiscard]] Connection* find_displaceable(const Connection& newcomer) const;
  void assign_worker(Connection& queue);
  void unregister(Connection& connection, std::string_view reason) noexcept;

  Reactor& reactor_;
  const CardConfig& config_;
  Store& store_;
  FaultInjector& faults_;
  CacheNamespaces cache_namespaces_{store_};
  TimePoint started_{monotonic_now()};
  std::uint8_t mdts_{0};
  std::uint64_t accepted_{0};  // connections accepted
  std::uint64_t refused_{0};   // connections rejected or displaced for lack of resources
  Counter authentication_failures_{0};
  std::atomic<TimePoint> next_refusal_log_{};
  Counter fatal_errors_{0};
  Counter stalls_{0};
  Counter refused_readers_{0};
  PerBufferUse<BufferBudget> budgets_;
  std::vector<std::unique_ptr<Worker>> workers_;
  SourceCopier copier_;  // its threads post to the workers, so it is destroyed first
  std::vector<std::unique_ptr<Listener>> listeners_;
  std::unique_ptr<LocalListener> local_listener_;  // null for a card without drives
  std::map<std::uint16_t, std::shared_ptr<Controller>> controllers_;
  std::map<std::uint64_t, std::unique_ptr<Connection>> connections_;
  std::map<std::uint64_t, Connection*> handshakes_;     // open connections that are not established
  std::map<std::uint64_t, Connection*> established_;    // connections that occupy a connection slot
  std::map<std::string, std::shared_ptr<Peer>> peers_;  // by address
  TimePoint next_limit_log_{};
  std::uint64_t last_connection_{0};
  std::uint16_t last_cntlid_{0};
  TimerId deadline_timer_{0};
};

}  // namespace akv::softcard
