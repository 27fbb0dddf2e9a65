#include "softcard/store/async_store.hpp"

#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <cerrno>
#include <new>
#include <system_error>
#include <utility>

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMaxBatchBytes = std::uint64_t{4} << 20U;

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

void InlineStore::get(const nvme::KvKey& key, GetDone done) {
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

FileWorkers::FileWorkers(FileStore& store, std::size_t readers) : store_(store) {
  threads_.emplace_back([this] { run_worker(writes_); });
  for (std::size_t i = 0; i < readers; ++i)
    threads_.emplace_back([this] { run_worker(reads_); });
}

FileWorkers::~FileWorkers() {
  const std::lock_guard lock(mutex_);
  stopping_ = true;
  reads_.not_empty.notify_all();
  writes_.not_empty.notify_all();
}

void FileWorkers::enqueue(WorkQueue& queue, Work work) {
  const std::lock_guard lock(mutex_);
  if (const auto& added = queue.work.emplace_back(std::move(work)); added.origin) ++added.origin->waiting_;
  queue.not_empty.notify_one();
}

void FileWorkers::enqueue(PutCall call) {
  {
    const std::lock_guard lock(mutex_);
    ++puts_.emplace_back(std::move(call)).origin->waiting_;
  }
  enqueue(writes_, {.run = [this] {
            write_puts();
            return Completion{};
          }});
}

std::size_t FileWorkers::cancel_reads(const ThreadedStore& origin) {
  const std::lock_guard lock(mutex_);
  return std::erase_if(reads_.work, [&](const Work& work) { return work.origin == &origin; });
}

// Dequeues the next batch.
std::vector<FileWorkers::PutCall> FileWorkers::take_puts() {
  std::vector<PutCall> batch;
  std::uint64_t bytes = 0;
  const std::lock_guard lock(mutex_);
  while (!puts_.empty() && batch.size() < CardFile::kMaxBatchRecords) {
    bytes += puts_.front().request.value.size;
    if (!batch.empty() && bytes > kMaxBatchBytes) break;
    batch.push_back(std::move(puts_.front()));
    puts_.pop_front();
  }
  return batch;
}

// The batch is empty if an earlier call already wrote this put.
void FileWorkers::write_puts() {
  auto calls = take_puts();
  if (calls.empty()) return;
  std::vector<PutRequest> requests;
  requests.reserve(calls.size());
  for (PutCall& call : calls)
    requests.push_back(std::move(call.request));
  try {
    store_.put_batch(requests);
  } catch (const std::bad_alloc&) {
    // Unprocessed requests keep their default status, kInternalError.
  }
  for (std::size_t i = 0; i < calls.size(); ++i)
    calls[i].origin->complete(
        [done = std::move(calls[i].done), status = requests[i].status] { done(status); });
}

void FileWorkers::run_worker(WorkQueue& queue) {
  while (true) {
    std::unique_lock lock(mutex_);
    queue.not_empty.wait(lock, [&] { return stopping_ || !queue.work.empty(); });
    if (queue.work.empty()) return;
    const auto work = std::move(queue.work.front());
    queue.work.pop_front();
    lock.unlock();
    auto completion = work.run();
    if (work.origin != nullptr) work.origin->complete(std::move(completion));
  }
}

ThreadedStore::ThreadedStore(Reactor& reactor, FileWorkers& workers)
    : reactor_(reactor),
      workers_(workers),
      store_(workers.store_),
      ready_(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) {
  if (!ready_) throw std::system_error(errno, std::generic_category(), "eventfd");
  reactor_.add(ready_.get(), EPOLLIN, *this);
}

ThreadedStore::~ThreadedStore() {
  reactor_.remove(ready_.get());
  waiting_ -= workers_.cancel_reads(*this);
  std::unique_lock lock(mutex_);
  idle_.wait(lock, [this] { return waiting_ == 0; });
}

// Misses are served from the index without a thread switch.
void ThreadedStore::get(const nvme::KvKey& key, GetDone done) {
  if (!store_.contains(key)) return done(nvme::kKvKeyDoesNotExist, {});
  auto read = [this, key, done = std::move(done)]() mutable -> Completion {
    Value value;
    const auto status = or_internal_error([&] { return store_.get(key, value); });
    if (status == nvme::kKvUnrecoveredError)
      workers_.enqueue(workers_.writes_, {this, [this] { return invalidate_corrupt(); }});
    return [done = std::move(done), status, value = std::move(value)]() mutable {
      done(status, std::move(value));
    };
  };
  workers_.enqueue(workers_.reads_, {this, std::move(read)});
}

// On failure, the remaining records are marked before the next write.
ThreadedStore::Completion ThreadedStore::invalidate_corrupt() {
  static_cast<void>(or_internal_error([this] {
    store_.invalidate_corrupt();
    return nvme::kSuccess;
  }));
  return [] {};
}

void ThreadedStore::put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) {
  workers_.enqueue({this, {.key = key, .value = std::move(value), .options = options}, std::move(done)});
}

void ThreadedStore::remove(const nvme::KvKey& key, Done done) {
  auto write = [this, key, done = std::move(done)]() mutable -> Completion {
    const auto status = or_internal_error([&] { return store_.remove(key); });
    return [done = std::move(done), status] { done(status); };
  };
  workers_.enqueue(workers_.writes_, {this, std::move(write)});
}

void ThreadedStore::complete(Completion completion) {
  const std::lock_guard lock(mutex_);
  completions_.push_back(std::move(completion));
  if (--waiting_ == 0) idle_.notify_one();
  if (completions_.size() > 1) return;  // already signalled
  const std::uint64_t one = 1;
  [[maybe_unused]] const auto written = ::write(ready_.get(), &one, sizeof one);  // cannot overflow
}

void ThreadedStore::on_events(std::uint32_t) noexcept {
  std::vector<Completion> completions;
  {
    const std::lock_guard lock(mutex_);
    std::uint64_t count = 0;
    [[maybe_unused]] const auto bytes_read = ::read(ready_.get(), &count, sizeof count);
    completions.swap(completions_);
  }
  for (const auto& completion : completions)
    completion();
}

}  // namespace akv::softcard
