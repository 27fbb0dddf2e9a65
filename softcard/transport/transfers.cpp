#include "softcard/transport/transfers.hpp"

#include <algorithm>
#include <utility>

namespace akv::softcard {

std::optional<BufferedCommand> BufferQueue::pop() {
  if (waiting_.empty()) return std::nullopt;
  BufferedCommand oldest = waiting_.front();
  oldest.reservation = account_.reserve(oldest.buffer_bytes);
  if (!oldest.reservation) return std::nullopt;
  waiting_.pop_front();
  return oldest;
}

bool BufferQueue::cancel(std::uint16_t cid) {
  const auto found = std::ranges::find(waiting_, cid, &BufferedCommand::cid);
  if (found == waiting_.end()) return false;
  if (found == waiting_.begin()) account_.cancel();
  waiting_.erase(found);
  return true;
}

bool BufferQueue::contains_cid(std::uint16_t cid) const noexcept {
  return std::ranges::find(waiting_, cid, &BufferedCommand::cid) != waiting_.end();
}

std::uint16_t TransferTable::start(Transfer transfer) {
  if (free_.empty()) {
    slots_.emplace_back(std::move(transfer));
    return static_cast<std::uint16_t>(slots_.size() - 1);
  }
  const auto tag = free_.back();
  free_.pop_back();
  slots_[tag] = std::move(transfer);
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
  return transfer;
}

bool TransferTable::contains_cid(std::uint16_t cid) const noexcept {
  return std::ranges::any_of(slots_, [cid](const auto& slot) { return slot && slot->cid == cid; });
}

bool TransferTable::has_expired(TimePoint now) const noexcept {
  return std::ranges::any_of(slots_, [now](const auto& slot) { return slot && now > slot->deadline; });
}

}  // namespace akv::softcard
