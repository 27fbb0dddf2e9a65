#include "softcard/transport/receiver.hpp"

#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "base/bytes.hpp"

namespace akv::softcard {
namespace {

// Keeps each read small enough to still be in the CPU cache when its CRC is computed.
constexpr std::size_t kChecksumChunkBytes = std::size_t{256} << 10U;

}  // namespace

Receiver::Read Receiver::read(nvme::SocketStream stream) noexcept {
  if (begin_ == end_) {
    begin_ = end_ = 0;
  } else if (begin_ > 0) {
    std::memmove(buffer_.data(), buffer_.data() + begin_, end_ - begin_);
    end_ -= begin_;
    begin_ = 0;
  }
  const auto payload_left = destination_ == nullptr ? 0 : remaining_;
  const auto direct = with_digest_ || value_crc_ ? std::min(payload_left, kChecksumChunkBytes) : payload_left;
  std::array<iovec, 2> vectors{
      iovec{destination_, direct},
      iovec{buffer_.data() + end_, direct == payload_left ? buffer_.size() - end_ : 0}};
  const auto wanted = vectors[0].iov_len + vectors[1].iov_len;
  const auto bytes_read = stream.read(vectors);
  if (bytes_read == 0) return Read::end;
  if (bytes_read < 0) {
    const bool retry = errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR;
    return retry ? Read::would_block : Read::failed;
  }
  const auto bytes = static_cast<std::size_t>(bytes_read);
  const auto to_data = std::min(bytes, direct);
  account_data({destination_, to_data});
  end_ += bytes - to_data;
  used_ = std::max(used_, end_);
  return bytes == wanted ? Read::more : Read::drained;
}

void Receiver::erase_consumed() noexcept {
  if (begin_ == end_) begin_ = end_ = 0;
  erase_used_buffer(buffer_.first(begin_));
  erase_used_buffer(buffer_.first(std::exchange(used_, end_)).subspan(end_));
}

void Receiver::add_inflight(std::byte* to, std::size_t bytes, bool digest) noexcept {
  expecting_ = true;
  with_digest_ = digest;
  destination_ = to;
  remaining_ = data_bytes_ = bytes;
  crc_ = Crc32c();
  value_crc_.reset();
  digest_received_ = 0;
}

void Receiver::account_data(std::span<const std::byte> chunk) noexcept {
  if (with_digest_) crc_.update(chunk);
  if (value_crc_) value_crc_->update(chunk);
  remaining_ -= chunk.size();
  if (destination_ != nullptr) destination_ += chunk.size();
}

bool Receiver::advance_data() noexcept {
  const auto available = buffered().first(std::min(remaining_, end_ - begin_));
  if (destination_ != nullptr && !available.empty())
    std::memcpy(destination_, available.data(), available.size());
  account_data(available);
  consume(available.size());
  if (remaining_ > 0) return false;
  if (with_digest_) {
    const auto chunk = std::min(nvme::kDigestBytes - digest_received_, end_ - begin_);
    std::memcpy(digest_.data() + digest_received_, buffer_.data() + begin_, chunk);
    digest_received_ += chunk;
    consume(chunk);
    if (digest_received_ < nvme::kDigestBytes) return false;
  }
  expecting_ = false;
  return true;
}

nvme::DataDigest Receiver::digest() const noexcept {
  if (!with_digest_) return nvme::DataDigest::plain;
  return nvme::verify_data_digest(load_le<std::uint32_t>(digest_.data()), crc_, data_bytes_);
}

}  // namespace akv::softcard
