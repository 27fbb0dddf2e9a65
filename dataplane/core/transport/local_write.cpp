#include "transport/local_write.hpp"

#include <fcntl.h>
#include <poll.h>
#include <sys/epoll.h>

#include <array>
#include <cstring>
#include <utility>

#include "base/crc32c.hpp"
#include "drive/local_socket.hpp"
#include "nvme/local_io.hpp"
#include "nvme/wire.hpp"

namespace akv::transport {

bool LocalWrite::send(int socket, int fence, const IovecList& data, const SharedPayload& payload) noexcept {
  std::array<iovec, 1> prefix{};
  data.slice(0, nvme::kValuePrefixBytes, prefix);
  nvme::ValueSource source{.offset = payload.location.offset};
  std::memcpy(source.prefix.data(), prefix[0].iov_base, prefix[0].iov_len);
  source.crc = crc32c_combine(crc32c(source.prefix), payload.crc, data.bytes() - nvme::kValuePrefixBytes);

  std::array<int, 2> ends{};
  if (::pipe2(ends.data(), O_CLOEXEC) != 0) return false;
  read_end_.reset(ends[0]);
  const UniqueFd write_end(ends[1]);
  const std::array<int, nvme::ValueSource::kDescriptors> descriptors{payload.location.file, write_end.get(),
                                                                     fence};
  return send_message(socket, nvme::wire_bytes(source), descriptors);
}

bool LocalWrite::is_held() const noexcept {
  pollfd pipe{.fd = read_end_.get(), .events = POLLHUP, .revents = 0};
  return ::poll(&pipe, 1, 0) <= 0;
}

void LocalWrite::after_release(std::function<void()> done) {
  reactor_.add(read_end_.get(), EPOLLHUP, *this);
  done_ = std::move(done);
  self_ = shared_from_this();
}

void LocalWrite::on_events(std::uint32_t /*events*/) noexcept {
  reactor_.remove(read_end_.get());
  const auto alive = std::move(self_);
  done_();
}

}  // namespace akv::transport
