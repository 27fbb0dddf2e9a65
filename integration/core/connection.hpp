// A non-blocking socket that carries the frames of wire_format.hpp.
#pragma once

#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <deque>
#include <string_view>
#include <system_error>

#include "diagnostics.hpp"
#include "wire_format.hpp"

namespace akv::client {

using wire::EntryStatus;
using wire::MissReason;
using wire::Opcode;

// Returns the numeric value of an enumerator, as sent on the wire.
template <typename Enum>
constexpr auto code(Enum value) {
  return static_cast<std::underlying_type_t<Enum>>(value);
}

// A frame from the gateway. `body` is valid only while the frame is being handled.
struct Reply : wire::Header {
  std::string_view body;

  bool answers(Opcode request) const { return opcode == (code(request) | wire::kReply); }
  std::string message() const { return std::string(body.substr(0, 1024)); }

  // Reads element `index` of the body, taken as an array of T. The caller has checked the length.
  template <typename T>
  T at(size_t index) const {
    return wire::load<T>(body.data() + index * sizeof(T));
  }

  // Throws a protocol error unless the body has `expected` bytes.
  void check_length(size_t expected) const {
    if (body.size() != expected) {
      protocol_error("reply body has " + std::to_string(body.size()) + " bytes instead of " +
                     std::to_string(expected));
    }
  }

  bool is_unsupported() const {
    return opcode == wire::kErrorOpcode && status == code(wire::FrameStatus::unsupported);
  }

  Error unsupported_error() const {
    return {ErrorKind::incompatible, "gateway replied UNSUPPORTED: " + message() +
                                         ". It accepted wire version " + std::to_string(wire::kVersion) +
                                         " but lacks a part of it, so its build is older than this client's; "
                                         "compare `akv-dataplane --version` "
                                         "with `python -m akv_client --version`, and upgrade the gateway"};
  }

  // Returns the gateway's refusal, if any. Throws a protocol error for a reply that does not match the
  // request.
  std::optional<Error> refusal(Opcode request) const {
    if (answers(request) && status == code(wire::FrameStatus::ok)) {
      return std::nullopt;
    }
    if (is_unsupported()) {
      return unsupported_error();
    }
    const char* name = refusal_name();
    if (name != nullptr && (answers(request) || opcode == wire::kErrorOpcode)) {
      return Error{ErrorKind::refused, std::string("gateway replied ") + name + ": " + message()};
    }
    protocol_error("opcode " + std::to_string(code(request)) + " got reply " + std::to_string(opcode) +
                   " with status " + std::to_string(status));
  }

  // Returns the name of the status if it is a refusal, or null otherwise.
  const char* refusal_name() const {
    switch (static_cast<wire::FrameStatus>(status)) {
      case wire::FrameStatus::busy:
        return "BUSY";
      case wire::FrameStatus::bad_request:
        return "BAD_REQUEST";
      case wire::FrameStatus::unsupported:
        return "UNSUPPORTED";
      case wire::FrameStatus::no_memory:
        return "NO_MEMORY";
      case wire::FrameStatus::shutting_down:
        return "SHUTTING_DOWN";
      case wire::FrameStatus::tenant_refused:
        return "TENANT_REFUSED";
      default:
        return nullptr;
    }
  }
};

// A Connection does not own its socket, never blocks and is not thread-safe. Methods throw std::system_error
// if the connection fails.
class Connection {
 public:
  Connection(int socket, size_t max_body) : socket_(socket), max_body_(max_body) {}

  int socket() const { return socket_; }
  bool has_unsent() const { return !outbox_.empty(); }

  // Queues a frame, with `fd` attached if given. The caller fills in the returned body before `flush`.
  char* queue(const wire::Header& header, int fd = -1) {
    outbox_.push_back({Bytes(sizeof header + header.body_len), 0, fd});
    return wire::store(outbox_.back().bytes.data.get(), header);
  }

  // Like `queue`, for a request that applies to `tenant` unless that is empty.
  char* queue_for(std::string_view tenant, wire::Header header) {
    if (tenant.empty()) {
      return queue(header);
    }
    const size_t name_offset = header.body_len;
    header.status |= wire::kTenant;
    header.body_len += static_cast<uint32_t>(tenant.size() + 1);
    char* body = queue(header);
    wire::store(std::ranges::copy(tenant, body + name_offset).out, static_cast<uint8_t>(tenant.size()));
    return body;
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

  // Reads once and passes each complete Reply to `handle`. Throws a protocol error for an invalid header.
  template <typename Handler>
  void receive(Handler handle) {
    const ssize_t received = recv(socket_, inbox_.data.get() + filled_, inbox_.size - filled_, MSG_DONTWAIT);
    if (received == 0) {
      throw std::system_error(ECONNRESET, std::generic_category(), "connection closed by the gateway");
    }
    std::string_view rest(inbox_.data.get(), filled_ + transferred(received));
    size_t needed = initial_inbox_bytes;
    while (rest.size() >= sizeof(wire::Header)) {
      const auto header = wire::load<wire::Header>(rest.data());
      if (header.magic != wire::kMagic || header.body_len > max_body_) {
        protocol_error("invalid frame header, with a body of " + std::to_string(header.body_len) + " bytes");
      }
      const size_t size = sizeof header + header.body_len;
      if (size > rest.size()) {
        needed = std::max(needed, size);
        break;
      }
      handle(Reply{header, rest.substr(sizeof header, header.body_len)});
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
  static constexpr size_t initial_inbox_bytes = 64 << 10;
  static constexpr size_t retained_inbox_bytes = 16 << 20;

  // A heap buffer that, unlike a vector, is not zero-initialized.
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
