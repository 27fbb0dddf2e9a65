// Frame builders, a single-threaded gateway and a wire-level client for tests.
#pragma once

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <numeric>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/bytes.hpp"
#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "gateway/protocol/wire.hpp"
#include "gateway/scripted_cards.hpp"
#include "gateway/session/shared_state.hpp"
#include "gateway/worker.hpp"
#include "kv/keys.hpp"

namespace akv::gateway::test {

using namespace std::chrono_literals;
using wire::EntryStatus;
using wire::FrameStatus;
using wire::Opcode;

using Keys = std::vector<unsigned>;  // arguments of key_of()

struct Reply {
  wire::Header header;
  Bytes body;

  [[nodiscard]] wire::FrameStatus status() const { return static_cast<wire::FrameStatus>(header.status); }
  [[nodiscard]] std::string text() const { return {reinterpret_cast<const char*>(body.data()), body.size()}; }
  template <std::unsigned_integral T>
  [[nodiscard]] T number(std::size_t offset) const {
    if (offset + sizeof(T) > body.size()) throw std::out_of_range("reply too short");
    return load_le<T>(body.data() + offset);
  }
  [[nodiscard]] bool is(Opcode opcode) const {
    return header.opcode == (static_cast<std::uint16_t>(opcode) | wire::kReply);
  }
  [[nodiscard]] EntryStatus entry(std::size_t index) const {
    const std::size_t stride = is(Opcode::get) ? wire::kGetReplyEntryBytes : 4;
    return static_cast<EntryStatus>(number<std::uint32_t>(index * stride));
  }
  // The concatenated values of an inline GET.
  [[nodiscard]] Bytes values() const {
    return {body.begin() + static_cast<long>(header.count * wire::kGetReplyEntryBytes), body.end()};
  }
};

template <std::unsigned_integral T>
void append(Bytes& to, T value) {
  const std::size_t position = to.size();
  to.resize(position + sizeof value);
  store_le(to.data() + position, value);
}

inline void append(Bytes& to, std::span<const std::byte> bytes) {
  to.insert(to.end(), bytes.begin(), bytes.end());
}

inline Bytes key_of(unsigned number) {
  Bytes key(32);
  store_le(key.data(), std::uint64_t{number} * 0x9E3779B97F4A7C15U);
  store_le(key.data() + 24, std::uint64_t{number});
  return key;
}

inline Bytes payload_of(std::size_t size, unsigned seed) {
  Bytes bytes(size);
  std::uint32_t state = seed * 2654435761U + 1;
  for (auto& byte : bytes) {
    state = state * 1664525U + 1013904223U;
    byte = static_cast<std::byte>(state >> 24U);
  }
  return bytes;
}

inline Bytes frame(wire::Opcode opcode, const Bytes& body, std::uint32_t count, std::uint64_t id,
                   std::uint16_t status = 0) {
  Bytes bytes(wire::kHeaderBytes);
  wire::encode_header({.body_len = static_cast<std::uint32_t>(body.size()),
                       .opcode = static_cast<std::uint16_t>(opcode),
                       .status = status,
                       .count = count,
                       .request_id = id},
                      std::span(bytes).first<wire::kHeaderBytes>());
  append(bytes, body);
  return bytes;
}

// Builds the entry table of a PUT or GET.
struct Entries {
  Entries& add(const Bytes& key, std::uint64_t offset, std::uint32_t length,
               std::uint16_t region = wire::kRegionArena, std::uint16_t flags = 0) {
    append(body, key);
    append(body, offset);
    append(body, length);
    append(body, region);
    append(body, flags);
    ++count;
    return *this;
  }
  Bytes body;
  std::uint32_t count{0};
};

inline Bytes hello_body(std::uint64_t arena_bytes, std::string_view name = "default",
                        std::uint32_t extra_features = 0) {
  Bytes body;
  append(body, wire::kVersion);
  append(body, wire::kVersion);
  append(body, std::uint32_t{arena_bytes != 0} | extra_features);
  append(body, arena_bytes);
  body.resize(body.size() + 64);
  append(body, static_cast<std::uint16_t>(name.size()));
  append(body, as_byte_span(name));
  return body;
}

inline Keys key_range(unsigned first, unsigned count) {
  Keys keys(count);
  std::iota(keys.begin(), keys.end(), first);
  return keys;
}

// The concatenated values that inline_put() stores under `keys`.
inline Bytes values_of(const Keys& keys, std::uint32_t length) {
  Bytes values;
  for (const unsigned key : keys)
    append(values, payload_of(length, key));
  return values;
}

inline Entries inline_entries(const Keys& keys, std::uint32_t length) {
  Entries entries;
  for (const unsigned key : keys)
    entries.add(key_of(key), 0, length, wire::kRegionInline);
  return entries;
}

inline Bytes with_timeout(Bytes request, std::chrono::milliseconds timeout) {
  store_le(request.data() + 24, static_cast<std::uint32_t>(timeout.count()));
  return request;
}

inline Bytes with_status(Bytes request, std::uint16_t status) {
  store_le(request.data() + 10, status);
  return request;
}

inline Bytes for_tenant(Bytes request, std::string_view tenant) {
  append(request, as_byte_span(tenant));
  append(request, static_cast<std::uint8_t>(tenant.size()));
  store_le(request.data() + 4, static_cast<std::uint32_t>(request.size() - wire::kHeaderBytes));
  const auto status = static_cast<std::uint16_t>(load_le<std::uint16_t>(request.data() + 10) | wire::kTenant);
  return with_status(std::move(request), status);
}

inline Bytes with_prefix_count(Bytes request, std::size_t count) {
  store_le(request.data() + 28, static_cast<std::uint32_t>(count));
  return request;
}

inline Bytes inline_put(const Keys& keys, std::uint32_t length, std::uint64_t id, const Keys& prefix = {}) {
  Entries entries = inline_entries(keys, length);
  for (const unsigned key : prefix)
    append(entries.body, key_of(key));
  append(entries.body, values_of(keys, length));
  return with_prefix_count(frame(Opcode::put, entries.body, entries.count, id), prefix.size());
}

inline Bytes inline_get(const Keys& keys, std::uint32_t length, std::uint64_t id) {
  const Entries entries = inline_entries(keys, length);
  return frame(Opcode::get, entries.body, entries.count, id);
}

// An EXISTS, DELETE or ANCHOR request.
inline Bytes keys_frame(Opcode opcode, const Keys& keys, std::uint64_t id, std::uint16_t status = 0,
                        const Keys& prefix = {}) {
  Bytes body;
  for (const Keys* part : {&keys, &prefix}) {
    for (const unsigned key : *part)
      append(body, key_of(key));
  }
  return with_prefix_count(frame(opcode, body, static_cast<std::uint32_t>(keys.size()), id, status),
                           prefix.size());
}

inline Bytes cancel_frame(std::uint64_t id) {
  return frame(Opcode::cancel, {}, 0, id);
}

// Joins frames so that the gateway reads all of them before any card command completes.
inline Bytes pipeline(const std::vector<Bytes>& frames) {
  Bytes bytes;
  for (const Bytes& request : frames)
    append(bytes, request);
  return bytes;
}

// No request expires on a slow machine, and no periodic poll hides a lost wake-up.
inline Limits test_limits() {
  Limits limits;
  limits.io_timeout = limits.lookup_timeout = limits.tick = limits.refresh_interval = 1h;
  return limits;
}

inline constexpr std::uint32_t kNumDbs = 128;
inline const std::vector<std::string> kAllCards{"C0", "C1", "C2", "C3"};

inline std::shared_ptr<Routing> make_routing(const std::vector<std::string>& serials,
                                             std::uint32_t num_dbs = kNumDbs) {
  auto routing = std::make_shared<Routing>();
  routing->num_dbs = num_dbs;
  for (Slot slot = 0; slot < serials.size(); ++slot) {
    routing->routable[slot] = serials[slot];
    routing->planned |= mask_of(slot);
  }
  return routing;
}

// Runs the reactor until `done` returns true. Returns false after 20 seconds.
inline bool run_until(Reactor& reactor, const std::function<bool()>& done) {
  const auto deadline = Clock::now() + 20s;
  while (!done()) {
    if (Clock::now() > deadline) return false;
    reactor.run_once(1ms);
  }
  return true;
}

struct CryptoInit {
  CryptoInit() { kv::init_crypto(); }
};

// One worker that runs on the test's thread. Only card C0 is routable at first.
class Harness : private CryptoInit {
 public:
  explicit Harness(Limits limits = test_limits(), Secrets secrets = {},
                   std::uint64_t memory_bytes = 1U << 20U)
      : shared(limits, std::move(secrets), memory_bytes, 1), worker(0, shared), cards({&worker.reactor()}) {
    worker.connect(cards, {&worker});
    route({"C0"});
  }

  void route(const std::vector<std::string>& serials, std::uint32_t num_dbs = kNumDbs) {
    worker.set_routing(make_routing(serials, num_dbs));
  }
  [[nodiscard]] std::uint64_t counter(Counter name) const { return shared.counters[0].get(name); }
  ScriptedQueue& queue(std::size_t card = 0) { return cards.queues.at(card); }

  bool run_until(const std::function<bool()>& done) { return test::run_until(worker.reactor(), done); }
  void run_loop(int iterations = 3) {
    for (int i = 0; i < iterations; ++i)
      worker.reactor().run_once(0ms);
  }
  // Completes all card commands, and returns true once no session, request or copy holds memory.
  bool drain() {
    return run_until([this] {
      for (ScriptedQueue& card : cards.queues)
        card.drain();
      return worker.idle() && shared.sessions.load() == 0 && shared.prefix_copies.load() == 0 &&
             shared.backlog.keys->used() == 0 && shared.arena->used() == 0 &&
             shared.inline_memory->used() == 0 && shared.regions->used() == 0;
    });
  }

  SharedState shared;
  Worker worker;
  ScriptedCards cards;
};

// Sends only the first byte, with the descriptors attached. Returns false on failure.
inline bool send_descriptors(int socket, const std::vector<int>& descriptors,
                             std::span<const std::byte> bytes) {
  iovec vector{const_cast<std::byte*>(bytes.data()), 1};
  std::vector<char> control(CMSG_SPACE(descriptors.size() * sizeof(int)));
  msghdr message{};
  message.msg_iov = &vector;
  message.msg_iovlen = 1;
  message.msg_control = control.data();
  message.msg_controllen = control.size();
  cmsghdr* const header = CMSG_FIRSTHDR(&message);
  header->cmsg_level = SOL_SOCKET;
  header->cmsg_type = SCM_RIGHTS;
  header->cmsg_len = CMSG_LEN(descriptors.size() * sizeof(int));
  std::memcpy(CMSG_DATA(header), descriptors.data(), descriptors.size() * sizeof(int));
  return ::sendmsg(socket, &message, MSG_NOSIGNAL) == 1;
}

// A client on a socket pair. Its calls run the worker's reactor while they wait.
class TestClient {
 public:
  // A non-zero `send_buffer_bytes` sets SO_SNDBUF on the gateway's end.
  explicit TestClient(Harness& harness, bool local = true, int send_buffer_bytes = 0)
      : TestClient(harness.worker, local, send_buffer_bytes) {}
  explicit TestClient(Worker& worker, bool local = true, int send_buffer_bytes = 0)
      : reactor_(worker.reactor()) {
    int pair[2];
    if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, pair) != 0)
      throw std::runtime_error("socketpair failed");
    socket_.reset(pair[0]);
    if (send_buffer_bytes != 0)
      ::setsockopt(pair[1], SOL_SOCKET, SO_SNDBUF, &send_buffer_bytes, sizeof send_buffer_bytes);
    worker.adopt(ClientSocket(UniqueFd(pair[1]), local));
  }

  void send(std::span<const std::byte> bytes) {
    while (!bytes.empty()) {
      const ssize_t sent = ::send(socket_.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL);
      if (sent > 0) bytes = bytes.subspan(static_cast<std::size_t>(sent));
      if (sent < 0 && errno != EAGAIN) return;
      reactor_.run_once(0ms);
    }
  }
  void send_with_descriptors(const std::vector<int>& descriptors, std::span<const std::byte> bytes) {
    if (send_descriptors(socket_.get(), descriptors, bytes)) send(bytes.subspan(1));
  }
  // Reads available bytes and descriptors. Returns false at the end of the stream.
  bool receive() {
    std::byte buffer[65'536];
    iovec vector{buffer, sizeof buffer};
    alignas(cmsghdr) char control[CMSG_SPACE(4 * sizeof(int))];
    msghdr message{};
    message.msg_iov = &vector;
    message.msg_iovlen = 1;
    message.msg_control = control;
    message.msg_controllen = sizeof control;
    const ssize_t count = ::recvmsg(socket_.get(), &message, MSG_CMSG_CLOEXEC);
    if (count < 0) return errno == EAGAIN;
    if (cmsghdr* const header = CMSG_FIRSTHDR(&message); header != nullptr) {
      int fds[4]{-1, -1, -1, -1};
      std::memcpy(fds, CMSG_DATA(header), header->cmsg_len - CMSG_LEN(0));
      arena_fd.reset(fds[0]);
      pidfd.reset(fds[1]);
      release_socket.reset(fds[2]);
      fence.reset(fds[3]);
      fd_offset = received.size();
    }
    received.insert(received.end(), buffer, buffer + count);
    return count != 0;
  }
  // Waits for the next frame. Returns nullopt on timeout or at the end of the stream.
  std::optional<Reply> reply() {
    std::optional<Reply> next;
    run_until(reactor_, [&] {
      const bool open = receive();
      next = pop_frame();
      return next.has_value() || !open;
    });
    return next;
  }
  std::optional<Reply> call(std::span<const std::byte> request) {
    send(request);
    return reply();
  }
  bool closed() {
    return run_until(reactor_, [&] { return !receive(); });
  }
  void disconnect() { socket_.reset(); }
  [[nodiscard]] int fd() const { return socket_.get(); }

  std::optional<Reply> hello(std::uint64_t arena_bytes, std::string_view name = "default",
                             std::uint32_t extra_features = 0) {
    return call(frame(wire::Opcode::hello, hello_body(arena_bytes, name, extra_features), 0, 1));
  }

  Bytes received;
  UniqueFd arena_fd;
  UniqueFd pidfd;
  UniqueFd release_socket;
  UniqueFd fence;
  std::size_t fd_offset{~std::size_t{0}};  // position in `received` at which they arrived

 private:
  std::optional<Reply> pop_frame() {
    if (received.size() < wire::kHeaderBytes) return std::nullopt;
    const auto header = wire::decode_header(std::span(received).first<wire::kHeaderBytes>());
    if (!header || received.size() < wire::kHeaderBytes + header->body_len) return std::nullopt;
    const auto start = received.begin() + static_cast<long>(wire::kHeaderBytes);
    Reply reply{.header = *header, .body = {start, start + header->body_len}};
    received.erase(received.begin(), start + header->body_len);
    return reply;
  }

  Reactor& reactor_;
  UniqueFd socket_;
};

}  // namespace akv::gateway::test
