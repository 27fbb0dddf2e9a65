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

// Leaves the calling thread with no descriptor but `kept`. If seccomp refuses, the table stays shared.
void detach_descriptors(int kept) noexcept {
  // A handler would write to a wake-up descriptor that this thread no longer has.
  sigset_t all;
  ::sigfillset(&all);
  ::pthread_sigmask(SIG_BLOCK, &all, nullptr);
  constexpr long kCloseRange = 436;  // on both x86-64 and aarch64; glibc 2.28 does not know it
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
  std::vector<int> files;
  for (const UniqueFd& drive : drives)
    files.push_back(drive.get());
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
    // It fails only while the kernel lacks memory. The command's own deadline covers that wait.
    while (!ring_.submit(/*writing=*/false, drive, offset, vectors, next.tag))
      std::this_thread::sleep_for(kResubmitPause);
  }
}

}  // namespace akv
