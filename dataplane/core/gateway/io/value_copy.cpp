#include "gateway/io/value_copy.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <utility>

#include "base/crc32c.hpp"
#include "base/page_size.hpp"

namespace akv::gateway {
namespace {

// Bounds the bookkeeping for tiny values, which the heap's budget does not count.
constexpr std::size_t kMaxPendingCopies = 16'384;

// Faults the buffer's pages in with one call, which is cheaper than one fault per page. A failure, as before
// Linux 5.14, is harmless.
void populate(std::span<std::byte> buffer) noexcept {
  constexpr int kPopulateWrite = 23;  // MADV_POPULATE_WRITE, which glibc defines only since 2.35
  void* start = buffer.data();
  std::size_t size = buffer.size();
  if (std::align(page_size(), page_size(), start, size) != nullptr) ::madvise(start, size, kPopulateWrite);
}

}  // namespace

bool PendingCopies::contains(std::uint64_t hash) const {
  const std::lock_guard lock(mutex_);
  return hashes_.contains(hash);
}

bool PendingCopies::is_filling() const {
  const std::lock_guard lock(mutex_);
  return heap_.used() >= bounce_pool_.bytes() + heap_.limit() / 2 / 4 ||
         hashes_.size() >= kMaxPendingCopies / 4;
}

void PendingCopies::count_request(Op op, int change) noexcept {
  if (op == Op::get) running_gets_ += change;
  if (op == Op::put) running_puts_ += change;
}

ValueCopy::ValueCopy(PendingCopies& pending, const kv::EngineKey& key, std::uint64_t hash, std::string target)
    : pending_(pending),
      hash_(hash),
      target_(std::move(target)),
      deletion_hash_(pending.write_counters_.deletion_hash(key)),
      deletions_(pending.write_counters_.current(deletion_hash_)) {}

ValueCopy::~ValueCopy() {
  release();
}

void ValueCopy::capture(const Keyspace& keyspace, const kv::Envelope& first, std::span<const std::byte> value,
                        std::optional<BootTime> accepted) {
  const std::uint32_t size = first.total_length;
  state_ = reserve(State::captured, [&] {
    const bool fits = pending_.heap_.used() + size <= pending_.heap_.limit() / 2;
    if (fits && keyspace.admit_copy(size)) buffer_ = HeapBuffer::make(*keyspace.heap, size);
    return buffer_ != nullptr;
  });
  if (state_ != State::captured) return;
  envelope_ = first;
  accepted_ = accepted;
  populate(bytes());
  std::ranges::copy(value, bytes().begin());
}

void ValueCopy::leave_in_memory(const Keyspace& keyspace, std::uint32_t bytes) {
  state_ = reserve(State::in_memory, [&] { return keyspace.admit_copy(bytes); });
}

void ValueCopy::set_source(std::shared_ptr<const memory::Value> value) noexcept {
  envelope_ = value->envelope;
  accepted_ = value->accepted;
  source_ = std::move(value);
}

BounceBuffer ValueCopy::take_shared_buffer() const {
  return pending_.bounce_pool_.take(envelope_.total_length);
}

std::span<std::byte> ValueCopy::bytes() const noexcept {
  return source_ != nullptr ? std::span<std::byte>(static_cast<std::byte*>(nullptr), envelope_.total_length)
                            : buffer_->bytes();
}

ValueCopy::State ValueCopy::reserve(State reserved, const std::function<bool()>& admit) {
  release();  // A GET reads a value again if the first read fails verification.
  const std::lock_guard lock(pending_.mutex_);
  if (pending_.hashes_.contains(hash_)) return State::duplicate;
  if (pending_.hashes_.size() == kMaxPendingCopies || !admit()) return State::shed;
  pending_.hashes_.insert(hash_);
  return reserved;
}

void ValueCopy::release() {
  if (!is_pending()) return;
  buffer_.reset();
  const std::lock_guard lock(pending_.mutex_);
  pending_.hashes_.erase(hash_);
}

bool ValueCopy::read(std::span<std::byte> sent) const {
  return source_ != nullptr ? source_->read(sent) : crc32c(sent) == envelope_.value_crc;
}

bool ValueCopy::is_deleted() const noexcept {
  return !deletions_ || deletions_ != pending_.write_counters_.current(deletion_hash_);
}

}  // namespace akv::gateway
