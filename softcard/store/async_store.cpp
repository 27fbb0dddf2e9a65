#include "softcard/store/async_store.hpp"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <new>
#include <system_error>
#include <utility>

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMaxBatchBytes = std::uint64_t{4} << 20U;
// Reads for copies that bypass the DriveQueue, as they do with buffered I/O, do not wake the writer.
constexpr int kReclaimPollMs = 10;
// Maximum number of completed reads that a reactor verifies before it services its connections again.
constexpr int kMaxReadsPerEvent = 8;

UniqueFd make_eventfd() {
  UniqueFd fd(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC));
  if (!fd) throw std::system_error(errno, std::generic_category(), "eventfd");
  return fd;
}

void clear_eventfd(const UniqueFd& fd) noexcept {
  eventfd_t count = 0;
  ::eventfd_read(fd.get(), &count);
}

// Turns std::bad_alloc on a worker thread into a command error.
template <typename Call>
nvme::Status or_internal_error(const Call& call) {
  try {
    return call();
  } catch (const std::bad_alloc&) {
    return nvme::kInternalError;
  }
}

}  // namespace

void InlineStore::get(const nvme::KvKey& key, ValueCheck /*check*/, GetDone done) {
  Value value;
  const auto status = store_.get(key, value);
  done(status, std::move(value));
}

void InlineStore::put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) {
  done(store_.put(key, std::move(value), options));
}

void InlineStore::remove(const nvme::KvKey& key, Done done) {
  done(store_.remove(key));
}

FileWorkers::FileWorkers(FileStore& store, std::size_t readers)
    : store_(store), writes_ready_(make_eventfd()) {
  try {
    threads_.emplace_back([this] { run_writer(); });
    for (std::size_t i = 0; i < readers; ++i)
      threads_.emplace_back([this] { run_reader(); });
  } catch (...) {
    stop();  // Otherwise, joining the threads that have already started would hang.
    throw;
  }
}

void FileWorkers::stop() noexcept {
  const std::lock_guard lock(mutex_);
  stopping_ = true;
  reads_ready_.notify_all();
  ::eventfd_write(writes_ready_.get(), 1);
}

void FileWorkers::enqueue_read(Work work) {
  const std::lock_guard lock(mutex_);
  ++reads_.emplace_back(std::move(work)).origin->waiting_;
  reads_ready_.notify_one();
}

void FileWorkers::enqueue_write(Work work) {
  const std::lock_guard lock(mutex_);
  ++writes_.emplace_back(std::move(work)).origin->waiting_;
  if (writes_.size() == 1) ::eventfd_write(writes_ready_.get(), 1);
}

std::size_t FileWorkers::cancel_reads(const ThreadedStore& origin) {
  const std::lock_guard lock(mutex_);
  return std::erase_if(reads_, [&](const Work& work) { return work.origin == &origin; });
}

void FileWorkers::run_reader() {
  while (true) {
    std::unique_lock lock(mutex_);
    reads_ready_.wait(lock, [&] { return stopping_ || !reads_.empty(); });
    if (reads_.empty()) return;
    const auto work = std::move(reads_.front());
    reads_.pop_front();
    lock.unlock();
    work.origin->complete(work.run());
  }
}

// Starts requests as they arrive, without waiting for earlier ones.
void FileWorkers::run_writer() {
  while (true) {
    std::vector<Work> batch = take_writes();
    for (Work& work : batch) {
      if (work.run) {
        work.origin->complete(work.run());
      } else {
        store_.start(std::move(work.request));
      }
    }
    store_.expire();
    store_.poll();
    if (batch.empty() && !wait_for_writes()) break;
  }
  store_.drain();  // The kernel would cancel the copies that this thread has in flight.
}

// Dequeues the operations for one write.
std::vector<FileWorkers::Work> FileWorkers::take_writes() {
  std::vector<Work> batch;
  std::uint64_t bytes = 0;
  const std::lock_guard lock(mutex_);
  while (!writes_.empty() && batch.size() < CardFile::kMaxBatchRecords) {
    bytes += writes_.front().request.value.size;
    if (!batch.empty() && bytes > kMaxBatchBytes) break;
    batch.push_back(std::move(writes_.front()));
    writes_.pop_front();
  }
  return batch;
}

bool FileWorkers::wait_for_writes() {
  std::array sources{pollfd{writes_ready_.get(), POLLIN, 0}, pollfd{store_.file().queue().fd(), POLLIN, 0}};
  const auto until_expiry = store_.until_expiry();
  const int timeout_ms = until_expiry ? static_cast<int>(until_expiry->count()) : -1;
  ::poll(sources.data(), sources.size(), store_.is_reclaiming() ? kReclaimPollMs : timeout_ms);
  if (sources[0].revents != 0) clear_eventfd(writes_ready_);
  const std::lock_guard lock(mutex_);
  return !stopping_;
}

ThreadedStore::ThreadedStore(Reactor& reactor, FileWorkers& workers)
    : reactor_(reactor), workers_(workers), store_(workers.store_), queue_(store_.file().make_queue()) {
  reactor_.add(queue_->fd(), EPOLLIN, *this);
}

ThreadedStore::~ThreadedStore() {
  reactor_.remove(queue_->fd());
  // Wait for the reads in the queue before freeing their buffers, to which the kernel may still write.
  while (queue_->in_flight() > 0)
    static_cast<void>(take_completion(queue_->wait()));
  waiting_ -= workers_.cancel_reads(*this);
  std::unique_lock lock(mutex_);
  idle_.wait(lock, [this] { return waiting_ == 0; });
}

void ThreadedStore::get(const nvme::KvKey& key, ValueCheck check, GetDone done) {
  auto read = std::make_unique<PendingGet>();
  read->get.check = check;
  if (!store_.start_get(*queue_, key, read->get, read.get())) return get_blocking(key, std::move(done));
  ++waiting_;
  read.release()->done = std::move(done);  // take_completion() regains ownership through the I/O's tag
}

std::unique_ptr<ThreadedStore::PendingGet> ThreadedStore::take_completion(
    DriveQueue::Completion completion) noexcept {
  const auto* const io = store_.file().on_completion(completion);
  if (io == nullptr) return nullptr;
  --waiting_;
  return std::unique_ptr<PendingGet>(static_cast<PendingGet*>(io->tag));
}

void ThreadedStore::finish_queued_get(const PendingGet& read) {
  Value value;
  if (store_.finish_get(read.get, value)) return read.done(nvme::kSuccess, std::move(value));
  try {
    get_blocking(read.get.location.entry.key, read.done);
  } catch (const std::bad_alloc&) {
    read.done(nvme::kInternalError, {});
  }
}

// Reads the value on a reader thread. A miss completes immediately, because only the index is needed.
void ThreadedStore::get_blocking(const nvme::KvKey& key, GetDone done) {
  if (!store_.contains(key)) return done(nvme::kKvKeyDoesNotExist, {});
  auto read = [this, key, done = std::move(done)]() mutable -> Completion {
    Value value;
    const auto status = or_internal_error([&] { return store_.get(key, value); });
    if (status == nvme::kKvUnrecoveredError)
      workers_.enqueue_write({this, [this] { return invalidate_corrupt(); }});
    return [done = std::move(done), status, value = std::move(value)]() mutable {
      done(status, std::move(value));
    };
  };
  workers_.enqueue_read({this, std::move(read)});
}

// Marks corrupt records as stale. A failure is ignored, because FileStore marks the remaining records before
// its next write.
ThreadedStore::Completion ThreadedStore::invalidate_corrupt() {
  static_cast<void>(or_internal_error([this] {
    store_.invalidate_corrupt();
    return nvme::kSuccess;
  }));
  return [] {};
}

void ThreadedStore::put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) {
  if (!value.crc) value.crc = crc32c(value.view());
  write({.key = key, .value = std::move(value), .options = options}, std::move(done));
}

void ThreadedStore::remove(const nvme::KvKey& key, Done done) {
  write({.kind = RecordKind::removed, .key = key}, std::move(done));
}

// The callback moves to the reactor, so that what it owns is also destroyed on the reactor's thread.
void ThreadedStore::write(WriteRequest request, Done done) {
  request.done = [this, done = std::move(done)](nvme::Status status) mutable {
    complete([done = std::move(done), status] { done(status); });
  };
  workers_.enqueue_write({.origin = this, .request = std::move(request)});
}

void ThreadedStore::complete(Completion completion) {
  const std::lock_guard lock(mutex_);
  if (--waiting_ == 0) idle_.notify_one();
  completions_.post(std::move(completion));
}

void ThreadedStore::on_events(std::uint32_t) noexcept {
  for (int reads = 0; reads < kMaxReadsPerEvent;) {
    const auto completion = queue_->poll();
    if (!completion) break;
    const auto read = take_completion(*completion);
    if (!read) continue;
    finish_queued_get(*read);
    ++reads;
  }
}

}  // namespace akv::softcard
