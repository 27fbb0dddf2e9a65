#include "softcard/common/buffer_budget.hpp"

#include <algorithm>
#include <utility>
#include <vector>

#include "base/process_memory.hpp"

namespace akv::softcard {
namespace {

// Equals the most bytes that a gateway keeps in flight on one connection.
constexpr std::uint64_t kMaxConnectionShare = std::uint64_t{64} << 20U;
constexpr std::uint64_t kMaxHostShare = std::uint64_t{256} << 20U;

bool admits(std::uint64_t limit, std::uint64_t held, std::uint64_t wanted) noexcept {
  return held == 0 || held + wanted <= limit;
}

}  // namespace

BufferBudget::BufferBudget(std::uint64_t limit) noexcept
    : limit_(limit),
      connection_share_(std::min(limit / 4, kMaxConnectionShare)),
      host_share_(std::min(limit / 4 * 3, kMaxHostShare)) {}

std::uint64_t BufferBudget::used() const {
  const std::lock_guard lock(mutex_);
  return used_;
}

std::size_t BufferBudget::waiting() const {
  const std::lock_guard lock(mutex_);
  return queue_.size();
}

// Grants memory to the waiting connections in order. A connection is skipped only if it or its host has used
// up its share, so small values cannot starve a large value.
void BufferBudget::grant(const Holder* caller) {
  std::vector<const std::uint64_t*> full_hosts;
  for (auto next = queue_.begin(); next != queue_.end();) {
    const auto position = next++;
    Holder& holder = **position;
    auto* const host_bytes = holder.host_bytes.get();
    const auto bytes = *holder.wanted;
    if (!admits(connection_share_, holder.bytes, bytes)) continue;
    if (std::ranges::find(full_hosts, host_bytes) != full_hosts.end()) continue;
    if (!admits(host_share_, *host_bytes, bytes)) {
      full_hosts.push_back(host_bytes);
      continue;
    }
    if (!admits(limit_, used_ + buffers_ * kOverheadBytes, bytes)) return;
    used_ += bytes;
    ++buffers_;
    *host_bytes += bytes;
    holder.bytes += bytes;
    holder.granted = true;
    queue_.erase(position);
    if (&holder != caller) holder.waiter->wake();
  }
}

void BufferBudget::refund(Holder& holder, std::uint64_t bytes) noexcept {
  used_ -= bytes;
  *holder.host_bytes -= bytes;
  holder.bytes -= bytes;
}

Reservation::~Reservation() {
  if (budget_ == nullptr) return;
  const std::lock_guard lock(budget_->mutex_);
  budget_->refund(*holder_, bytes_);
  --budget_->buffers_;
  budget_->grant();
}

void Reservation::shrink(std::uint64_t bytes) {
  if (bytes >= bytes_) return;
  const std::lock_guard lock(budget_->mutex_);
  budget_->refund(*holder_, bytes_ - bytes);
  bytes_ = bytes;
  budget_->grant();
}

BufferAccount::BufferAccount(BufferBudget& budget, std::shared_ptr<std::uint64_t> host_bytes, Waiter& waiter)
    : budget_(budget), holder_(std::make_shared<BufferBudget::Holder>()) {
  holder_->host_bytes = std::move(host_bytes);
  holder_->waiter = &waiter;
}

SharedReservation BufferAccount::reserve(std::uint64_t bytes) {
  auto reservation = std::make_shared<Reservation>();
  std::unique_lock lock(budget_.mutex_);
  if (!holder_->wanted) {
    budget_.queue_.push_back(holder_.get());
    holder_->wanted = bytes;
    budget_.grant(holder_.get());
  }
  if (!holder_->granted) return nullptr;
  reservation->budget_ = &budget_;
  reservation->holder_ = holder_;
  reservation->bytes_ = *holder_->wanted;
  holder_->wanted.reset();
  holder_->granted = false;
  lock.unlock();
  trim_heap_before(bytes + BufferBudget::kOverheadBytes);
  return reservation;
}

void BufferAccount::cancel() noexcept {
  const std::lock_guard lock(budget_.mutex_);
  if (!holder_->wanted) return;
  if (holder_->granted) {
    budget_.refund(*holder_, *holder_->wanted);
    --budget_.buffers_;
  }
  budget_.queue_.remove(holder_.get());
  holder_->wanted.reset();
  holder_->granted = false;
  budget_.grant();
}

bool BufferAccount::delays_others() const {
  const std::lock_guard lock(budget_.mutex_);
  const auto is_delayed = [this](const BufferBudget::Holder* other) {
    const auto bytes = *other->wanted;
    if (other == holder_.get() || !admits(budget_.connection_share_, other->bytes, bytes)) return false;
    return other->host_bytes == holder_->host_bytes || admits(budget_.host_share_, *other->host_bytes, bytes);
  };
  return holder_->bytes > 0 && std::ranges::any_of(budget_.queue_, is_delayed);
}

}  // namespace akv::softcard
