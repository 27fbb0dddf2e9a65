// Asynchronous key-value I/O interface between the gateway and a card backend.
#pragma once

#include <sys/uio.h>

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/boot_clock.hpp"
#include "base/shared_location.hpp"

namespace akv::card {

using CardKey = std::array<std::byte, 16>;

// `list` fills `data` with the keys from `key` on, in the format of NVMe KV 1.0, 3.2.2.
enum class IoOp : std::uint8_t { store, retrieve, exist, remove, list };

enum class IoStatus : std::uint8_t {
  ok,
  not_found,     // retrieve, exist, remove: the card has no such key
  key_exists,    // store with nvme::kStoreOnlyIfKeyIsNew: the card kept its value
  too_large,     // exceeds max_value_bytes()
  no_space,      // the card is full and does not evict
  busy,          // rejected at submission: the queue is full or not connected
  timeout,       // io_timeout expired; the buffers remain in use until released()
  disconnected,  // the connection closed before the completion
  withdrawn,     // not sent, because IoRequest::withdrawn() was true
  source_lost,   // store: the `shared` memory changed, shrank or stalled while the card copied it
  expired,       // store: not sent, because the card would no longer serve a value of this age
  error,         // any other NVMe status, in nvme_status
};

struct IoResult {
  IoStatus status{IoStatus::error};
  std::uint16_t nvme_status{0};  // status field of the completion without the phase bit
  std::uint32_t value_size{0};   // retrieve: the stored value's full size in bytes (may exceed the buffer)
  bool unchecked{false};         // retrieve: the card may have skipped its checksum
  // Retrieve only, if the gateway has a maximum age: when the value's age began.
  std::optional<BootTime> accepted{};
};

// One command. The caller keeps the request and its buffers alive until released().
//
// completed() is called exactly once, with the result or a timeout. released() follows exactly once, when the
// queue no longer references the buffers. All callbacks run on the queue's thread and never inside submit().
struct IoRequest {
  IoOp op{IoOp::retrieve};
  CardKey key{};
  std::uint8_t key_bytes{sizeof(CardKey)};  // 0 makes a list start at the first key
  std::uint8_t store_options{0};            // nvme::kStore* flags, such as kStoreOnlyIfKeyIsNew
  std::span<const iovec> data;  // source for store, destination for retrieve and list; at most 8 vectors
  // Bytes just before the last vector that the queue may overwrite to make the value contiguous.
  std::uint32_t headroom{0};
  // Retrieve only: the caller verifies the value, so a software card may skip its own checksum. If an
  // `unchecked` result fails verification, the caller retries with this flag cleared, so that the card
  // detects, drops and counts a damaged value.
  bool caller_verifies{false};
  // Exist only: sets nvme::kExistAsRead, which only a software card accepts.
  bool counts_as_read{false};
  // True if, after a gateway crash, the client that owns the last vector of `data` does not reuse that buffer
  // until the fence has closed (see arena/fence.hpp). A local read requires this flag and `caller_verifies`.
  // A local write requires this flag and `shared`.
  bool fenced{false};
  // Store only: the location of the last vector of `data`, if a card on this host may copy it from there.
  std::optional<SharedLocation> shared{};
  // Store only: when the value's age began, unless it begins now. Ignored without a maximum age.
  std::optional<BootTime> accepted{};
  std::chrono::nanoseconds queued_for{0};  // time that the caller waited for queue capacity, for metrics

  // Returns the total length of `data`.
  [[nodiscard]] std::uint64_t bytes() const noexcept {
    std::uint64_t total = 0;
    for (const iovec& vector : data)
      total += vector.iov_len;
    return total;
  }

  // Called just before the command is sent. If the result is true, the command is not sent, and completes
  // with IoStatus::withdrawn.
  [[nodiscard]] virtual bool withdrawn() const noexcept { return false; }
  // Called when the connection has closed and the command is retried on another path. sending() is then
  // called again, and arrived() counts from zero.
  virtual void restarted() noexcept {}
  // Store only: called just before the queue first reads `data`. May modify the data. Must not submit.
  virtual void sending() noexcept {}
  // Store with `shared` only: called after sending(). Returns the CRC-32C that the last vector of `data` must
  // have, or nullopt if the data is already known to be invalid.
  [[nodiscard]] virtual std::optional<std::uint32_t> shared_crc() const noexcept { return std::nullopt; }
  // Retrieve only: optional progress callback before completed(). The first `bytes` of `data` have been
  // received, but the command may still fail. Must not submit.
  virtual void arrived(std::uint32_t /*bytes*/) noexcept {}
  virtual void completed(const IoResult& result) noexcept = 0;
  // Called between completed() and released() of a `fenced` request, if the command has ended but a drive may
  // still write to the buffers, or a card may still read them. The command no longer counts against the
  // queue's capacity. If the drive or the card hangs, released() is never called.
  virtual void detached() noexcept {}
  virtual void released() noexcept = 0;

 protected:
  ~IoRequest() = default;
};

// A worker's queue to one card, used only from that worker's thread.
class IoQueue {
 public:
  virtual ~IoQueue() = default;
  // Returns true if the queue is connected and the card is in service.
  [[nodiscard]] virtual bool ready() const noexcept = 0;
  // Returns false, with no callbacks, if the queue is full or not ready.
  [[nodiscard]] virtual bool submit(IoRequest& request) noexcept = 0;
  // Returns the value size limit in bytes: the smaller of MDTS and the namespace's maximum value length.
  [[nodiscard]] virtual std::uint32_t max_value_bytes() const noexcept = 0;
  [[nodiscard]] virtual std::uint32_t inflight() const noexcept = 0;
  // Returns the shortest round trip seen on this connection, or zero if it is unknown.
  [[nodiscard]] virtual std::chrono::microseconds round_trip() const noexcept { return {}; }
  // Returns false if another Store or Retrieve would only queue on the link and delay lookups. The result is
  // advisory: submit() does not enforce it, and no callback announces that capacity is available again.
  [[nodiscard]] virtual bool has_capacity(IoOp /*transfer*/) const noexcept { return true; }
  // Returns true if lookups wait behind transfers for much longer than the congestion window's target delay.
  [[nodiscard]] virtual bool congested() const noexcept { return false; }
  // Records CardFault::corrupt_values after a retrieved value fails verification. Repeated calls trigger an
  // I/O probe of the card.
  virtual void report_corrupt() noexcept = 0;
  // Records that a value retrieved with IoResult::unchecked has passed the caller's verification.
  virtual void report_intact() noexcept {}
  // Adds `blocks` to the card's prompt_hits metric.
  virtual void count_prompt_hits(std::uint64_t /*blocks*/) noexcept {}
};

}  // namespace akv::card
