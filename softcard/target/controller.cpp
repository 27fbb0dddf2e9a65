#include "softcard/target/controller.hpp"

#include <algorithm>

namespace akv::softcard {

Controller::Controller(std::uint16_t cntlid, const CardConfig& config, const nvme::ConnectData& host,
                       Connection* admin)
    : cntlid_(cntlid),
      max_queues_(config.max_queues),
      granted_queues_(config.max_queues),
      hostid_(host.hostid),
      hostnqn_(nvme::get_nqn(host.hostnqn)),
      admin_(admin) {}

bool Controller::same_host(const nvme::ConnectData& data) const {
  return data.hostid == hostid_ && nvme::get_nqn(data.hostnqn) == hostnqn_;
}

nvme::Cap Controller::cap() const noexcept {
  constexpr std::uint8_t ready_within = 10;  // in units of 500 ms
  return nvme::make_cap(kMaxQueueEntries - 1, ready_within, nvme::Cap::kCssIoCommandSets);
}

Controller::CcChange Controller::write_cc(std::uint32_t value) noexcept {
  const nvme::Cc before = std::exchange(cc_, nvme::Cc{value});
  if (before.enabled() && !cc_.enabled()) {
    csts_ = {};
    pending_aers_.clear();
    return CcChange::reset;
  }
  if (!before.enabled() && cc_.enabled()) {
    constexpr std::uint32_t configuration = nvme::Cc::kEntrySizes | nvme::Cc::kCssAllCommandSets;
    // Mask of the fields to check: the queue entry sizes, the command sets (CSS) and the page size (MPS).
    constexpr std::uint32_t fields = 0x00FF0000U | (7U << 4U) | (0xFU << 7U);
    csts_.raw = (value & fields) == configuration ? nvme::Csts::kReady : nvme::Csts::kFatal;
    return CcChange::enabled;
  }
  if (!before.shutdown_requested() && cc_.shutdown_requested()) {
    csts_.raw |= nvme::Csts::kShutdownComplete;
    return CcChange::shut_down;
  }
  return CcChange::none;
}

void Controller::set_keep_alive(std::uint32_t kato_ms, TimePoint now) noexcept {
  const std::uint64_t units = (std::uint64_t{kato_ms} + kKeepAliveUnitMs - 1) / kKeepAliveUnitMs;
  kato_ms_ = static_cast<std::uint32_t>(std::min<std::uint64_t>(units * kKeepAliveUnitMs, 0xFFFFFFFFU));
  last_keep_alive_ = now;
}

bool Controller::keep_alive_expired(TimePoint now) const noexcept {
  return kato_ms_ != 0 && now - last_keep_alive_ > std::chrono::milliseconds(kato_ms_);
}

std::uint16_t Controller::grant_queues(std::uint32_t wanted) noexcept {
  granted_queues_ = static_cast<std::uint16_t>(std::min<std::uint32_t>(wanted, max_queues_));
  promised_queues_ = granted_queues_;
  return granted_queues_;
}

Connection* Controller::queue(std::uint16_t qid) const {
  const auto found = queues_.find(qid);
  return found == queues_.end() ? nullptr : found->second;
}

bool Controller::queue_aer(std::uint16_t cid) {
  if (pending_aers_.size() >= kMaxAers) return false;
  pending_aers_.push_back(cid);
  return true;
}

bool Controller::abort_aer(std::uint16_t cid) {
  return std::erase(pending_aers_, cid) > 0;
}

}  // namespace akv::softcard
