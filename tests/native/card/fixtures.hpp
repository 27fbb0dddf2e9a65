// Card test fixtures: worker threads, waitable requests and a card set with short backoff.
#pragma once

#include <gtest/gtest.h>

#include <chrono>
#include <condition_variable>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <type_traits>
#include <utility>
#include <vector>

#include "card/card_set.hpp"

namespace akv::card::test {

inline constexpr std::chrono::seconds kTimeout{20};

class WorkerThreads {
 public:
  explicit WorkerThreads(std::size_t count) {
    for (std::size_t i = 0; i < count; ++i) {
      reactors_.push_back(std::make_unique<Reactor>());
      threads_.emplace_back([reactor = reactors_.back().get()] { reactor->run(); });
    }
  }
  ~WorkerThreads() {
    for (auto& reactor : reactors_)
      reactor->stop();
    for (auto& thread : threads_)
      thread.join();
  }
  WorkerThreads(const WorkerThreads&) = delete;
  WorkerThreads& operator=(const WorkerThreads&) = delete;

  [[nodiscard]] std::vector<Reactor*> reactors() const {
    std::vector<Reactor*> all;
    for (const auto& reactor : reactors_)
      all.push_back(reactor.get());
    return all;
  }

  // Runs `work` on a worker's thread and returns its result.
  template <typename Work>
  auto call(std::size_t worker, Work work) -> std::invoke_result_t<Work> {
    auto task = std::make_shared<std::packaged_task<std::invoke_result_t<Work>()>>(std::move(work));
    auto result = task->get_future();
    EXPECT_TRUE(reactors_[worker]->post([task] { (*task)(); }));
    EXPECT_EQ(result.wait_for(kTimeout), std::future_status::ready) << "the worker is stalled";
    return result.get();
  }

 private:
  std::vector<std::unique_ptr<Reactor>> reactors_;
  std::vector<std::thread> threads_;
};

// Waits until the card's snapshot satisfies `wanted`.
template <typename Condition>
::testing::AssertionResult wait_for_card(const CardSet& set, const std::string& serial, Condition wanted) {
  const Deadline deadline(monotonic_now(), kTimeout);
  CardSnapshot last;
  while (!deadline.passed(monotonic_now())) {
    for (const CardSnapshot& card : set.status()) {
      if (card.serial != serial) continue;
      if (wanted(card)) return ::testing::AssertionSuccess();
      last = card;
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return ::testing::AssertionFailure()
         << "card " << serial << " is " << to_string(last.state) << ": " << last.last_error;
}
inline ::testing::AssertionResult wait_for_card(const CardSet& set, const std::string& serial,
                                                CardState state) {
  return wait_for_card(set, serial, [state](const CardSnapshot& card) { return card.state == state; });
}

inline CardKey key(unsigned number) {
  CardKey value{};
  for (std::size_t i = 0; i < value.size(); ++i)
    value[i] = static_cast<std::byte>((number >> (8 * (i % 4))) ^ (i * 17));
  return value;
}

inline std::vector<std::byte> pattern(std::size_t size, unsigned seed) {
  std::vector<std::byte> bytes(size);
  std::uint64_t state = seed * 0x9E3779B97F4A7C15ULL + 1;
  for (auto& byte : bytes) {
    state = state * 6364136223846793005ULL + 1442695040888963407ULL;
    byte = static_cast<std::byte>(state >> 56U);
  }
  return bytes;
}

// A request that checks the IoRequest callback contract. Its buffer is split after 64 bytes, as in the
// gateway.
class Request final : public IoRequest {
 public:
  Request(IoOp wanted, const CardKey& for_key, std::vector<std::byte> buffer = {})
      : bytes(std::move(buffer)) {
    op = wanted;
    key = for_key;
    const std::size_t head = std::min<std::size_t>(bytes.size(), 64);
    vectors_[0] = {bytes.data(), head};
    vectors_[1] = {bytes.data() + head, bytes.size() - head};
    const std::size_t count = bytes.empty() ? 0 : (bytes.size() > 64 ? 2 : 1);
    data = std::span(vectors_).first(count);
  }

  // Waits for released() and returns the result.
  IoResult wait() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, kTimeout, [this] { return released_ > 0; })) << "not released";
    EXPECT_EQ(completed_, 1);
    EXPECT_EQ(released_, 1);
    return result_;
  }
  IoResult wait_completed() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, kTimeout, [this] { return completed_ > 0; })) << "not completed";
    return result_;
  }
  [[nodiscard]] bool was_read() {
    const std::lock_guard lock(mutex_);
    return sendings_ > 0;
  }
  [[nodiscard]] bool is_released() {
    const std::lock_guard lock(mutex_);
    return released_ > 0;
  }

  std::vector<std::byte> bytes;
  bool withdraw{false};
  // Called before a store's data is read.
  std::function<void()> on_sending;
  std::optional<std::uint32_t> payload_crc;  // the result of shared_crc()
  // Copy of the data at each arrived() call. Read it only after completion.
  std::vector<std::byte> seen;

 private:
  [[nodiscard]] bool withdrawn() const noexcept override { return withdraw; }
  void restarted() noexcept override {
    const std::lock_guard lock(mutex_);
    EXPECT_EQ(completed_, 0) << "restarted after it was completed";
    sendings_ = 0;
    seen.clear();
  }
  void sending() noexcept override {
    EXPECT_EQ(op, IoOp::store);
    {
      const std::lock_guard lock(mutex_);
      EXPECT_EQ(sendings_++, 0) << "read twice";
      EXPECT_EQ(completed_, 0) << "read after it was completed";
    }
    if (on_sending) on_sending();
  }
  [[nodiscard]] std::optional<std::uint32_t> shared_crc() const noexcept override { return payload_crc; }
  void arrived(std::uint32_t count) noexcept override {
    const std::lock_guard lock(mutex_);
    EXPECT_EQ(op, IoOp::retrieve);
    EXPECT_EQ(completed_, 0) << "arrived after it was completed";
    EXPECT_GT(count, seen.size());
    seen.insert(seen.end(), bytes.begin() + static_cast<long>(seen.size()), bytes.begin() + count);
  }
  void completed(const IoResult& result) noexcept override {
    const std::lock_guard lock(mutex_);
    EXPECT_EQ(completed_++, 0) << "completed twice";
    EXPECT_EQ(released_, 0) << "released before it was completed";
    result_ = result;
    changed_.notify_all();
  }
  void released() noexcept override {
    const std::lock_guard lock(mutex_);
    EXPECT_EQ(completed_, 1) << "released before it was completed";
    EXPECT_EQ(released_++, 0) << "released twice";
    changed_.notify_all();
  }

  std::array<iovec, 2> vectors_{};
  std::mutex mutex_;
  std::condition_variable changed_;
  IoResult result_;
  int sendings_{0};
  int completed_{0};
  int released_{0};
};

using std::chrono::milliseconds;

inline NvmeCardConfig test_config() {
  NvmeCardConfig config;
  config.host_nqn = "nqn.2024-01.io.akv:host";
  config.host_uuid = "01234567-89ab-cdef-0123-456789abcdef";
  config.connect_timeout = milliseconds(5000);
  config.io_timeout = milliseconds(10000);
  config.keep_alive = milliseconds(10000);
  config.backoff_first = milliseconds(5);
  config.backoff_cap = milliseconds(40);
  config.probe_backoff_first = milliseconds(5);
  config.probe_backoff_cap = milliseconds(40);
  config.slow_threshold = std::chrono::hours(1);
  return config;
}

// Test parameter: the host's digest policies.
struct Digests {
  DigestPolicy header;
  DigestPolicy data;
};

inline NvmeCardConfig test_config(const Digests& digests) {
  NvmeCardConfig config = test_config();
  config.header_digest = digests.header;
  config.data_digest = digests.data;
  return config;
}

class NvmeCards {
 public:
  explicit NvmeCards(NvmeCardConfig config = test_config(), std::size_t worker_count = 2)
      : workers(worker_count), set(make_nvme_card_set(workers.reactors(), std::move(config))) {}
  ~NvmeCards() { EXPECT_TRUE(set->stop(kTimeout)); }
  NvmeCards(const NvmeCards&) = delete;
  NvmeCards& operator=(const NvmeCards&) = delete;

  [[nodiscard]] bool submit(Request& request, const std::string& serial = "CARD0", std::size_t worker = 0) {
    return workers.call(worker, [&] {
      IoQueue* const queue = set->queue(worker, serial);
      return queue != nullptr && queue->submit(request);
    });
  }
  IoResult run(Request& request, const std::string& serial = "CARD0", std::size_t worker = 0) {
    EXPECT_TRUE(submit(request, serial, worker));
    return request.wait();
  }
  [[nodiscard]] bool ready(std::size_t worker, const std::string& serial = "CARD0") {
    return workers.call(worker, [&] {
      IoQueue* const queue = set->queue(worker, serial);
      return queue != nullptr && queue->ready();
    });
  }
  [[nodiscard]] CardSnapshot snapshot(const std::string& serial = "CARD0") {
    for (const CardSnapshot& card : set->status()) {
      if (card.serial == serial) return card;
    }
    ADD_FAILURE() << "no card " << serial;
    return {};
  }

  WorkerThreads workers;
  std::unique_ptr<CardSet> set;
};

}  // namespace akv::card::test
