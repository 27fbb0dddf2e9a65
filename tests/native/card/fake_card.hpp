// An in-process NVMe/TCP KV target with configurable misbehavior.
#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "card/card_set.hpp"
#include "nvme/connect.hpp"
#include "nvme/identify.hpp"
#include "nvme/kv.hpp"
#include "nvme/registers.hpp"
#include "nvme/uuid.hpp"
#include "transport/scripted_target.hpp"

namespace akv::card::test {

inline constexpr const char* kUuid = "11112222-3333-4444-5555-666677778888";

// May be modified at run time through FakeCard::change().
struct TargetBehavior {
  std::string serial{"CARD0"};
  bool kv_namespace{true};
  bool io_command_sets{true};
  std::uint16_t granted_queues{64};       // returned by Set Features
  std::uint16_t refused_from_queue{999};  // Connect of this queue id and above is refused
  bool hold_io{false};                    // withhold I/O completions
  bool drop_keep_alives{false};
  bool success_flag{false};                         // ends retrieves with C2HData's SUCCESS flag
  bool report_wrong_size{false};                    // Retrieve overstates the value size
  std::optional<std::size_t> wrong_digest_bytes{};  // corrupt the data digest of Retrieves of this size
  std::size_t disconnect_after{0};                  // close after this many C2HData bytes; 0: never
  bool stall_mid_transfer{false};                   // withhold the second half of Retrieve data
  std::uint32_t value_max{1U << 20U};
  std::uint32_t ready_polls{2};            // Property Gets until CSTS.RDY
  std::uint32_t csts{nvme::Csts::kReady};  // CSTS after ready_polls
  std::uint32_t oaes{0};
  std::uint8_t acl{3};
  std::uint32_t event{0};  // DW0 for every AER; 0: never complete them
  bool drop_aborts{false};
};

class FakeCard {
 public:
  explicit FakeCard(TargetBehavior behavior = {})
      : behavior_(std::move(behavior)), target_([this](transport::test::Peer& peer) { serve(peer); }) {}
  ~FakeCard() {
    change([](TargetBehavior& current) { current.hold_io = current.stall_mid_transfer = false; });
    disconnect_all();
    target_.stop();
  }

  [[nodiscard]] CardPath path() const { return {"tcp", target_.host(), target_.port()}; }
  [[nodiscard]] CardSpec spec(const std::string& serial = "CARD0") const {
    return {serial, "nqn.2024-01.io.akv:test", "", {path()}};
  }
  template <typename Change>
  void change(Change make) {
    const std::lock_guard lock(mutex_);
    make(behavior_);
    changed_.notify_all();
  }
  // Closes current connections and returns the count to pass to wait_disconnects().
  std::size_t disconnect_all() {
    const std::lock_guard lock(mutex_);
    for (transport::test::Peer* const peer : peers_)
      peer->shutdown();
    return disconnects_ + peers_.size();
  }
  // Waits up to 20 s for a total of `count` disconnects.
  [[nodiscard]] bool wait_disconnects(std::size_t count) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, std::chrono::seconds(20), [&] { return disconnects_ >= count; });
  }
  [[nodiscard]] std::size_t stored_values() {
    const std::lock_guard lock(mutex_);
    return values_.size();
  }
  // Waits up to 20 s for a total of `count` R2Ts.
  [[nodiscard]] bool wait_r2ts(std::size_t count) {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, std::chrono::seconds(20), [&] { return r2ts_ >= count; });
  }
  // Returns the number of completions withheld by hold_io.
  [[nodiscard]] std::size_t held() {
    const std::lock_guard lock(mutex_);
    return held_;
  }
  [[nodiscard]] std::size_t connects() const noexcept { return connects_; }
  // Returns the number of admin commands received with this opcode.
  [[nodiscard]] std::size_t count(nvme::AdminOpcode opcode) {
    const std::lock_guard lock(mutex_);
    return admin_commands_[opcode];
  }
  [[nodiscard]] std::optional<std::uint32_t> feature(nvme::Feature feature) {
    const std::lock_guard lock(mutex_);
    const auto found = features_.find(feature);
    return found == features_.end() ? std::nullopt : std::optional(found->second);
  }

 private:
  using Peer = transport::test::Peer;
  using Received = transport::test::Received;

  [[nodiscard]] TargetBehavior behavior() {
    const std::lock_guard lock(mutex_);
    return behavior_;
  }

  void serve(Peer& peer) {
    {
      const std::lock_guard lock(mutex_);
      peers_.insert(&peer);
    }
    peer.handshake();
    std::uint32_t polls = 0;
    std::deque<Received> backlog;  // commands that arrived during a Store's transfer
    while (peer.ok()) {
      if (backlog.empty()) backlog.push_back(peer.receive());
      const auto pdu = std::move(backlog.front());
      backlog.pop_front();
      if (!peer.ok() || pdu.header.type != nvme::PduType::capsule_cmd) break;
      const auto sqe = pdu.as<nvme::CapsuleCmd>().sqe;
      if (sqe.opcode == nvme::kFabricsOpcode) {
        on_fabrics(peer, sqe, polls);
      } else if (peer.queue() == 0) {
        on_admin(peer, sqe);
      } else {
        on_io(peer, sqe, pdu.data, backlog);
      }
    }
    const std::lock_guard lock(mutex_);
    peers_.erase(&peer);
    ++disconnects_;
    changed_.notify_all();
  }

  void on_fabrics(Peer& peer, const nvme::Sqe& sqe, std::uint32_t& polls) {
    const auto type = static_cast<nvme::FabricsType>(sqe.nsid & 0xFFU);
    const TargetBehavior current = behavior();
    if (type == nvme::FabricsType::connect) {
      ++connects_;
      peer.set_queue(nvme::parse_connect(sqe).qid);
      const bool refused = peer.queue() >= current.refused_from_queue;
      return peer.respond(sqe.cid, refused ? nvme::kConnectInvalidParameters : nvme::kSuccess, 1);
    }
    if (type == nvme::FabricsType::property_set) return peer.respond(sqe.cid);
    if (nvme::parse_property(sqe).eight_bytes) {
      const auto css = current.io_command_sets ? nvme::Cap::kCssIoCommandSets : nvme::Cap::kCssNvm;
      return peer.respond(sqe.cid, nvme::kSuccess, nvme::make_cap(127, 10, css).raw);
    }
    peer.respond(sqe.cid, nvme::kSuccess, ++polls >= current.ready_polls ? current.csts : 0);
  }

  void on_admin(Peer& peer, const nvme::Sqe& sqe) {
    const TargetBehavior current = behavior();
    const auto opcode = static_cast<nvme::AdminOpcode>(sqe.opcode);
    {
      const std::lock_guard lock(mutex_);
      ++admin_commands_[opcode];
      if (opcode == nvme::AdminOpcode::set_features) features_[nvme::Feature(sqe.cdw10)] = sqe.cdw11;
    }
    switch (opcode) {
      case nvme::AdminOpcode::identify:
        return identify(peer, sqe, current);
      case nvme::AdminOpcode::set_features: {
        const std::uint32_t zero_based = current.granted_queues - 1U;
        return peer.respond(sqe.cid, nvme::kSuccess, zero_based | (zero_based << 16U));
      }
      case nvme::AdminOpcode::keep_alive:
        if (!current.drop_keep_alives) peer.respond(sqe.cid);
        return;
      case nvme::AdminOpcode::async_event_request:
        if (current.event != 0) peer.respond(sqe.cid, nvme::kSuccess, current.event);
        return;
      case nvme::AdminOpcode::get_log_page: {
        const std::vector<std::byte> page(sqe.sgl.length);
        peer.send_data(sqe.cid, 0, page, nvme::kPduLast);
        return peer.respond(sqe.cid);
      }
      case nvme::AdminOpcode::abort:
        return abort(peer, sqe, current);
      default:
        return peer.respond(sqe.cid, nvme::kInvalidOpcode);
    }
  }

  void abort(Peer& peer, const nvme::Sqe& sqe, const TargetBehavior& current) {
    if (current.drop_aborts) return;
    const std::lock_guard lock(mutex_);
    aborted_.insert(static_cast<std::uint16_t>(sqe.cdw10 >> 16U));
    changed_.notify_all();
    peer.respond(sqe.cid);
  }

  template <nvme::WireStruct T>
  static void send_structure(Peer& peer, std::uint16_t cid, const T& structure) {
    peer.send_data(cid, 0, nvme::wire_bytes(structure), nvme::kPduLast);
    peer.respond(cid);
  }

  void identify(Peer& peer, const nvme::Sqe& sqe, const TargetBehavior& current) {
    switch (static_cast<nvme::Cns>(sqe.cdw10 & 0xFFU)) {
      case nvme::Cns::controller: {
        nvme::IdentifyController id;
        nvme::set_padded(id.sn, current.serial);
        id.ioccsz = (sizeof(nvme::Sqe) + 8192) / 16;
        id.mdts = 0;
        id.oaes = current.oaes;
        id.acl = current.acl;
        return send_structure(peer, sqe.cid, id);
      }
      case nvme::Cns::active_namespaces:
      case nvme::Cns::active_namespaces_command_set: {
        nvme::NamespaceList list;
        if (current.kv_namespace) list.nsid[0] = 3;
        return send_structure(peer, sqe.cid, list);
      }
      case nvme::Cns::namespace_descriptors: {
        struct {
          std::uint8_t bytes[nvme::kIdentifyBytes]{};
        } list;
        const std::uint8_t csi[] = {4, 1, 0, 0, nvme::kCsiKeyValue};
        const std::uint8_t uuid[] = {3, 16, 0, 0};
        std::memcpy(list.bytes, csi, sizeof csi);
        std::memcpy(list.bytes + sizeof csi, uuid, sizeof uuid);
        std::memcpy(list.bytes + sizeof csi + sizeof uuid, nvme::parse_uuid(kUuid)->data(), 16);
        return send_structure(peer, sqe.cid, list);
      }
      default: {
        nvme::IdentifyKvNamespace id;
        id.formats[0] = {.key_max_bytes = 16, .value_max_bytes = current.value_max};
        return send_structure(peer, sqe.cid, id);
      }
    }
  }

  void on_io(Peer& peer, const nvme::Sqe& sqe, const std::vector<std::byte>& in_capsule,
             std::deque<Received>& backlog) {
    const auto command = *nvme::parse_kv(sqe);
    std::vector<std::byte> value = in_capsule;
    if (command.opcode == nvme::KvOpcode::store && sqe.sgl.identifier == nvme::kSglTransport &&
        command.size > 0) {
      peer.send_r2t(sqe.cid, 1, 0, command.size);
      {
        const std::lock_guard lock(mutex_);
        ++r2ts_;
        changed_.notify_all();
      }
      while (value.size() < command.size && peer.ok()) {
        auto pdu = peer.receive();
        if (pdu.header.type == nvme::PduType::capsule_cmd) {
          backlog.push_back(std::move(pdu));
        } else {
          value.insert(value.end(), pdu.data.begin(), pdu.data.end());
        }
      }
      if (value.size() < command.size) return;  // disconnected
    }
    {
      std::unique_lock lock(mutex_);
      ++held_;
      changed_.wait_for(lock, std::chrono::seconds(20),
                        [&] { return !behavior_.hold_io || aborted_.contains(sqe.cid); });
      --held_;
      if (aborted_.erase(sqe.cid) > 0) return peer.respond(sqe.cid, nvme::kAbortRequested);
    }
    execute(peer, sqe.cid, command, std::move(value));
  }

  void execute(Peer& peer, std::uint16_t cid, const nvme::KvCommand& command, std::vector<std::byte> value) {
    std::unique_lock lock(mutex_);
    const auto found = values_.find(command.key);
    if (command.opcode == nvme::KvOpcode::store) {
      values_[command.key] = std::move(value);
      return peer.respond(cid);
    }
    if (found == values_.end()) return peer.respond(cid, nvme::dnr(nvme::kKvKeyDoesNotExist));
    if (command.opcode == nvme::KvOpcode::remove) values_.erase(found);
    if (command.opcode != nvme::KvOpcode::retrieve) return peer.respond(cid);
    const std::vector<std::byte> stored = found->second;
    const TargetBehavior current = behavior_;
    lock.unlock();
    const auto sent = std::span(stored).first(std::min<std::size_t>(stored.size(), command.size));
    if (current.disconnect_after != 0) return cut(peer, cid, sent, current.disconnect_after);
    const unsigned success = current.success_flag ? nvme::kPduDataSuccess : 0U;
    if (!sent.empty()) send_value(peer, cid, sent, static_cast<std::uint8_t>(nvme::kPduLast | success));
    if (current.success_flag) return;
    peer.respond(cid, nvme::kSuccess, stored.size() + (current.report_wrong_size ? 100 : 0));
  }

  static nvme::DataPdu data_pdu(std::uint16_t cid, std::span<const std::byte> data, std::uint8_t flags) {
    nvme::DataPdu pdu;
    pdu.common.type = static_cast<std::uint8_t>(nvme::PduType::c2h_data);
    pdu.common.flags = flags;
    pdu.cccid = cid;
    pdu.datal = static_cast<std::uint32_t>(data.size());
    return pdu;
  }

  static void cut(Peer& peer, std::uint16_t cid, std::span<const std::byte> data, std::size_t after) {
    const auto bytes = peer.encode(data_pdu(cid, data, nvme::kPduLast), data);
    peer.send_bytes(std::span(bytes).first(std::min(bytes.size(), after)));
    peer.shutdown();
  }

  void send_value(Peer& peer, std::uint16_t cid, std::span<const std::byte> data, std::uint8_t flags) {
    auto bytes = peer.encode(data_pdu(cid, data, flags), data);
    if (behavior().wrong_digest_bytes == data.size()) bytes.back() ^= std::byte{1};
    peer.send_bytes(std::span(bytes).first(bytes.size() / 2));
    {
      std::unique_lock lock(mutex_);
      changed_.wait_for(lock, std::chrono::seconds(20), [&] { return !behavior_.stall_mid_transfer; });
    }
    peer.send_bytes(std::span(bytes).subspan(bytes.size() / 2));
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  TargetBehavior behavior_;
  std::map<nvme::KvKey, std::vector<std::byte>> values_;
  std::set<Peer*> peers_;
  std::size_t held_{0};
  std::size_t r2ts_{0};
  std::size_t disconnects_{0};
  std::map<nvme::AdminOpcode, std::size_t> admin_commands_;
  std::map<nvme::Feature, std::uint32_t> features_;
  std::set<std::uint16_t> aborted_;
  std::atomic<std::size_t> connects_{0};
  transport::test::ScriptedTarget target_;
};

}  // namespace akv::card::test
