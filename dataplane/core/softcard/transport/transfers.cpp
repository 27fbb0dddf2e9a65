#include "softcard/transport/transfers.hpp"

#include <algorithm>
#include <utility>

namespace akv::softcard {
namespace {

constexpr std::uint64_t kShares = 4;  // each connection may hold 1 / kShares of the limit

}  // namespace

bool ReceiveBudget::take(std::uint64_t bytes, std::uint64_t held) noexcept {
  const std::lock_guard lock(mutex_);
  const bool within = held + bytes <= limit_ / kShares && used_ + bytes <= limit_;
  if (held != 0 && !within) return false;
  used_ += bytes;
  return true;
}

void ReceiveBudget::release(std::uint64_t bytes) {
  const std::lock_guard lock(mutex_);
  used_ -= bytes;
  waiters_.wake_all();
}

void ReceiveBudget::wait(Waiter& waiter) {
  const std::lock_guard lock(mutex_);
  waiters_.add(waiter);
}

void ReceiveBudget::cancel(Waiter& waiter) noexcept {
  const std::lock_guard lock(mutex_);
  waiters_.remove(waiter);
}

std::optional<std::uint16_t> TransferTable::start(std::uint16_t cid, const nvme::KvCommand& command) {
  Transfer transfer;
  transfer.cid = cid;
  transfer.command = command;
  if (waiting_.empty()) {
    if (const auto tag = try_start(transfer)) return tag;
  }
  waiting_.push_back(std::move(transfer));
  return std::nullopt;
}

std::optional<std::uint16_t> TransferTable::start_waiting() {
  if (waiting_.empty()) return std::nullopt;
  const auto tag = try_start(waiting_.front());
  if (tag) waiting_.pop_front();
  return tag;
}

bool TransferTable::reserve(std::uint32_t bytes) noexcept {
  auto running = host_bytes_.load();
  do {
    if (running >= kMaxHostBytes) return false;
  } while (!host_bytes_.compare_exchange_weak(running, running + bytes));
  if (budget_.take(bytes, held_)) return true;
  host_bytes_ -= bytes;
  return false;
}

std::optional<std::uint16_t> TransferTable::try_start(Transfer transfer) {
  if (free_.empty()) {
    free_.push_back(static_cast<std::uint16_t>(slots_.size()));
    slots_.emplace_back();
  }
  if (!reserve(transfer.command.size)) return std::nullopt;
  held_ += transfer.command.size;
  const auto tag = free_.back();
  free_.pop_back();
  ++active_;
  auto& started = slots_[tag].emplace(std::move(transfer));
  started.bytes = allocate_(started.command.size);  // last, so that clear() releases all if it throws
  return tag;
}

Transfer* TransferTable::find(std::uint16_t tag) noexcept {
  if (tag >= slots_.size() || !slots_[tag]) return nullptr;
  return &*slots_[tag];
}

Transfer TransferTable::finish(std::uint16_t tag) {
  auto transfer = std::move(*slots_[tag]);
  slots_[tag].reset();
  free_.push_back(tag);
  --active_;
  host_bytes_ -= transfer.command.size;
  return transfer;
}

void TransferTable::release(std::uint32_t bytes) {
  held_ -= bytes;
  if (bytes > 0) budget_.release(bytes);
}

bool TransferTable::cancel_waiting(std::uint16_t cid) {
  return std::erase_if(waiting_, [cid](const Transfer& transfer) { return transfer.cid == cid; }) > 0;
}

void TransferTable::clear() {
  for (std::size_t tag = 0; tag < slots_.size(); ++tag) {
    if (slots_[tag]) release(finish(static_cast<std::uint16_t>(tag)).command.size);
  }
  waiting_.clear();
}

bool TransferTable::contains_cid(std::uint16_t cid) const noexcept {
  const auto same = [cid](const auto& transfer) { return transfer.cid == cid; };
  return std::any_of(slots_.begin(), slots_.end(), [&](const auto& slot) { return slot && same(*slot); }) ||
         std::any_of(waiting_.begin(), waiting_.end(), same);
}

bool TransferTable::has_expired(TimePoint now) const noexcept {
  return active_ > 0 && std::any_of(slots_.begin(), slots_.end(), [now](const auto& slot) {
           return slot && slot->deadline && now > *slot->deadline;
         });
}

}  // namespace akv::softcard
