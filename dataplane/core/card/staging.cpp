#include "card/staging.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <system_error>
#include <utility>

#include "base/erasure.hpp"

namespace akv::card {
namespace {

// Buffer sizes are rounded up to this step instead of the page size. With 64 KiB pages, the envelope buffers
// of a full queue would overflow the idle pool.
constexpr std::size_t kBufferSizeStep = 4096;

// Calls visit(address in `staged`, address in `request`, length) for each vector within the first `bytes` of
// the request's data.
template <typename Visit>
void for_each_piece(const StagedData& staged, const IoRequest& request, std::size_t bytes, Visit visit) {
  auto* position = static_cast<std::byte*>(staged.vectors[0].iov_base);
  for (const iovec& vector : request.data) {
    const std::size_t length = std::min(bytes, vector.iov_len);
    if (length == 0) continue;
    visit(position, vector.iov_base, length);
    position += length;
    bytes -= length;
  }
}

}  // namespace

void StagedData::copy_back(const IoRequest& request, std::size_t received) const noexcept {
  for_each_piece(*this, request, std::min(copied, received),
                 [](const void* staged, void* own, std::size_t length) { std::memcpy(own, staged, length); });
}

StagedData Staging::stage(const IoRequest& request) {
  if (domain_ == nullptr || request.bytes() == 0) return {};
  StagedData staged = lay_out(request);
  if (request.op == IoOp::store) {
    for_each_piece(staged, request, staged.copied,
                   [](void* to, const void* own, std::size_t length) { std::memcpy(to, own, length); });
  } else {
    // Clear the buffer before a read. RDMA does not report how much the card wrote, so a short transfer into
    // a reused buffer could expose another tenant's value.
    std::memset(staged.vectors[0].iov_base, 0, staged.copied);
  }
  return staged;
}

StagedData Staging::lay_out(const IoRequest& request) {
  const iovec payload = request.data.back();
  const std::size_t total = request.bytes();
  const std::size_t envelope = total - payload.iov_len;
  const bool registered = domain_->find(payload) != nullptr;
  StagedData staged;
  staged.count = 1;
  staged.copied = envelope;
  if (registered && envelope <= request.headroom) {
    staged.vectors[0] = {static_cast<std::byte*>(payload.iov_base) - envelope, total};
    return staged;
  }
  if (registered && max_vectors_ > 1) {
    staged.vectors[staged.count++] = payload;
  } else {
    staged.copied = total;
    staged.bounced = envelope != 0;  // a single vector is only an envelope or a key list, not a payload
  }
  staged.buffer = acquire(staged.copied);
  staged.vectors[0] = {staged.buffer->bytes().data(), staged.copied};
  return staged;
}

std::unique_ptr<DmaMemory> Staging::acquire(std::size_t bytes) {
  const std::size_t size = (bytes + kBufferSizeStep - 1) / kBufferSizeStep * kBufferSizeStep;
  if (const auto fit = idle_.lower_bound(size); fit != idle_.end() && fit->first <= 2 * size) {
    idle_bytes_ -= fit->first;
    return std::move(idle_.extract(fit).mapped());
  }
  void* const start = ::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (start == MAP_FAILED)
    throw std::system_error(errno, std::generic_category(), "cannot map a bounce buffer");
  std::shared_ptr<void> mapping(start, [size](void* memory) { ::munmap(memory, size); });
  return std::make_unique<DmaMemory>(std::span(static_cast<std::byte*>(start), size), std::move(mapping),
                                     *domain_);
}

void Staging::release(StagedData staged) {
  if (staged.buffer == nullptr) return;
  erase_used_buffer(staged.buffer->bytes().first(staged.copied));
  const std::size_t size = staged.buffer->bytes().size();
  // Empty the pool when it overflows. The limit is large enough for all data in flight, so a full pool
  // contains buffer sizes that are no longer in use.
  if (idle_bytes_ + size > max_idle_bytes_) {
    idle_.clear();
    idle_bytes_ = 0;
  }
  idle_bytes_ += size;
  idle_.emplace(size, std::move(staged.buffer));
}

}  // namespace akv::card
