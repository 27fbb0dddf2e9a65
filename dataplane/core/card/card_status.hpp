// Per-card state and fault, as reported in CardSnapshot.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>

#include "base/clock.hpp"
#include "card/card_set.hpp"
#include "nvme/status.hpp"
#include "transport/transport_error.hpp"

namespace akv::card {

// Returns the state of a card that is out of service because of `fault`.
[[nodiscard]] CardState state_for(CardFault fault) noexcept;
[[nodiscard]] CardFault to_card_fault(transport::DisconnectReason cause) noexcept;
// Returns the fault of a card that failed a Connect with `status`.
[[nodiscard]] CardFault connect_fault(nvme::Status status) noexcept;

// A card's most recent fault. Thread-safe; the last writer wins.
class RecentFault {
 public:
  // A fault stays visible this long, so that status polling sees intermittent faults.
  static constexpr std::chrono::seconds kRetention{10};

  void record(CardFault fault, TimePoint now) noexcept {
    last_.store(milliseconds_of(now) << kFaultBits | static_cast<std::uint64_t>(fault),
                std::memory_order_relaxed);
  }
  [[nodiscard]] CardFault at(TimePoint now) const noexcept;

 private:
  static constexpr unsigned kFaultBits = 8;

  [[nodiscard]] static std::uint64_t milliseconds_of(TimePoint time) noexcept {
    return static_cast<std::uint64_t>(
        std::chrono::duration_cast<std::chrono::milliseconds>(time.time_since_epoch()).count());
  }

  std::atomic<std::uint64_t> last_{0};  // timestamp in ms << kFaultBits | fault
};

// Connection state of one path, written by its controller and readable from any thread. Logs state changes,
// but not repeated attempts that fail for the same reason.
class CardStatus {
 public:
  CardStatus(std::string serial, std::string path) : serial_(std::move(serial)), path_(std::move(path)) {}

  void set_connecting();
  // Marks the path as live. `detail` appears only in the log.
  void set_live(const std::string& detail);
  // Marks the path out of service and saves `reason` as last_error.
  void set_fault(CardFault fault, const std::string& reason);
  void set_stopped();
  void count_attempt();
  // Returns a snapshot in which only address, state, fault, last_error and attempts are set.
  [[nodiscard]] PathSnapshot snapshot() const;

 private:
  void set(CardState state, std::optional<CardFault> fault, const std::string& reason);
  [[nodiscard]] bool should_log(CardState state, const std::string& reason) const;

  const std::string serial_;
  const std::string path_;
  mutable std::mutex mutex_;
  CardState state_{CardState::connecting};
  CardFault fault_{CardFault::none};  // retained during reconnect attempts
  std::string last_error_;
  std::uint64_t attempts_{0};
  bool logged_{false};
  CardState logged_state_{CardState::connecting};
  std::string logged_reason_;
};

}  // namespace akv::card
