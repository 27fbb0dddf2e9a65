// Tracking of an I/O queue's outstanding requests in deadline order.
#pragma once

#include <cstdint>
#include <limits>
#include <vector>

#include "base/clock.hpp"
#include "card/io.hpp"
#include "card/staging.hpp"

namespace akv::card {

inline constexpr std::uint32_t kNoIndex = std::numeric_limits<std::uint32_t>::max();

struct Tracker {
  IoRequest* request{nullptr};
  TimePoint deadline;
  TimePoint sent_at{};
  TimePoint overdue_at{};
  std::uint32_t bytes{0};  // payload
  StagedData staged{};
  bool sent{false};
  bool timed_out{false};
  bool failed_over{false};     // the request was moved here from a failed path
  std::uint64_t path_load{0};  // result of PathLoad::add(), or 0 if the card had only one path
  std::uint32_t previous{kNoIndex};
  std::uint32_t next{kNoIndex};
};

// A fixed pool of trackers on two intrusive lists. All requests share one timeout, so submission order is
// deadline order. The exception is a request from a failed path: it keeps its earlier deadline, so its
// timeout may be detected late. Unsent requests form the tail of `pending`.
class RequestTable {
 public:
  struct List {
    std::uint32_t head{kNoIndex};
    std::uint32_t tail{kNoIndex};
  };

  explicit RequestTable(std::uint32_t capacity) : trackers_(capacity) {
    for (std::uint32_t i = capacity; i > 0; --i)
      free_.push_back(i - 1);
  }

  [[nodiscard]] bool full() const noexcept { return free_.empty(); }
  [[nodiscard]] std::uint32_t size() const noexcept { return size_; }
  // Returns the number of commands outstanding on the queue pair, including quarantined requests.
  [[nodiscard]] std::uint32_t sent() const noexcept { return sent_; }
  // Returns the total payload size of the sent requests in `pending`.
  [[nodiscard]] std::uint64_t bytes_on_wire() const noexcept { return bytes_on_wire_; }
  [[nodiscard]] std::uint32_t first_unsent() const noexcept { return first_unsent_; }
  [[nodiscard]] Tracker& operator[](std::uint32_t index) noexcept { return trackers_[index]; }

  // Appends a request to `pending` and returns its index. Requires !full().
  std::uint32_t accept(IoRequest& request, TimePoint deadline, std::uint32_t bytes) noexcept {
    const std::uint32_t index = free_.back();
    free_.pop_back();
    trackers_[index] = {.request = &request, .deadline = deadline, .bytes = bytes};
    append(pending, index);
    if (first_unsent_ == kNoIndex) first_unsent_ = index;
    ++size_;
    return index;
  }
  // Marks first_unsent() as sent.
  void mark_sent(TimePoint now) noexcept {
    Tracker& tracker = trackers_[first_unsent_];
    tracker.sent = true;
    tracker.sent_at = now;
    ++sent_;
    bytes_on_wire_ += tracker.bytes;
    first_unsent_ = tracker.next;
  }
  // Moves a timed-out request to `quarantined`, because the transport may still access its buffers. `until`
  // becomes the request's new deadline.
  void quarantine(std::uint32_t index, TimePoint until) noexcept {
    unlink(pending, index);
    bytes_on_wire_ -= trackers_[index].bytes;
    trackers_[index].timed_out = true;
    trackers_[index].deadline = until;
    append(quarantined, index);
  }
  // Frees the tracker and returns its request.
  IoRequest& remove(std::uint32_t index) noexcept {
    const Tracker& tracker = trackers_[index];
    if (index == first_unsent_) first_unsent_ = tracker.next;
    if (tracker.sent) --sent_;
    if (tracker.sent && !tracker.timed_out) bytes_on_wire_ -= tracker.bytes;
    --size_;
    unlink(tracker.timed_out ? quarantined : pending, index);
    free_.push_back(index);
    return *tracker.request;
  }

  List pending;      // queued or sent, and not timed out
  List quarantined;  // sent and timed out

 private:
  void append(List& list, std::uint32_t index) noexcept {
    trackers_[index].previous = list.tail;
    trackers_[index].next = kNoIndex;
    (list.tail == kNoIndex ? list.head : trackers_[list.tail].next) = index;
    list.tail = index;
  }
  void unlink(List& list, std::uint32_t index) noexcept {
    const Tracker& tracker = trackers_[index];
    (tracker.previous == kNoIndex ? list.head : trackers_[tracker.previous].next) = tracker.next;
    (tracker.next == kNoIndex ? list.tail : trackers_[tracker.next].previous) = tracker.previous;
  }

  std::vector<Tracker> trackers_;
  std::vector<std::uint32_t> free_;
  std::uint32_t first_unsent_{kNoIndex};
  std::uint32_t size_{0};
  std::uint32_t sent_{0};
  std::uint64_t bytes_on_wire_{0};
};

}  // namespace akv::card
