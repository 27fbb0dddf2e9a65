// The caller's buffers and the memory shared with the gateway.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <span>
#include <utility>
#include <vector>

namespace akv::client {

using Span = std::span<char>;

inline uintptr_t address_of(Span span) {
  return reinterpret_cast<uintptr_t>(span.data());
}

inline size_t round_up(size_t bytes, size_t multiple) {
  return (bytes + multiple - 1) / multiple * multiple;
}

// The buffers of one value, in order.
class Value {
 public:
  void append(Span part) {
    if (!parts_.empty() && parts_.back().data() + parts_.back().size() == part.data()) {
      parts_.back() = {parts_.back().data(), parts_.back().size() + part.size()};
    } else if (!part.empty()) {
      parts_.push_back(part);
    }
    size_ += part.size();
  }

  size_t size() const { return size_; }
  const std::vector<Span>& parts() const { return parts_; }

  // Copies all `size()` bytes to `destination`.
  void gather(char* destination) const {
    for (const Span part : parts_) {
      destination = std::copy(part.begin(), part.end(), destination);
    }
  }

  // Copies `size` bytes from `source` to the start of the value.
  void scatter(const char* source, size_t size) const {
    for (const Span part : parts_) {
      const size_t length = std::min(size, part.size());
      std::memcpy(part.data(), source, length);
      source += length;
      size -= length;
    }
  }

 private:
  std::vector<Span> parts_;
  size_t size_ = 0;
};

// Client memory that cards access directly. The file range starts `padding` bytes before `address`.
struct Region {
  int fd;                // Not owned.
  uint64_t file_offset;  // A multiple of the file's page size.
  uint64_t padding;
  uint64_t address;
  uint64_t size;  // Bytes from `address`.
};

// Allocates a session's staging memory. First fit keeps the set of touched pages small. Not thread-safe.
class Arena {
 public:
  static constexpr size_t cache_line = 64;

  explicit Arena(Span memory) : memory_(memory) {}

  size_t size() const { return memory_.size(); }
  char* at(size_t offset) const { return memory_.data() + offset; }

  // Returns the offset in bytes, a multiple of `alignment`, or nothing if no gap is large enough.
  std::optional<size_t> allocate(size_t bytes, size_t alignment = cache_line) {
    size_t candidate = 0;
    for (const auto& [offset, length] : allocated_) {
      if (candidate + bytes <= offset) {
        break;
      }
      candidate = round_up(offset + length, alignment);
    }
    if (candidate + bytes > size()) {
      return std::nullopt;
    }
    allocated_[candidate] = bytes;
    return candidate;
  }

  void free(size_t offset) { allocated_.erase(offset); }

 private:
  Span memory_;
  std::map<size_t, size_t> allocated_;
};

// Region memory that a card may still access although its call has failed. Thread-safe.
class Quarantine {
 public:
  // Quarantines `spans`, replacing any spans that were quarantined for `owner` before.
  void hold(const void* owner, std::vector<Span> spans) {
    const std::lock_guard lock(mutex_);
    held_[owner] = std::move(spans);
    stale_ = true;
  }

  void release(const void* owner) {
    const std::lock_guard lock(mutex_);
    stale_ |= held_.erase(owner) > 0;
  }

  bool overlaps(const Value& value) {
    const std::lock_guard lock(mutex_);
    if (stale_) {
      reindex();
    }
    return std::ranges::any_of(value.parts(), [&](Span part) {
      const auto next = std::ranges::lower_bound(index_, Range{address_of(part) + part.size(), 0});
      return next != index_.begin() && std::prev(next)->second > address_of(part);
    });
  }

 private:
  using Range = std::pair<uintptr_t, uintptr_t>;

  void reindex() {
    index_.clear();
    for (const auto& [owner, spans] : held_) {
      for (const Span span : spans) {
        index_.emplace_back(address_of(span), address_of(span) + span.size());
      }
    }
    std::ranges::sort(index_);
    for (size_t i = 1; i < index_.size(); ++i) {
      index_[i].second = std::max(index_[i].second, index_[i - 1].second);
    }
    stale_ = false;
  }

  std::mutex mutex_;
  std::map<const void*, std::vector<Span>> held_;
  std::vector<Range> index_;  // Sorted start addresses, with the running maximum of the end addresses.
  bool stale_ = false;
};

}  // namespace akv::client
