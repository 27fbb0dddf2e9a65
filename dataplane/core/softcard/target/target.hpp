// The NVMe-oF target: one subsystem with its listeners, connections and controllers. Single-threaded.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>
#include <string_view>
#include <vector>

#include "base/reactor.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/store/async_store.hpp"
#include "softcard/store/store.hpp"
#include "softcard/target/config.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/listener.hpp"
#include "softcard/transport/address.hpp"
#include "softcard/transport/transfers.hpp"

namespace akv::softcard {

struct Counters {
  std::uint64_t store{0};
  std::uint64_t retrieve{0};
  std::uint64_t retrieve_misses{0};
  std::uint64_t exist{0};
  std::uint64_t remove{0};
  std::uint64_t list{0};
  std::uint64_t admin{0};
  std::uint64_t bytes_in{0};   // value bytes stored
  std::uint64_t bytes_out{0};  // value bytes retrieved
  std::uint64_t accepted{0};   // connections
  std::uint64_t refused{0};    // connections rejected or displaced for lack of resources
  std::uint64_t authentication_failures{0};
  std::uint64_t fatal_errors{0};
  std::uint64_t faults{0};  // commands with an injected fault
};

class Target {
 public:
  Target(Reactor& reactor, const CardConfig& config, AsyncStore& access, FaultInjector& faults);
  ~Target();
  Target(const Target&) = delete;
  Target& operator=(const Target&) = delete;

  // Adds a listener and returns its endpoint. Port 0 selects a free port. Throws std::runtime_error.
  Endpoint listen(const Endpoint& endpoint);
  // Adds the connection that `create` returns, unless it throws. It takes no slot until it is established.
  using ConnectionFactory =
      std::function<std::unique_ptr<Connection>(std::uint64_t id, std::shared_ptr<Peer>)>;
  void accept(const sockaddr* from, const ConnectionFactory& create) noexcept;
  // Returns true if a slot is free or can be freed for `connection`. Otherwise counts and logs the refusal.
  [[nodiscard]] bool has_slot_for(const Connection& connection);
  // Like has_slot_for(), but frees and takes the slot.
  [[nodiscard]] bool take_slot(Connection& connection);
  // Closes all listeners and connections.
  void shut_down() noexcept;

  [[nodiscard]] Reactor& reactor() const noexcept { return reactor_; }
  [[nodiscard]] const CardConfig& config() const noexcept { return config_; }
  [[nodiscard]] AsyncStore& access() const noexcept { return access_; }
  [[nodiscard]] Store& store() const noexcept { return access_.store(); }
  [[nodiscard]] FaultInjector& faults() const noexcept { return faults_; }
  [[nodiscard]] ReceiveBudget& budget() noexcept { return budget_; }
  [[nodiscard]] Counters& counters() noexcept { return counters_; }
  // Returns the smallest MDTS (log2 of 4 KiB pages) that covers the maximum value size.
  [[nodiscard]] std::uint8_t mdts() const noexcept { return mdts_; }
  [[nodiscard]] std::uint32_t max_transfer_bytes() const noexcept { return 4096U << mdts_; }

  // Returns null if no CNTLID is free.
  [[nodiscard]] Controller* create_controller(const nvme::ConnectData& host, Connection& admin);
  [[nodiscard]] Controller* find_controller(std::uint16_t cntlid) const;
  void close_io_queues(Controller& controller, std::string_view reason) noexcept;

  // Returns null after the connection is destroyed.
  [[nodiscard]] Connection* find_connection(std::uint64_t id) const;
  // Called by Connection::close(). Closing an admin queue also destroys its controller and I/O queues.
  void connection_closed(Connection& connection, Controller* controller, std::string_view reason) noexcept;
  void count_fatal_error(const Connection& connection, std::string_view error, std::uint32_t info = 0);
  void count_authentication_failure(const Connection& connection, std::string_view reason);

  [[nodiscard]] std::size_t connections() const noexcept { return connections_.size(); }
  [[nodiscard]] std::size_t controllers() const noexcept { return controllers_.size(); }
  [[nodiscard]] nlohmann::ordered_json stats() const;

 private:
  void check_deadlines();
  void limit_handshakes();
  [[nodiscard]] Connection* find_displaceable(const Connection& newcomer) const;

  Reactor& reactor_;
  const CardConfig& config_;
  AsyncStore& access_;
  FaultInjector& faults_;
  std::uint8_t mdts_{0};
  Counters counters_;
  DeferredTask serve_budget_;
  ReceiveBudget budget_;
  std::vector<std::unique_ptr<Listener>> listeners_;
  std::map<std::uint16_t, std::unique_ptr<Controller>> controllers_;
  std::map<std::uint64_t, std::unique_ptr<Connection>> connections_;
  std::map<std::uint64_t, Connection*> handshakes_;     // open connections that are not established
  std::map<std::string, std::shared_ptr<Peer>> peers_;  // by address
  std::size_t established_{0};
  TimePoint next_limit_log_{};
  std::uint64_t last_connection_{0};
  std::uint16_t last_cntlid_{0};
  TimerId deadline_timer_{0};
};

}  // namespace akv::softcard
