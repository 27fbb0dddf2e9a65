#include "card/card_status.hpp"

#include "base/events.hpp"

namespace akv::card {

std::string_view to_string(CardState state) noexcept {
  switch (state) {
    case CardState::connecting:
      return "connecting";
    case CardState::live:
      return "live";
    case CardState::circuit_open:
      return "circuit-open";
    case CardState::backoff:
      return "backoff";
    case CardState::wrong_serial:
      return "wrong-serial";
    case CardState::no_kv_namespace:
      return "no-kv-namespace";
    case CardState::too_few_queues:
      return "too-few-queues";
    case CardState::stopped:
      return "stopped";
  }
  return "stopped";
}

std::string_view to_string(CardFault fault) noexcept {
  switch (fault) {
    case CardFault::none:
      return "";
    case CardFault::saturated:
      return "saturated";
    case CardFault::slow:
      return "slow";
    case CardFault::command_errors:
      return "command-errors";
    case CardFault::corrupt_values:
      return "corrupt-values";
    case CardFault::wrong_length:
      return "wrong-length";
    case CardFault::no_path:
      return "no-path";
    case CardFault::path_removed:
      return "path-removed";
    case CardFault::unreachable:
      return "unreachable";
    case CardFault::hung:
      return "hung";
    case CardFault::reset:
      return "reset";
    case CardFault::closed:
      return "closed";
    case CardFault::refused:
      return "refused";
    case CardFault::connection_limit:
      return "connection-limit";
    case CardFault::auth_failed:
      return "auth-failed";
    case CardFault::tls_failed:
      return "tls-failed";
    case CardFault::terminated:
      return "terminated";
    case CardFault::wrong_id:
      return "wrong-id";
    case CardFault::wrong_digest:
      return "wrong-digest";
    case CardFault::protocol_error:
      return "protocol-error";
    case CardFault::controller_fatal:
      return "controller-fatal";
    case CardFault::namespaces_changed:
      return "namespaces-changed";
    case CardFault::wrong_serial:
      return "wrong-serial";
    case CardFault::incompatible_version:
      return "incompatible-version";
    case CardFault::no_max_age:
      return "no-max-age";
    case CardFault::no_kv_namespace:
      return "no-kv-namespace";
    case CardFault::too_few_queues:
      return "too-few-queues";
    case CardFault::local_error:
      return "local-error";
  }
  return "";
}

std::string_view to_string(Protection protection) noexcept {
  switch (protection) {
    case Protection::unknown:
      return "";
    case Protection::tls:
      return "tls";
    case Protection::same_host:
      return "same-host";
    case Protection::none:
      return "none";
  }
  return "";
}

CardState state_for(CardFault fault) noexcept {
  switch (fault) {
    case CardFault::wrong_serial:
      return CardState::wrong_serial;
    case CardFault::no_kv_namespace:
      return CardState::no_kv_namespace;
    case CardFault::too_few_queues:
      return CardState::too_few_queues;
    default:
      return CardState::backoff;
  }
}

CardFault to_card_fault(transport::DisconnectReason cause) noexcept {
  using transport::DisconnectReason;
  switch (cause) {
    case DisconnectReason::requested:
      return CardFault::none;
    case DisconnectReason::unreachable:
      return CardFault::unreachable;
    case DisconnectReason::handshake_timeout:
      return CardFault::hung;
    case DisconnectReason::reset:
      return CardFault::reset;
    case DisconnectReason::closed:
      return CardFault::closed;
    case DisconnectReason::wrong_id:
      return CardFault::wrong_id;
    case DisconnectReason::wrong_length:
      return CardFault::wrong_length;
    case DisconnectReason::wrong_digest:
      return CardFault::wrong_digest;
    case DisconnectReason::protocol:
      return CardFault::protocol_error;
    case DisconnectReason::terminated:
      return CardFault::terminated;
    case DisconnectReason::refused:
      return CardFault::refused;
    case DisconnectReason::connection_limit:
      return CardFault::connection_limit;
    case DisconnectReason::auth_failed:
    case DisconnectReason::tls_required:
      return CardFault::auth_failed;
    case DisconnectReason::tls_failed:
      return CardFault::tls_failed;
    case DisconnectReason::local:
      return CardFault::local_error;
  }
  return CardFault::none;
}

CardFault connect_fault(nvme::Status status) noexcept {
  return nvme::status_code(status) == nvme::kConnectControllerBusy ? CardFault::connection_limit
                                                                   : CardFault::refused;
}

CardFault RecentFault::at(TimePoint now) const noexcept {
  constexpr auto kRetentionMs =
      static_cast<std::uint64_t>(std::chrono::duration_cast<std::chrono::milliseconds>(kRetention).count());
  const std::uint64_t last = last_.load(std::memory_order_relaxed);
  const bool expired = milliseconds_of(now) > (last >> kFaultBits) + kRetentionMs;
  return expired ? CardFault::none : static_cast<CardFault>(last & ((1U << kFaultBits) - 1));
}

namespace {

Level level_of(CardState state) noexcept {
  const bool good = state == CardState::live || state == CardState::connecting || state == CardState::stopped;
  return good ? Level::info : Level::warning;
}

}  // namespace

void CardStatus::set_connecting() {
  set(CardState::connecting, std::nullopt, "");
}

void CardStatus::set_live(const std::string& detail) {
  set(CardState::live, CardFault::none, detail);
}

void CardStatus::set_fault(CardFault fault, const std::string& reason) {
  set(state_for(fault), fault, reason);
}

void CardStatus::set_stopped() {
  set(CardState::stopped, CardFault::none, "");
}

void CardStatus::count_attempt() {
  const std::lock_guard lock(mutex_);
  ++attempts_;
}

bool CardStatus::should_log(CardState state, const std::string& reason) const {
  if (!logged_) return true;
  if (state == CardState::connecting) return false;
  return state != logged_state_ || reason != logged_reason_;
}

void CardStatus::set(CardState state, std::optional<CardFault> fault, const std::string& reason) {
  std::string_view fault_name;
  {
    const std::lock_guard lock(mutex_);
    state_ = state;
    if (fault) fault_ = *fault;
    if (state != CardState::live && !reason.empty()) last_error_ = reason;
    if (!should_log(state, reason)) return;
    logged_ = true;
    logged_state_ = state;
    logged_reason_ = reason;
    fault_name = to_string(fault_);
  }
  log_event(level_of(state), "card_state",
            {{"serial", serial_},
             {"state", to_string(state)},
             {"path", path_},
             {"reason", reason},
             {"fault", fault_name}});
}

PathSnapshot CardStatus::snapshot() const {
  const std::lock_guard lock(mutex_);
  return {
      .address = path_, .state = state_, .fault = fault_, .last_error = last_error_, .attempts = attempts_};
}

}  // namespace akv::card
