// Conformance test fixtures: a synchronous NVMe-oF host and a shell in the target's virtual machine.
#pragma once

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <chrono>
#include <cstdlib>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/unique_fd.hpp"
#include "nvme/connect.hpp"
#include "nvme/identify.hpp"
#include "nvme/registers.hpp"
#include "nvme/status.hpp"
#include "transport/queue_pair.hpp"

namespace akv::lab {

using transport::Command;
using transport::DigestPolicy;
using transport::Direction;
using transport::Response;

// The target may be an emulated machine on a busy host.
inline constexpr std::chrono::seconds kTimeout{60};
inline constexpr const char* kHostNqn =
    "nqn.2014-08.org.nvmexpress:uuid:7f0c2a34-9d52-4f6e-8a0e-5b7d1c3e9f10";
inline constexpr std::uint32_t kBlockBytes = 512;

inline std::string required_env(const char* name) {
  const char* value = std::getenv(name);
  EXPECT_NE(value, nullptr) << name << " is not set; run `make lab`";
  return value == nullptr ? "" : value;
}

// These two properties become the test's row in tests/conformance/linux-nvmet.md.
inline void record_case(const std::string& case_text) {
  ::testing::Test::RecordProperty("case", case_text);
}
inline void record_result(const std::string& result) {
  ::testing::Test::RecordProperty("seen", result);
}

inline std::string describe(const std::optional<Response>& response) {
  return response ? nvme::describe_status(response->cqe.status()) : "no response";
}

// Strips the target's address, which changes between runs.
inline std::string without_address(std::string reason) {
  const auto begin = reason.find("tcp://");
  const auto end = reason.find(": ", begin == std::string::npos ? 0 : begin);
  if (begin != std::string::npos && end != std::string::npos) reason.erase(begin, end + 2 - begin);
  return reason;
}

// Runs shell commands in the guest.
class Guest {
 public:
  Guest() : socket_(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    const std::string path = required_env("AKV_LAB_CONTROL");
    sockaddr_un address{.sun_family = AF_UNIX, .sun_path = {}};
    path.copy(address.sun_path, sizeof address.sun_path - 1);
    const auto* where = reinterpret_cast<const sockaddr*>(&address);
    EXPECT_EQ(::connect(socket_.get(), where, sizeof address), 0) << path;
    const timeval timeout{kTimeout.count(), 0};
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
  }
  // Runs a command that must succeed and returns its output.
  std::string run(const std::string& command) {
    const std::string line = command + "\n";
    EXPECT_EQ(::send(socket_.get(), line.data(), line.size(), MSG_NOSIGNAL),
              static_cast<ssize_t>(line.size()));
    std::string reply;
    std::array<char, 512> piece;
    while (!reply.ends_with(">\n") || reply.rfind("<rc ") == std::string::npos) {
      const ssize_t got = ::recv(socket_.get(), piece.data(), piece.size(), 0);
      EXPECT_GT(got, 0) << "no reply from the guest: " << reply;
      if (got <= 0) return reply;
      reply.append(piece.data(), static_cast<std::size_t>(got));
    }
    EXPECT_TRUE(reply.ends_with("<rc 0>\n")) << command << ": " << reply;
    return reply;
  }
  void take_port_down() { run("rm $port/subsystems/*"); }
  void bring_port_up() { run("ln -s $subsystem $port/subsystems/"); }
  void enable_namespace(unsigned nsid, bool on) {
    run("echo " + std::to_string(on ? 1 : 0) + " >$subsystem/namespaces/" + std::to_string(nsid) + "/enable");
  }

 private:
  UniqueFd socket_;
};

class Queue final : private transport::QueuePairListener {
 public:
  Queue(Reactor& reactor, const transport::QueuePairConfig& config)
      : reactor_(reactor), queue_pair_(transport::make_queue_pair(reactor, config, *this)) {}
  Queue(const Queue&) = delete;
  Queue& operator=(const Queue&) = delete;

  [[nodiscard]] transport::QueuePair& transport() const { return *queue_pair_; }
  [[nodiscard]] bool open() {
    queue_pair_->start();
    return run_until([this] { return open_ || closed; }) && open_;
  }
  // Runs one command. Returns nullopt on disconnect or timeout.
  std::optional<Response> call(const Command& command) {
    constexpr std::uint32_t kTag = 0xFFFF;
    responses.erase(kTag);
    if (!submit(command, kTag)) return std::nullopt;
    if (!run_until([&] { return responses.contains(kTag) || closed; })) return std::nullopt;
    const auto found = responses.find(kTag);
    return found == responses.end() ? std::nullopt : std::optional(found->second);
  }
  [[nodiscard]] bool submit(const Command& command, std::uint32_t tag) {
    const bool taken = queue_pair_->submit(command, tag);
    queue_pair_->flush();
    return taken;
  }
  [[nodiscard]] std::uint16_t command_id(std::uint32_t tag) const {
    const auto id = queue_pair_->command_id(tag);
    EXPECT_TRUE(id) << "no outstanding command has tag " << tag;
    return id.value_or(0);
  }
  template <typename Condition>
  [[nodiscard]] bool run_until(Condition done, std::chrono::milliseconds timeout = kTimeout) {
    const Deadline deadline(monotonic_now(), timeout);
    while (!done() && !deadline.passed(monotonic_now()))
      reactor_.run_once(std::chrono::milliseconds(50));
    return done();
  }

  std::map<std::uint32_t, Response> responses;
  std::optional<std::string> closed;

 private:
  void on_open() noexcept override { open_ = true; }
  void on_response(std::uint32_t tag, const Response& response) noexcept override {
    EXPECT_FALSE(closed) << "completion after close";
    EXPECT_TRUE(responses.emplace(tag, response).second) << "completed twice";
  }
  void on_closed(transport::DisconnectReason /*cause*/, const std::string& reason) noexcept override {
    EXPECT_FALSE(closed) << "closed twice";
    closed = reason;
  }

  Reactor& reactor_;
  bool open_{false};
  std::shared_ptr<transport::QueuePair> queue_pair_;
};

struct HostOptions {
  std::string port{required_env("AKV_LAB_TRSVCID")};  // a proxy's, or the target's
  std::string subsystem_nqn{required_env("AKV_LAB_NQN")};
  std::string host_nqn{kHostNqn};
  DigestPolicy header_digest{DigestPolicy::off};
  DigestPolicy data_digest{DigestPolicy::off};
  std::uint32_t kato_ms{600'000};
  std::uint32_t in_capsule_bytes{0};  // 0: use IOCCSZ
  Transport transport{Transport::tcp};
};

// One controller of the target and any number of its queues.
class Host {
 public:
  explicit Host(HostOptions options = {}) : options_(std::move(options)) {}

  std::unique_ptr<Queue> transport(std::uint32_t depth, std::uint16_t qid = 0) {
    return std::make_unique<Queue>(
        reactor, transport::QueuePairConfig{
                     .address = {required_env("AKV_LAB_TRADDR"), options_.port, options_.transport},
                     .connect_timeout = kTimeout,
                     .qid = qid,
                     .depth = depth,
                     .in_capsule_bytes = in_capsule_bytes,
                     .header_digest = options_.header_digest,
                     .data_digest = options_.data_digest});
  }
  std::optional<Response> connect(Queue& queue, nvme::ConnectCommand command) {
    nvme::ConnectData data;
    data.hostid = {0x61, 0x6B, 0x76, 0x2D, 0x6C, 0x61, 0x62};
    data.cntlid = command.qid == 0 ? nvme::kDynamicController : cntlid;
    EXPECT_TRUE(nvme::set_nqn(data.subnqn, options_.subsystem_nqn));
    EXPECT_TRUE(nvme::set_nqn(data.hostnqn, options_.host_nqn));
    const iovec vector{&data, sizeof data};
    return queue.call({.sqe = nvme::make_connect(command),
                       .direction = Direction::host_to_controller,
                       .data = std::span(&vector, 1),
                       .must_be_in_capsule = true});
  }

  // Connects, enables and identifies the controller. Sets `last_error` and returns false on failure.
  [[nodiscard]] bool bring_up(std::uint16_t queues = 1) {
    admin = transport(31);
    if (!admin->open()) return fail("the connection did not open: " + admin->closed.value_or("timeout"));
    const auto connected = connect(*admin, {.qid = 0, .sqsize = 31, .kato_ms = options_.kato_ms});
    if (!ok(connected)) return fail("Connect: " + describe(connected));
    cntlid = nvme::parse_connect_result(connected->cqe.dw0).cntlid;
    return enable() && identify() && set_queues(queues);
  }
  // Connects an I/O queue. Sets `last_error` and returns null on failure.
  std::unique_ptr<Queue> io_queue(std::uint16_t qid, std::uint16_t depth = 32, std::uint8_t cattr = 0) {
    auto queue = transport(depth, qid);
    if (!queue->open()) {
      last_error = "the connection did not open: " + queue->closed.value_or("timeout");
      return nullptr;
    }
    const auto connected = connect(*queue, {.qid = qid, .sqsize = depth, .cattr = cattr});
    if (!ok(connected)) {
      last_error = "Connect: " + describe(connected) + " " + queue->closed.value_or("");
      return nullptr;
    }
    return queue;
  }
  [[nodiscard]] static bool ok(const std::optional<Response>& response) {
    return response && response->cqe.status() == nvme::kSuccess;
  }

  Reactor reactor;
  std::unique_ptr<Queue> admin;
  std::uint16_t cntlid{0xFFFF};
  nvme::IdentifyController id;
  nvme::Cap cap;
  std::uint32_t in_capsule_bytes{0};
  std::uint16_t granted{0};
  std::string last_error;

 private:
  bool fail(std::string what) {
    last_error = std::move(what);
    if (admin->closed && last_error.find(*admin->closed) == std::string::npos)
      last_error += "; " + *admin->closed;
    return false;
  }
  bool enable() {
    const auto capabilities = admin->call({.sqe = nvme::make_property_get(nvme::Property::cap)});
    if (!ok(capabilities)) return fail("reading CAP: " + describe(capabilities));
    cap.raw = capabilities->cqe.result64();
    const std::uint32_t value = nvme::Cc::kEnable | nvme::Cc::kCssNvm | nvme::Cc::kEntrySizes;
    const auto set = admin->call({.sqe = nvme::make_property_set(nvme::Property::cc, value)});
    if (!ok(set)) return fail("writing CC: " + describe(set));
    const Deadline deadline(monotonic_now(), kTimeout);
    while (!deadline.passed(monotonic_now())) {
      const auto status = admin->call({.sqe = nvme::make_property_get(nvme::Property::csts)});
      if (!ok(status)) return fail("reading CSTS: " + describe(status));
      if (nvme::Csts{status->cqe.dw0}.ready()) return true;
    }
    return fail("CSTS.RDY stays 0");
  }
  bool identify() {
    const iovec vector{&id, sizeof id};
    const auto cns = static_cast<std::uint8_t>(nvme::Cns::controller);
    const auto reply = admin->call({.sqe = nvme::make_identify(cns, 0),
                                    .direction = Direction::controller_to_host,
                                    .data = std::span(&vector, 1)});
    if (!ok(reply)) return fail("Identify: " + describe(reply));
    in_capsule_bytes = options_.in_capsule_bytes != 0 ? options_.in_capsule_bytes
                       : id.icdoff == 0               ? nvme::in_capsule_bytes(id)
                                                      : 0;
    return true;
  }
  bool set_queues(std::uint16_t queues) {
    const auto reply = admin->call({.sqe = nvme::make_set_queues(queues)});
    if (!ok(reply)) return fail("Set Features (Number of Queues): " + describe(reply));
    granted = nvme::granted_queues(reply->cqe.dw0);
    return true;
  }

  const HostOptions options_;
};

inline constexpr std::uint8_t kWrite = 0x01;
inline constexpr std::uint8_t kRead = 0x02;

// Builds a Read or Write. The length of `data` must be a multiple of kBlockBytes.
inline Command block(std::uint8_t opcode, std::span<const iovec> data, std::uint64_t lba,
                     std::uint32_t nsid = 1) {
  std::uint64_t bytes = 0;
  for (const iovec& vector : data)
    bytes += vector.iov_len;
  Command command;
  command.sqe.opcode = opcode;
  command.sqe.nsid = nsid;
  command.sqe.cdw10 = static_cast<std::uint32_t>(lba);
  command.sqe.cdw11 = static_cast<std::uint32_t>(lba >> 32U);
  command.sqe.cdw12 = static_cast<std::uint32_t>(bytes / kBlockBytes) - 1;  // 0's based
  command.direction = opcode == kWrite ? Direction::host_to_controller : Direction::controller_to_host;
  command.data = data;
  return command;
}

}  // namespace akv::lab
