// Fault injection for NVMe commands and file I/O, controlled by `akv-softcard ctl fault`.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "nvme/command.hpp"
#include "nvme/status.hpp"

namespace akv::softcard {

enum class FaultOp : std::uint8_t {
  store,
  retrieve,
  exist,
  remove,
  list,
  connect,
  property,
  identify,
  set_features,
  get_features,
  keep_alive,
  abort,
  async_event,
  log_page,
  file_read,
  file_write,
};

enum class FaultKind : std::uint8_t {
  delay,       // execute after `delay`
  hang,        // never complete; file I/O resumes when faults are cleared
  error,       // fail with `status`, or `error_number` for file I/O
  corrupt,     // flip one bit of C2H data
  drop,        // reset the connection
  half_close,  // shut down the sending side and discard input
  wrong_id,    // complete with an unknown CID
  short_data,  // send half the data but report the full size
  bad_digest,  // like corrupt, but the data digest does not match, as after damage in transit
  torn,        // perform half of a file write, then fail
};

struct Fault {
  std::uint32_t id{0};
  std::string ops;        // operation or group name: "retrieve", "io", ...
  std::uint32_t mask{0};  // a bit for each FaultOp
  FaultKind kind{FaultKind::hang};
  std::uint64_t after{0};  // matching operations to skip first
  std::uint64_t count{0};  // times to trigger; 0: until cleared
  std::chrono::milliseconds delay{0};
  nvme::Status status{nvme::kInternalError};
  int error_number{0};
  std::optional<std::size_t> drive{};  // limits a file fault to the drive at this position
  std::uint64_t hits{0};               // times triggered

  [[nodiscard]] bool exhausted() const noexcept { return count != 0 && hits >= count; }
};

// Parses "OPERATION KIND [NAME=VALUE ...]", such as "retrieve delay ms=500 count=3". Throws
// std::invalid_argument.
[[nodiscard]] Fault parse_fault(std::string_view text);
[[nodiscard]] std::string_view to_string(FaultKind kind) noexcept;

// Classifies a command. Returns nullopt for unknown opcodes.
[[nodiscard]] std::optional<FaultOp> fault_op_of(const nvme::Sqe& sqe, bool admin_queue) noexcept;

// The set of active faults. Thread-safe.
class FaultInjector {
 public:
  static constexpr std::size_t kMax = 64;

  // Returns the fault's ID. Throws std::invalid_argument if kMax faults are active.
  std::uint32_t add(Fault fault);
  // Removes all faults, wakes blocked file I/O and returns the number that were active.
  std::size_t clear();
  // Makes all current and future wait() calls return. Call at shutdown.
  void release() noexcept;
  [[nodiscard]] std::vector<Fault> all() const;

  // Triggers and returns the oldest active fault that matches `op`, if any. For file I/O, `drive` is the
  // drive's position in the card.
  [[nodiscard]] std::optional<Fault> take(FaultOp op, std::size_t drive = 0) {
    return armed_.load(std::memory_order_relaxed) ? take_armed(op, drive) : std::nullopt;
  }
  // Returns true if a fault may still trigger on `op`.
  [[nodiscard]] bool targets(FaultOp op) const;
  // Returns the oldest fault on `op` that stays active until cleared, without incrementing its `hits`. The
  // drive's self-test calls this instead of take(), so that `count` and `after` apply only to the hosts' I/O.
  [[nodiscard]] std::optional<Fault> peek(FaultOp op, std::size_t drive) const;
  // Blocks the calling thread for a file delay or hang, unless the fault has been cleared since take().
  void wait(const Fault& fault);

 private:
  [[nodiscard]] std::optional<Fault> take_armed(FaultOp op, std::size_t drive);

  std::atomic<bool> armed_{false};
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Fault> faults_;
  std::uint32_t last_id_{0};
  std::uint32_t last_cleared_id_{0};
  bool released_{false};
};

}  // namespace akv::softcard
