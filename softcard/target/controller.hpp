// A dynamic NVMe controller, created by Connect on an admin queue. Threads other than the main one use
// only cntlid() and `last_command`.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <map>
#include <string>
#include <utility>

#include "base/clock.hpp"
#include "nvme/connect.hpp"
#include "nvme/registers.hpp"
#include "softcard/target/config.hpp"
#include "softcard/target/local_listener.hpp"

namespace akv::softcard {

class Connection;

class Controller {
 public:
  // Limit on outstanding Asynchronous Event Requests, which Identify reports in the field AERL.
  static constexpr std::size_t kMaxAers = 4;
  // Granularity of the keep-alive timer, which Identify reports in the field KAS.
  static constexpr std::uint32_t kKeepAliveUnitMs = 100;

  Controller(std::uint16_t cntlid, const CardConfig& config, const nvme::ConnectData& host,
             Connection* admin);

  [[nodiscard]] std::uint16_t cntlid() const noexcept { return cntlid_; }
  [[nodiscard]] Connection* admin() const noexcept { return admin_; }
  [[nodiscard]] const std::string& hostnqn() const noexcept { return hostnqn_; }
  [[nodiscard]] bool same_host(const nvme::ConnectData& data) const;

  // Properties (NVMe Base 2.0, 3.1.3).
  [[nodiscard]] nvme::Cap cap() const noexcept;
  [[nodiscard]] nvme::Cc cc() const noexcept { return cc_; }
  [[nodiscard]] nvme::Csts csts() const noexcept { return csts_; }
  // State transition caused by a write to Controller Configuration (CC). On reset, the caller closes the I/O
  // queues.
  enum class CcChange : std::uint8_t { none, enabled, reset, shut_down };
  CcChange write_cc(std::uint32_t value) noexcept;

  // Sets the keep-alive timeout, rounded up to a multiple of kKeepAliveUnitMs. 0 disables the timer.
  void set_keep_alive(std::uint32_t kato_ms, TimePoint now) noexcept;
  [[nodiscard]] std::uint32_t kato_ms() const noexcept { return kato_ms_; }
  void restart_keep_alive(TimePoint now) noexcept { last_keep_alive_ = now; }
  [[nodiscard]] bool keep_alive_expired(TimePoint now) const noexcept;

  // Returns the number of I/O queues that the host may connect, which is also the highest valid queue ID.
  [[nodiscard]] std::uint16_t granted_queues() const noexcept { return granted_queues_; }
  // Returns the last result of grant_queues(), or 0 if it has not been called.
  [[nodiscard]] std::uint16_t promised_queues() const noexcept { return promised_queues_; }
  // Allows the host `wanted` I/O queues, up to the card's `max_queues`. Returns the number granted.
  std::uint16_t grant_queues(std::uint32_t wanted) noexcept;
  void add_queue(std::uint16_t qid, Connection& connection) { queues_[qid] = &connection; }
  void remove_queue(std::uint16_t qid) { queues_.erase(qid); }
  [[nodiscard]] const std::map<std::uint16_t, Connection*>& queues() const noexcept { return queues_; }
  [[nodiscard]] std::map<std::uint16_t, Connection*> take_queues() { return std::exchange(queues_, {}); }
  [[nodiscard]] Connection* queue(std::uint16_t qid) const;

  // Queues an Asynchronous Event Request, or returns false if kMaxAers are already queued. The card never
  // raises events.
  [[nodiscard]] bool queue_aer(std::uint16_t cid);
  // Removes a queued Asynchronous Event Request. Returns false if none has this command ID.
  [[nodiscard]] bool abort_aer(std::uint16_t cid);

  // Time of the last command on any queue, including Keep Alive.
  std::atomic<TimePoint> last_command{TimePoint{}};
  // Secrets by which the host and the card authenticate each other for local reads; see nvme::LocalOffer.
  const nvme::Token host_proof{random_token()};
  const nvme::Token card_proof{random_token()};
  std::uint32_t async_event_config{0};
  std::uint16_t command_set_profile{0};

 private:
  std::uint16_t cntlid_;
  std::uint16_t max_queues_;
  std::uint16_t granted_queues_;
  std::uint16_t promised_queues_{0};
  nvme::Uuid hostid_;
  std::string hostnqn_;
  Connection* admin_;
  nvme::Cc cc_{};
  nvme::Csts csts_{};
  std::uint32_t kato_ms_{0};
  TimePoint last_keep_alive_{};
  std::map<std::uint16_t, Connection*> queues_;
  std::deque<std::uint16_t> pending_aers_;
};

}  // namespace akv::softcard
