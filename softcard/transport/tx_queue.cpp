#include "softcard/transport/tx_queue.hpp"

#include <sys/uio.h>

#include <algorithm>
#include <cerrno>

#include "base/bytes.hpp"
#include "nvme/pdu.hpp"

namespace akv::softcard {
namespace {

constexpr std::size_t kVectors = 48;
constexpr std::size_t kBytesPerFlush = std::size_t{8} << 20U;

// Builds an iovec array, omitting the first `skip` bytes.
class IovecBuilder {
 public:
  explicit IovecBuilder(std::size_t skip) noexcept : skip_(skip) {}

  void add(std::span<const std::byte> buffer) noexcept {
    const auto skipped = std::min(skip_, buffer.size());
    skip_ -= skipped;
    buffer = buffer.subspan(skipped);
    if (buffer.empty()) return;
    vectors_[count_++] = {const_cast<std::byte*>(buffer.data()), buffer.size()};
  }
  [[nodiscard]] bool full() const noexcept { return count_ + 3 > kVectors; }
  [[nodiscard]] std::span<const iovec> all() const noexcept { return std::span(vectors_).first(count_); }

 private:
  std::array<iovec, kVectors> vectors_;
  std::size_t count_{0};
  std::size_t skip_;
};

}  // namespace

void TxQueue::finish_push(Item& item, bool ddgst) noexcept {
  if (ddgst) {
    Crc32c crc;
    crc.update(item.payload.bytes);
    store_le(item.digest.data(),
             pad_digests_ ? nvme::padded_data_digest(crc, item.payload.bytes.size()) : crc.value());
    item.digest_bytes = nvme::kDigestBytes;
  }
  held_ += item.held();
}

TxQueue::Result TxQueue::flush(nvme::SocketStream stream) noexcept {
  std::size_t budget = kBytesPerFlush;
  while (!items_.empty() && budget > 0) {
    IovecBuilder vectors(head_sent_);
    for (auto item = items_.begin(); item != items_.end() && !vectors.full(); ++item) {
      vectors.add(std::span(item->prefix).first(item->prefix_bytes));
      vectors.add(item->payload.bytes);
      vectors.add(std::span(item->digest).first(item->digest_bytes));
    }
    const auto sent = stream.send(vectors.all());
    if (sent < 0) {
      if (errno == EINTR) continue;
      return errno == EAGAIN || errno == EWOULDBLOCK ? Result::blocked : Result::failed;
    }
    consume(static_cast<std::size_t>(sent));
    budget -= std::min(budget, static_cast<std::size_t>(sent));
  }
  if (!stream.flush()) return errno == EAGAIN ? Result::blocked : Result::failed;
  return items_.empty() ? Result::done : Result::blocked;
}

void TxQueue::consume(std::size_t bytes) noexcept {
  head_sent_ += bytes;
  while (!items_.empty() && head_sent_ >= items_.front().size()) {
    head_sent_ -= items_.front().size();
    held_ -= items_.front().held();
    items_.pop_front();
    ++sent_;
  }
}

}  // namespace akv::softcard
