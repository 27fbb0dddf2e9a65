// Writes the stale marks of superseded records (file_format.hpp) on a thread of its own, because each mark
// must read a block before it can write it.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <span>
#include <thread>
#include <vector>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

// If a mark cannot be written, the record's segment is reclaimed next, so that the record leaves the log
// before the newer record of the same key. Thread-safe.
class StaleMarker {
 public:
  // Throws std::system_error.
  StaleMarker(const CardFile& file, SegmentManager& segments);
  // Writes the remaining marks.
  ~StaleMarker();
  StaleMarker(const StaleMarker&) = delete;
  StaleMarker& operator=(const StaleMarker&) = delete;

  // Queues the marks of the record at `unit`: in its header, and in the table if `segment` has one. The
  // segment must not be reused until flush() has returned.
  void add(const SegmentInfo& segment, std::uint32_t unit) noexcept;
  // Returns true if the caller should flush() before it adds more marks.
  [[nodiscard]] bool is_full() const noexcept;
  // Blocks until the marks that were added before the call have been written, or have failed.
  void flush() noexcept;

 private:
  struct Mark {
    SegmentInfo segment;
    std::uint32_t unit{0};
  };

  void run() noexcept;
  void write(std::span<const Mark> marks) noexcept;
  void mark_headers(std::span<const Mark> marks);
  void mark_tables(std::span<const Mark> marks);
  [[nodiscard]] bool mark_header(const Mark& mark) const;
  [[nodiscard]] bool mark_table(std::span<const Mark> marks) const;
  void on_failed(const Mark& mark) noexcept;

  const CardFile& file_;
  SegmentManager& segments_;
  const Superblock layout_;
  LogRateLimiter error_log_;

  mutable std::mutex mutex_;  // guards the members below
  std::condition_variable changed_;
  std::vector<Mark> queue_;
  std::uint64_t added_{0};
  std::uint64_t finished_{0};
  bool stopping_{false};
  std::jthread thread_;  // declared last, because it uses the other members
};

}  // namespace akv::softcard
