#include "drive/drive_reader.hpp"

#include <pthread.h>
#include <unistd.h>

#include <chrono>
#include <climits>
#include <csignal>
#include <vector>

#include "base/events.hpp"
#include "base/helper_thread.hpp"

namespace akv {
namespace {

constexpr std::chrono::milliseconds kResubmitPause{10};

// Gives the calling thread a private descriptor table that contains only `kept`. If close_range() is
// unavailable, for example under seccomp, logs a warning and leaves the table shared.
void detach_descriptors(int kept) noexcept {
  // Block all signals, because a signal handler would write to a wake-up descriptor that is no longer open in
  // this thread.
  sigset_t all;
  ::sigfillset(&all);
  ::pthread_sigmask(SIG_BLOCK, &all, nullptr);
  constexpr long kCloseRange = 436;  // on both x86-64 and aarch64; not defined by glibc 2.28
  constexpr unsigned kUnshare = 2;   // CLOSE_RANGE_UNSHARE
  if (::syscall(kCloseRange, kept + 1, UINT_MAX, kUnshare) != 0) {
    log_event(Level::warning, "close_range_unavailable",
              {{"fix", "allow close_range, or a hung drive can keep a killed gateway's sockets open"}});
  } else if (kept > 0) {
    ::syscall(kCloseRange, 0, kept - 1, 0);
  }
}

}  // namespace

DriveReader::DriveReader(std::span<const UniqueFd> drives, int fence)
    : ring_(static_cast<unsigned>(drives.size()) * kMaxReadsPerDrive) {
  std::vector<int> files = numbers_of(drives);
  files.push_back(fence);
  ring_.register_files(files);
  thread_ = std::jthread([this](const std::stop_token& stop) { run(stop); });
}

void DriveReader::start(const DriveIo& part, void* tag) {
  {
    const std::lock_guard lock(mutex_);
    waiting_.push_back({&part, tag});
  }
  started_.notify_one();
}

void DriveReader::run(const std::stop_token& stop) {
  become_helper_thread("akv-drive-read");
  detach_descriptors(ring_.fd());
  while (true) {
    std::unique_lock lock(mutex_);
    if (!started_.wait(lock, stop, [this] { return !waiting_.empty(); })) return;
    const Waiting next = waiting_.front();
    waiting_.pop_front();
    const auto drive = static_cast<int>(next.part->drive);
    const auto offset = next.part->offset;
    const std::span vectors(next.part->vectors);
    lock.unlock();
    // submit() fails only while the kernel is short of memory. The retries need no limit, because the
    // Retrieve command has its own deadline.
    while (!ring_.submit(/*writing=*/false, drive, offset, vectors, next.tag))
      std::this_thread::sleep_for(kResubmitPause);
  }
}

}  // namespace akv
