#include "drive/local_socket.hpp"

#include <sys/socket.h>
#include <sys/un.h>

#include <array>
#include <bit>
#include <cstring>
#include <string>

#include "nvme/uuid.hpp"

namespace akv {
namespace {

struct alignas(cmsghdr) Control {
  std::array<std::byte, CMSG_SPACE(kMaxDrives * sizeof(int))> bytes{};
};

// `attach` is bind() or connect().
UniqueFd open_local(const nvme::Token& name, int (*attach)(int, const sockaddr*, socklen_t)) {
  const std::string text = "akv-card-" + nvme::format_uuid(std::bit_cast<nvme::Uuid>(name));
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  text.copy(address.sun_path + 1, text.size());
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + text.size());
  UniqueFd socket(::socket(AF_UNIX, SOCK_SEQPACKET | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (socket && attach(socket.get(), reinterpret_cast<const sockaddr*>(&address), size) != 0) socket.reset();
  return socket;
}

}  // namespace

UniqueFd listen_local(const nvme::Token& name) {
  UniqueFd socket = open_local(name, ::bind);
  if (socket && ::listen(socket.get(), SOMAXCONN) != 0) socket.reset();
  return socket;
}

UniqueFd connect_local(const nvme::Token& name) {
  return open_local(name, ::connect);
}

bool send_message(int socket, std::span<const std::byte> message, std::span<const int> descriptors) noexcept {
  iovec vector{const_cast<std::byte*>(message.data()), message.size()};
  Control control;
  msghdr header{};
  header.msg_iov = &vector;
  header.msg_iovlen = 1;
  if (!descriptors.empty()) {
    header.msg_control = &control;
    header.msg_controllen = CMSG_SPACE(descriptors.size() * sizeof(int));
    cmsghdr* const rights = CMSG_FIRSTHDR(&header);
    rights->cmsg_level = SOL_SOCKET;
    rights->cmsg_type = SCM_RIGHTS;
    rights->cmsg_len = CMSG_LEN(descriptors.size() * sizeof(int));
    std::memcpy(CMSG_DATA(rights), descriptors.data(), descriptors.size_bytes());
  }
  return ::sendmsg(socket, &header, MSG_NOSIGNAL) >= 0;
}

std::optional<ReceivedMessage> receive_message(int socket, std::span<std::byte> buffer,
                                               std::size_t max_descriptors) {
  ReceivedMessage message;
  message.descriptors.reserve(max_descriptors);
  iovec vector{buffer.data(), buffer.size()};
  Control control;
  msghdr header{};
  header.msg_iov = &vector;
  header.msg_iovlen = 1;
  header.msg_control = &control;
  header.msg_controllen = CMSG_LEN(max_descriptors * sizeof(int));
  const auto received = ::recvmsg(socket, &header, MSG_CMSG_CLOEXEC | MSG_TRUNC);
  if (received < 0) return std::nullopt;
  const cmsghdr* const rights = CMSG_FIRSTHDR(&header);
  if (rights != nullptr && rights->cmsg_level == SOL_SOCKET && rights->cmsg_type == SCM_RIGHTS) {
    for (std::size_t offset = 0; CMSG_LEN(offset) < rights->cmsg_len; offset += sizeof(int)) {
      int descriptor = -1;
      std::memcpy(&descriptor, CMSG_DATA(rights) + offset, sizeof(int));
      message.descriptors.emplace_back(descriptor);
    }
  }
  message.bytes = static_cast<std::size_t>(received);
  message.lost_descriptors = (header.msg_flags & MSG_CTRUNC) != 0;
  return message;
}

}  // namespace akv
