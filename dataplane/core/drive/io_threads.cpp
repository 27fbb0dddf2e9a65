#include "drive/io_threads.hpp"

#include <sys/eventfd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <new>
#include <system_error>

#include "base/erasure.hpp"
#include "base/helper_thread.hpp"
#include "drive/volume.hpp"
#include "nvme/local_io.hpp"

namespace akv {
namespace {

// The drives of a queue divide kMaxIoThreads among them, but each may have at least kMinIoThreadsPerDrive.
constexpr std::size_t kMaxIoThreads = 64;
constexpr std::size_t kMinIoThreadsPerDrive = 8;
// Delay before the next attempt to start a thread, after an attempt has failed.
constexpr std::chrono::seconds kThreadRetryPause{1};

// Returns the bytes transferred, or a negative errno value.
int transfer_blocking(int drive, const DriveQueue::Io& io) noexcept {
  const auto call = io.writing ? ::pwritev : ::preadv;
  while (true) {
    const auto bytes =
        call(drive, io.vectors.data(), static_cast<int>(io.vectors.size()), static_cast<off_t>(io.offset));
    if (bytes >= 0) return static_cast<int>(bytes);
    if (errno != EINTR) return -errno;
  }
}

// Like transfer_blocking() for a read of whole drive blocks, but the kernel writes only to private memory.
int read_through_copy(int drive, const DriveQueue::Io& io) noexcept {
  std::size_t bytes = 0;
  for (const iovec& vector : io.vectors)
    bytes += vector.iov_len;
  const std::unique_ptr<void, void (*)(void*)> copy(std::aligned_alloc(nvme::kDriveBlockBytes, bytes),
                                                    std::free);
  if (!copy) return -ENOMEM;
  const iovec whole{copy.get(), bytes};
  const int result = transfer_blocking(drive, {.offset = io.offset, .vectors = {&whole, 1}});
  if (result < 0) return result;
  std::span rest(static_cast<const std::byte*>(copy.get()), static_cast<std::size_t>(result));
  for (const iovec& vector : io.vectors) {
    const std::size_t length = std::min(vector.iov_len, rest.size());
    std::memcpy(vector.iov_base, rest.data(), length);
    rest = rest.subspan(length);
  }
  erase_used_buffer({static_cast<std::byte*>(copy.get()), bytes});
  return result;
}

}  // namespace

IoThreads::IoThreads(const std::vector<int>& drives, unsigned depth, Buffers buffers)
    : DriveQueue(depth),
      buffers_(buffers),
      max_threads_per_drive_(std::max(kMinIoThreadsPerDrive, kMaxIoThreads / drives.size())),
      completion_count_(::eventfd(0, EFD_SEMAPHORE | EFD_NONBLOCK | EFD_CLOEXEC)) {
  if (!completion_count_) throw std::system_error(errno, std::generic_category(), "eventfd");
  for (const int drive : drives)
    lanes_.emplace_back(drive);
}

IoThreads::Lane::~Lane() {
  const std::lock_guard lock(mutex);
  stopping = true;
  has_request.notify_all();
}

bool IoThreads::start(const Io& io) noexcept {
  Requests request;
  try {
    request.push_back({io});
  } catch (const std::bad_alloc&) {
    return false;
  }
  Lane& lane = lanes_[io.drive];
  if (lane.threads.empty()) add_thread(lane);
  if (lane.threads.empty()) {
    complete(request, -EAGAIN);
    return true;
  }
  std::unique_lock lock(lane.mutex);
  lane.waiting.splice(lane.waiting.end(), request);
  const bool all_are_busy = ++lane.unfinished > lane.threads.size();
  lock.unlock();
  lane.has_request.notify_one();
  if (all_are_busy) add_thread(lane);
  return true;
}

void IoThreads::add_thread(Lane& lane) noexcept {
  if (lane.threads.size() >= max_threads_per_drive_ || monotonic_now() < next_thread_at_) return;
  try {
    lane.threads.emplace_back([this, &lane] { run(lane); });
  } catch (const std::exception&) {
    next_thread_at_ = monotonic_now() + kThreadRetryPause;
  }
}

void IoThreads::run(Lane& lane) {
  become_helper_thread("akv-drive-io");
  // A thread waits for a local drive even after SIGKILL. NFS instead lets the thread exit, and writes the
  // server's reply to the buffers later (nfs_direct_wait() in Linux).
  const bool must_copy_reads = buffers_ == Buffers::shared && may_be_remote(lane.drive);
  std::unique_lock lock(lane.mutex);
  while (true) {
    lane.has_request.wait(lock, [&lane] { return lane.stopping || !lane.waiting.empty(); });
    if (lane.stopping) return;
    Requests request;
    request.splice(request.end(), lane.waiting, lane.waiting.begin());
    lock.unlock();
    const Io& io = request.front().io;
    const auto transfer = must_copy_reads && !io.writing ? read_through_copy : transfer_blocking;
    complete(request, transfer(lane.drive, io));
    lock.lock();
    --lane.unfinished;
  }
}

void IoThreads::complete(Requests& request, int result) noexcept {
  request.front().result = result;
  {
    const std::lock_guard lock(mutex_);
    completed_.splice(completed_.end(), request);
  }
  ::eventfd_write(completion_count_.get(), 1);
}

std::optional<DriveQueue::Completion> IoThreads::take_completion() noexcept {
  eventfd_t one = 0;
  if (in_flight() == 0 || ::eventfd_read(completion_count_.get(), &one) != 0) return std::nullopt;
  const std::lock_guard lock(mutex_);
  const Completion completion{completed_.front().io.tag, completed_.front().result};
  completed_.pop_front();
  return completion;
}

}  // namespace akv
