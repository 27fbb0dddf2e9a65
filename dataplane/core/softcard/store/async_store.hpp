// Callback-based adapters for Store that keep file I/O off the reactor thread.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "softcard/store/file_store.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// Callbacks run on the reactor thread, possibly before the call returns. Concurrent operations may be
// reordered.
class AsyncStore {
 public:
  using Done = std::function<void(nvme::Status)>;
  using GetDone = std::function<void(nvme::Status, Value)>;

  AsyncStore() = default;
  AsyncStore(const AsyncStore&) = delete;
  AsyncStore& operator=(const AsyncStore&) = delete;
  virtual ~AsyncStore() = default;

  // For operations that need no I/O: find(), touch(), walk(), stats() and max_value_bytes().
  [[nodiscard]] virtual Store& store() noexcept = 0;
  virtual void get(const nvme::KvKey& key, GetDone done) = 0;
  virtual void put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) = 0;
  virtual void remove(const nvme::KvKey& key, Done done) = 0;
  // Returns the number of queued and running operations.
  [[nodiscard]] virtual std::size_t waiting() const noexcept = 0;
};

class InlineStore final : public AsyncStore {
 public:
  explicit InlineStore(Store& store) noexcept : store_(store) {}

  [[nodiscard]] Store& store() noexcept override { return store_; }
  void get(const nvme::KvKey& key, GetDone done) override;
  void put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) override;
  void remove(const nvme::KvKey& key, Done done) override;
  [[nodiscard]] std::size_t waiting() const noexcept override { return 0; }

 private:
  Store& store_;
};

// Runs a FileStore on `readers` reader threads and one writer, which batches up to 256 puts or 4 MiB. The
// work queues are bounded by each host's memory quota.
class ThreadedStore final : public AsyncStore, private FdHandler {
 public:
  ThreadedStore(Reactor& reactor, FileStore& store, std::size_t readers);
  // Finishes queued writes and drops queued reads. No further callbacks run.
  ~ThreadedStore() override;

  [[nodiscard]] Store& store() noexcept override { return store_; }
  void get(const nvme::KvKey& key, GetDone done) override;
  void put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) override;
  void remove(const nvme::KvKey& key, Done done) override;
  [[nodiscard]] std::size_t waiting() const noexcept override;

 private:
  using Completion = std::function<void()>;
  using Work = std::function<Completion()>;  // runs on a worker thread; its result runs on the reactor
  struct WorkQueue {
    std::condition_variable not_empty;
    std::deque<Work> work;
  };

  struct PutCall {
    PutRequest request;
    Done done;
  };

  void on_events(std::uint32_t events) noexcept override;
  [[nodiscard]] std::vector<PutCall> take_puts();
  [[nodiscard]] Completion write_puts();
  [[nodiscard]] Completion invalidate_corrupt();
  void enqueue(WorkQueue& queue, Work work);
  void run_worker(WorkQueue& queue);

  Reactor& reactor_;
  FileStore& store_;
  UniqueFd ready_;  // eventfd that signals completions_
  mutable std::mutex mutex_;
  WorkQueue reads_;
  WorkQueue writes_;
  std::deque<PutCall> puts_;  // each put also queues one write_puts() call
  std::vector<Completion> completions_;
  std::size_t waiting_{0};
  bool stopping_{false};
  std::vector<std::jthread> threads_;
};

}  // namespace akv::softcard
