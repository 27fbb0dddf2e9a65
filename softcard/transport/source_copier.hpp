// Copies the values of local writes out of the clients' shared memory
// (docs/internals/architecture.md#local-reads-and-writes).
//
// The drives could read that memory directly, which would save about half of the CPU time. But a client that
// changed its buffer would then leave a record that looks like a fault of the drive. A client that shrank its
// file would fail a write in the middle of the log, and memory that was swapped out would block all later
// stores. With the copy, each of these cases costs only that client's store.
#pragma once

#include <sys/types.h>

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <deque>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <span>
#include <thread>
#include <vector>

#include "base/clock.hpp"
#include "base/unique_fd.hpp"
#include "nvme/local_io.hpp"

namespace akv::softcard {

// A ValueSource that a gateway has sent, with its descriptors.
struct LocalSource {
  nvme::ValueSource value;
  std::vector<UniqueFd> descriptors;
};

// A client controls the memory of its values, so only this class accesses that memory, and only with pread()
// on threads of its own. The card thus cannot fault on the memory or be charged for it, and neither a
// connection nor a drive waits for it. Thread-safe.
class SourceCopier {
 public:
  // A copy that is blocked for longer has stalled. Copying the largest value normally takes a few
  // milliseconds.
  static constexpr std::chrono::seconds kStallTimeout{1};

  // `max_sources` limits the sources that are held at once. Throws std::system_error.
  explicit SourceCopier(std::size_t max_sources);
  // Requires that no other object holds a source.
  ~SourceCopier() { stop(); }
  SourceCopier(const SourceCopier&) = delete;
  SourceCopier& operator=(const SourceCopier&) = delete;

  // Returns false if too many sources are held, or while a task has been running for kStallTimeout. Further
  // copies might stall too, and each would keep a thread and a buffer.
  [[nodiscard]] bool has_capacity() const;
  // Counts `source` as held until the result is destroyed. Its descriptors are then closed in the background,
  // because closing the last descriptor of a file frees all of the file's memory, which can take seconds.
  [[nodiscard]] std::shared_ptr<LocalSource> hold(LocalSource source);
  // Fills `to` with the value, closes the source's descriptors, and then calls `done` on another thread.
  // `is_intact` is true if the copy is complete and has the checksum that the gateway computed.
  void copy(std::shared_ptr<LocalSource> source, std::span<std::byte> to,
            std::function<void(bool is_intact)> done);
  // Returns true if the copy into `to` sleeps in the kernel, or is queued behind a task that does. A copy
  // that only waits for a CPU, as under a CPU quota, is not blocked.
  [[nodiscard]] bool is_blocked(const std::byte* to) const;
  // Waits for the copies, and ends the threads. Only the owner may call this.
  void stop() noexcept;

 private:
  struct Task {
    std::function<void()> run;
    const std::byte* to{nullptr};  // the destination, if the task is a copy
  };
  struct RunningTask {
    TimePoint started;
    pid_t thread;
    const std::byte* to;
  };

  void post(Task task);
  void run();

  const std::size_t max_sources_;
  const std::shared_ptr<void> held_{std::make_shared<char>()};  // each held source has a reference
  mutable std::mutex mutex_;                                    // guards the members below
  std::condition_variable posted_;
  std::deque<Task> tasks_;
  std::list<RunningTask> running_;  // oldest first
  bool stopping_{false};
  std::vector<std::jthread> threads_;
};

}  // namespace akv::softcard
