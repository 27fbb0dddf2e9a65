// The frames of docs/reference/protocol.md, and a non-blocking socket that carries them.
#pragma once

#include <sys/socket.h>

#include <bit>
#include <cerrno>
#include <cstring>
#include <deque>
#include <string_view>
#include <system_error>

#include "diagnostics.hpp"

namespace akv::client {

static_assert(std::endian::native == std::endian::little, "structures are sent as they are in memory");

namespace wire {

enum Opcode : uint16_t {
  cancel = 2,
  report,
  put,
  get,
  exists,
  remove,
  stats,
  add_region,
  clear = 12,
  anchor,
  announce
};
enum Status : uint8_t { ok, miss, not_stored, too_large, bad_buffer, too_small, late };
// The reasons that the transport itself reports. The gateway and the caller have more.
enum MissReason : uint16_t { lookup_unavailable = 1, lookup_timeout, lookup_declined };

inline constexpr uint16_t reply_bit = 0x8000, released = 0x800B, error = 0xFFFF;
inline constexpr uint16_t busy = 1;
inline constexpr uint16_t prefix_only = 1;
inline constexpr uint16_t arena_region = 0, inline_region = 0xFFFF;
inline constexpr uint16_t entry_has_headroom = 1;
inline constexpr uint32_t magic = 0x31564B41;  // "AKV1"
inline constexpr size_t key_bytes = 32, headroom_bytes = 64, max_prefix_keys = 65536;

struct Header {
  uint32_t magic = wire::magic, length = 0;
  uint16_t opcode = 0, status = 0;
  uint32_t count = 0;
  uint64_t request_id = 0;
  uint32_t timeout_ms = 0, prefix_count = 0;
};

// Follows the key in a PUT or GET entry.
struct Buffer {
  uint64_t offset;
  uint32_t length;
  uint16_t region, flags;
};

struct Report {
  uint64_t hits_discarded = 0, puts_too_large = 0;
  uint32_t misses = 0, miss_reason = 0;
};

template <typename T>
T load(std::string_view bytes, size_t index = 0) {
  T value;
  std::memcpy(&value, bytes.data() + index * sizeof(T), sizeof(T));
  return value;
}

template <typename T>
char* store(char* out, const T& value) {
  std::memcpy(out, &value, sizeof(T));
  return out + sizeof(T);
}

struct Reply : Header {
  std::string_view body;

  std::string message() const { return std::string(body.substr(0, 1024)); }

  void check_length(size_t expected) const {
    if (body.size() != expected) {
      protocol_error("reply body has " + std::to_string(body.size()) + " bytes instead of " +
                     std::to_string(expected));
    }
  }

  // Returns the gateway's refusal, if any. Throws for a reply that does not match the request.
  std::optional<Error> refusal(Opcode request) const {
    constexpr std::array<const char*, 9> names{nullptr,     "BUSY",        nullptr,
                                               nullptr,     "BAD_REQUEST", "UNSUPPORTED",
                                               "NO_MEMORY", nullptr,       "SHUTTING_DOWN"};
    const bool matches = opcode == (request | reply_bit);
    if (matches && status == 0) {
      return std::nullopt;
    }
    if ((matches || opcode == error) && status < names.size() && names.at(status) != nullptr) {
      return Error{ErrorKind::refused, std::string("gateway replied ") + names.at(status) + ": " + message()};
    }
    protocol_error("opcode " + std::to_string(request) + " got reply " + std::to_string(opcode) +
                   " with status " + std::to_string(status));
  }
};

}  // namespace wire

// Does not own the socket. Methods throw std::system_error if the connection fails.
class Connection {
 public:
  Connection(int socket, size_t max_body) : socket_(socket), max_body_(max_body) {}

  int socket() const { return socket_; }
  bool has_unsent() const { return !outbox_.empty(); }

  // Queues a frame, with `fd` attached if given. The caller fills in the returned body before `flush`.
  char* queue(const wire::Header& header, int fd = -1) {
    outbox_.push_back({Bytes(sizeof header + header.length), 0, fd});
    return wire::store(outbox_.back().bytes.data.get(), header);
  }

  // Sends as much as the socket accepts.
  void flush() {
    while (!outbox_.empty()) {
      Unsent& frame = outbox_.front();
      iovec data{frame.bytes.data.get() + frame.sent, frame.bytes.size - frame.sent};
      alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
      msghdr message{};
      message.msg_iov = &data;
      message.msg_iovlen = 1;
      if (frame.fd >= 0 && frame.sent == 0) {
        message.msg_control = control.data();
        message.msg_controllen = control.size();
        cmsghdr* rights = CMSG_FIRSTHDR(&message);
        rights->cmsg_len = CMSG_LEN(sizeof(int));
        rights->cmsg_level = SOL_SOCKET;
        rights->cmsg_type = SCM_RIGHTS;
        std::memcpy(CMSG_DATA(rights), &frame.fd, sizeof(int));
      }
      frame.sent += transferred(sendmsg(socket_, &message, MSG_NOSIGNAL | MSG_DONTWAIT));
      if (frame.sent < frame.bytes.size) {
        return;
      }
      outbox_.pop_front();
    }
  }

  // Reads once and passes each complete frame to `handle`.
  template <typename Handler>
  void receive(Handler handle) {
    const ssize_t received = recv(socket_, inbox_.data.get() + filled_, inbox_.size - filled_, MSG_DONTWAIT);
    if (received == 0) {
      throw std::system_error(ECONNRESET, std::generic_category(), "connection closed by the gateway");
    }
    std::string_view rest(inbox_.data.get(), filled_ + transferred(received));
    size_t needed = initial_inbox_bytes;
    while (rest.size() >= sizeof(wire::Header)) {
      const auto header = wire::load<wire::Header>(rest);
      if (header.magic != wire::magic || header.length > max_body_) {
        protocol_error("invalid frame header, with a body of " + std::to_string(header.length) + " bytes");
      }
      const size_t size = sizeof header + header.length;
      if (size > rest.size()) {
        needed = std::max(needed, size);
        break;
      }
      handle(wire::Reply{header, rest.substr(sizeof header, header.length)});
      rest.remove_prefix(size);
    }
    filled_ = rest.size();
    if (needed > inbox_.size || inbox_.size > std::max(needed, retained_inbox_bytes)) {
      Bytes resized(needed);
      rest.copy(resized.data.get(), filled_);
      inbox_ = std::move(resized);
    } else if (rest.data() != inbox_.data.get()) {
      std::memmove(inbox_.data.get(), rest.data(), filled_);
    }
  }

 private:
  static constexpr size_t initial_inbox_bytes = 64 << 10, retained_inbox_bytes = 16 << 20;

  // Unlike a vector, this is not zeroed.
  struct Bytes {
    explicit Bytes(size_t bytes) : data(new char[bytes]), size(bytes) {}
    std::unique_ptr<char[]> data;
    size_t size;
  };

  struct Unsent {
    Bytes bytes;
    size_t sent;
    int fd;
  };

  static size_t transferred(ssize_t result) {
    if (result < 0 && errno != EAGAIN && errno != EINTR) {
      throw std::system_error(errno, std::generic_category());
    }
    return result < 0 ? 0 : static_cast<size_t>(result);
  }

  int socket_;
  size_t max_body_;
  std::deque<Unsent> outbox_;
  Bytes inbox_{initial_inbox_bytes};
  size_t filled_ = 0;
};

}  // namespace akv::client
