// Fuzzes the software target over up to three connections. After they close, it must not leak connections,
// controllers or receive budget.
#include <optional>
#include <vector>

#include "base/events.hpp"
#include "input.hpp"
#include "loopback.hpp"
#include "nvme/kv.hpp"
#include "softcard/store/memory_store.hpp"
#include "softcard/target/target.hpp"

namespace akv::fuzz {
namespace {

constexpr const char* kNqn = "nqn.2024-01.org.akv:fuzz";

softcard::CardConfig config(std::uint8_t flags) {
  softcard::CardConfig config;
  config.id = "xdp0";
  config.serial = "L0P0";
  config.nqn = kNqn;
  config.capacity = 1U << 20U;
  config.max_value_bytes = 64U << 10U;
  config.threads = 1;  // keeps a run deterministic
  config.max_queues = 2;
  config.max_connections = 4;
  config.in_capsule_bytes = (flags & 8U) != 0 ? 4096U : 128U << 10U;
  config.buffer_bytes = (flags & 1U) != 0 ? 64U << 10U : 1U << 20U;
  return config;
}

// A host connection that sends mostly well-formed PDUs.
class Host {
 public:
  explicit Host(std::uint16_t port) : socket_(connect_to(port)) {}

  void handshake(std::uint8_t flags) {
    nvme::IcReq request;
    request.dgst = flags & 3U;
    request.hpda = static_cast<std::uint8_t>((flags & 4U) != 0 ? 3 : 0);
    framing_ = {.hdgst = (flags & 1U) != 0, .ddgst = (flags & 2U) != 0};
    socket_.send(nvme::wire_bytes(request));
  }
  void connect(std::uint16_t qid, std::uint16_t cntlid) {
    nvme::ConnectData data;
    data.cntlid = qid == 0 ? nvme::kDynamicController : cntlid;
    static_cast<void>(nvme::set_nqn(data.subnqn, kNqn));
    static_cast<void>(nvme::set_nqn(data.hostnqn, "nqn.2024-01.org.akv:host"));
    capsule(nvme::make_connect({.qid = qid, .sqsize = 31, .kato_ms = 5000}), nvme::wire_bytes(data));
  }
  void enable() {
    capsule(nvme::make_property_set(nvme::Property::cc,
                                    nvme::Cc::kEnable | nvme::Cc::kCssAllCommandSets | nvme::Cc::kEntrySizes),
            {});
  }
  void key_value(Input& input) {
    const auto selector = input.number<std::uint8_t>();
    constexpr std::array kOpcodes{nvme::KvOpcode::store, nvme::KvOpcode::retrieve, nvme::KvOpcode::list,
                                  nvme::KvOpcode::remove, nvme::KvOpcode::exist};
    nvme::KvCommand command{.opcode = kOpcodes[selector % kOpcodes.size()],
                            .options = static_cast<std::uint8_t>(selector / 8U % 8U)};
    command.size = input.number<std::uint16_t>() * ((selector & 0x80U) != 0 ? 3U : 1U);
    command.key = *nvme::make_kv_key(std::array{static_cast<std::byte>(1 + selector % 4U)});
    const bool store = command.opcode == nvme::KvOpcode::store;
    const bool in_capsule = store && command.size <= 4096 && (selector & 0x40U) == 0;
    const std::vector<std::byte> value(in_capsule ? command.size : 0, static_cast<std::byte>(selector));
    const auto sgl = in_capsule ? nvme::in_capsule_sgl(command.size) : nvme::transport_sgl(command.size);
    capsule(nvme::make_kv(command, softcard::kNamespaceId, sgl), value);
  }
  // Sends in-capsule data whose length may disagree with the command or exceed IOCCSZ.
  void large_capsule(Input& input) {
    const auto selector = input.number<std::uint8_t>();
    const std::uint32_t size = input.number<std::uint16_t>() * 3U;
    nvme::KvCommand command{.opcode = (selector & 7U) != 0 ? nvme::KvOpcode::store : nvme::KvOpcode::exist};
    command.size = (selector & 8U) != 0 ? size : input.number<std::uint16_t>();
    command.key = *nvme::make_kv_key(std::array{static_cast<std::byte>(1 + selector % 4U)});
    const auto sgl = (selector & 0x10U) != 0 ? nvme::in_capsule_sgl(size) : nvme::transport_sgl(size);
    capsule(nvme::make_kv(command, softcard::kNamespaceId, sgl), std::vector<std::byte>(size));
  }
  void command(Input& input) {
    std::array<std::byte, sizeof(nvme::Sqe)> raw{};
    const auto sqe = nvme::make_identify(input.number<std::uint8_t>(), input.number<std::uint8_t>() % 3U, 1);
    nvme::write_wire(raw, sqe);
    const std::size_t at = input.number<std::uint8_t>() % raw.size();
    const auto patch = input.bytes(std::min<std::size_t>(input.number<std::uint8_t>(), raw.size() - at));
    std::ranges::copy(patch, raw.begin() + static_cast<long>(at));
    capsule(nvme::read_wire<nvme::Sqe>(raw), {});
  }
  // Sends H2CData with a small TTAG, which is likely to be valid.
  void data(Input& input) {
    nvme::DataPdu pdu;
    pdu.common.flags = input.number<std::uint8_t>() & nvme::kPduLast;
    pdu.ttag = input.number<std::uint8_t>() % 8U;
    pdu.cccid = input.number<std::uint8_t>() % 16U;
    pdu.datao = input.number<std::uint16_t>();
    const std::vector<std::byte> bytes(input.number<std::uint16_t>());
    pdu.datal = static_cast<std::uint32_t>(bytes.size());
    send_pdu(socket_, pdu, bytes, framing_);
  }
  void raw(Input& input) { socket_.send(input.bytes(input.number<std::uint16_t>() % 2048U)); }
  void drain() {
    socket_.receive([](std::span<const std::byte>) {});
  }

 private:
  void capsule(nvme::Sqe sqe, std::span<const std::byte> data) {
    sqe.cid = ++last_cid_ % 16U;
    send_pdu(socket_, nvme::CapsuleCmd{.sqe = sqe}, data, framing_);
  }

  Socket socket_;
  nvme::Framing framing_;
  std::uint16_t last_cid_{0};
};

class Run {
 public:
  explicit Run(std::uint8_t flags)
      : config_(config(flags)),
        store_(config_.capacity, config_.max_value_bytes),
        target_(
            reactor_, config_, store_,
            [this](Reactor&) { return std::make_unique<softcard::InlineStore>(store_); }, faults_) {
    port_ = target_.listen(Address::parse("127.0.0.1:0")).port();
    if ((flags & 2U) != 0) return;
    for (std::uint16_t qid = 0; qid < 2; ++qid)
      set_up(qid, flags);
  }

  void step(Input& input) {
    const auto selector = input.number<std::uint8_t>();
    auto& host = hosts_[selector / 16U % hosts_.size()];
    if (!host) {
      host.emplace(port_);
      pump();
    }
    switch (selector % 16) {
      case 0:
        return host->raw(input);
      case 1:
        host->handshake(input.number<std::uint8_t>());
        break;
      case 2:
        host->connect(input.number<std::uint8_t>() % 4U, input.number<std::uint8_t>());
        break;
      case 3:
        host->enable();
        break;
      case 4:
        host->command(input);
        break;
      case 5:
        host.reset();
        break;
      case 6:
        host->data(input);
        break;
      case 7:
        host->large_capsule(input);
        break;
      default:
        host->key_value(input);
    }
    pump();
  }

  void finish() {
    for (auto& host : hosts_)
      host.reset();
    for (int i = 0; i < 1000 && target_.connections() != 0; ++i)
      reactor_.run_once(std::chrono::milliseconds(1));
    check(target_.connections() == 0, "no leaked connection");
    check(target_.controllers() == 0, "no leaked controller");
    const auto& [reads, transfers, capsules] = target_.budgets();
    check(reads.used() + transfers.used() + capsules.used() == 0, "no leaked buffer memory");
    check(store_.stats().bytes <= config_.capacity, "the store is within its capacity");
  }

 private:
  void set_up(std::uint16_t qid, std::uint8_t flags) {
    auto& host = hosts_[qid];
    host.emplace(port_);
    host->handshake(flags >> 4U);
    host->connect(qid, 1);
    if (qid == 0) host->enable();
    pump();
  }
  void pump() {
    for (int i = 0; i < 2; ++i)
      reactor_.run_once(std::chrono::milliseconds(0));
    const auto& budgets = target_.budgets();
    const auto limit = config_.buffer_bytes + 2 * std::uint64_t{config_.max_value_bytes};
    check(budgets.transfers.used() + budgets.capsules.used() <= limit,
          "memory of values being received is bounded");
    for (auto& host : hosts_) {
      if (host) host->drain();
    }
  }

  Reactor reactor_;
  softcard::CardConfig config_;
  softcard::MemoryStore store_;
  softcard::FaultInjector faults_;
  softcard::Target target_;
  std::uint16_t port_{0};
  std::array<std::optional<Host>, 3> hosts_;
};

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  [[maybe_unused]] static const auto previous_sink =
      akv::set_event_sink(std::make_shared<akv::EventQueue>(1));
  akv::fuzz::Input input(data, size);
  akv::fuzz::Run run(input.number<std::uint8_t>());
  while (!input.empty())
    run.step(input);
  run.finish();
  return 0;
}
