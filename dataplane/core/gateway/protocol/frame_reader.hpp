// Splits a session's byte stream into frames.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>

#include "gateway/protocol/heap_buffer.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

struct Frame {
  wire::Header header;
  std::span<const std::byte> body;    // valid until the reader's next call, or while `owner` lives
  std::shared_ptr<HeapBuffer> owner;  // set for large bodies
  bool dropped{false};                // the body was skipped for lack of memory
};

// A framing error. The connection must be closed.
struct BadStream {
  std::string text;
  std::uint64_t request_id{0};
};

// Usage: receive into buffer(), pass the byte count to received(), then call next() until it returns nullopt.
// The body of a frame above 64 KiB is received directly into its own allocation.
class FrameReader {
 public:
  // The memory of large bodies is charged to `budget`, in bytes.
  explicit FrameReader(std::shared_ptr<arena::Budget> budget);
  ~FrameReader();
  FrameReader(const FrameReader&) = delete;
  FrameReader& operator=(const FrameReader&) = delete;

  // next() throws BadStream for a frame whose body exceeds `bytes`.
  void set_max_body(std::uint32_t bytes) noexcept { max_body_ = bytes; }
  void set_budget(std::shared_ptr<arena::Budget> budget) noexcept { budget_ = std::move(budget); }
  [[nodiscard]] std::span<std::byte> buffer() noexcept;
  // `count` is at most the size of the latest buffer().
  void received(std::size_t count) noexcept;
  // Returns the next frame, or nullopt until a whole frame has arrived. Throws BadStream.
  [[nodiscard]] std::optional<Frame> next();
  // True if unprocessed bytes are buffered.
  [[nodiscard]] bool in_frame() const noexcept { return large_.has_value() || end_ != start_; }

 private:
  struct LargeFrame {
    wire::Header header;
    std::shared_ptr<HeapBuffer> owner;  // null: the body is skipped
    std::size_t filled{0};
  };

  [[nodiscard]] wire::Header checked_header() const;
  [[nodiscard]] std::optional<Frame> next_staged();
  void begin_large(const wire::Header& header);
  void compact() noexcept;

  std::shared_ptr<arena::Budget> budget_;
  std::unique_ptr<std::byte[]> staging_;
  std::size_t start_{0};
  std::size_t end_{0};
  std::uint32_t max_body_{wire::kMaxBodyBeforeHello};
  std::optional<LargeFrame> large_;
};

}  // namespace akv::gateway
