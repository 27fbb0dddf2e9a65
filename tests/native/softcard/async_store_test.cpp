// ThreadedStore: concurrency, batching and shutdown.
#include <chrono>
#include <functional>
#include <future>
#include <optional>

#include "softcard/fixtures.hpp"
#include "softcard/store/async_store.hpp"

namespace akv::softcard::test {
namespace {

class ThreadedStoreTest : public FileModes {
 protected:
  ThreadedStoreTest() : store_(file_spec()), workers_(store_, 2), access_(reactor_, workers_) {}

  void run_until(const std::function<bool()>& condition) {
    const auto end = monotonic_now() + std::chrono::seconds(30);
    while (!condition() && monotonic_now() < end)
      reactor_.run_once(std::chrono::milliseconds(50));
    ASSERT_TRUE(condition());
  }
  void put(const std::string& key, std::size_t size, unsigned seed) {
    std::optional<nvme::Status> status;
    access_.put(key_of(key), value_of(size, seed), 0, [&](nvme::Status actual) { status = actual; });
    run_until([&] { return status.has_value(); });
    EXPECT_EQ(*status, nvme::kSuccess);
  }

  Reactor reactor_;
  FileStore store_;
  FileWorkers workers_;
  ThreadedStore access_;
};
INSTANTIATE_TEST_SUITE_P(PageCacheAndDirect, ThreadedStoreTest, ::testing::Bool());

TEST_P(ThreadedStoreTest, HungReadDoesNotBlockOthers) {
  put("a", 5000, 1);
  put("b", 5000, 2);
  inject("file-read hang count=1");
  std::vector<std::string> done;
  access_.get(key_of("a"), ValueCheck::full, [&](nvme::Status, const Value&) { done.emplace_back("a"); });
  run_until([&] { return faults_.all().front().hits == 1; });
  access_.get(key_of("b"), ValueCheck::full, [&](nvme::Status status, const Value& value) {
    EXPECT_EQ(status, nvme::kSuccess);
    EXPECT_EQ(value.size, 5000U);
    done.emplace_back("b");
  });
  put("c", 100, 3);
  run_until([&] { return done.size() == 1; });
  EXPECT_EQ(done, std::vector<std::string>{"b"});
  EXPECT_EQ(access_.waiting(), 1U);
  faults_.clear();
  run_until([&] { return done.size() == 2; });
}

TEST(FaultInjector, HangClearedBeforeItsWaitDoesNotBlock) {
  FaultInjector faults;
  faults.add(parse_fault("file-read hang"));
  const auto fault = faults.take(FaultOp::file_read);
  ASSERT_TRUE(fault);
  faults.clear();
  auto waiter = std::async(std::launch::async, [&] { faults.wait(*fault); });
  EXPECT_EQ(waiter.wait_for(std::chrono::seconds(60)), std::future_status::ready);
  faults.release();
}

TEST_P(ThreadedStoreTest, BatchesQueuedPuts) {
  inject("file-write hang count=1");
  std::size_t done = 0;
  const auto store = [&](unsigned number) {
    access_.put(key_of(std::to_string(number)), value_of(200, number), 0, [&](nvme::Status status) {
      EXPECT_EQ(status, nvme::kSuccess);
      ++done;
    });
  };
  store(0);
  run_until([&] { return faults_.all().front().hits == 1; });
  inject("file-write delay ms=1");
  for (unsigned number = 1; number < 9; ++number)
    store(number);
  std::optional<nvme::Status> removed;
  access_.remove(key_of("0"), [&](nvme::Status status) { removed = status; });
  EXPECT_EQ(access_.waiting(), 10U);
  EXPECT_EQ(done, 0U);
  faults_.release();
  run_until([&] { return done == 9 && removed; });
  EXPECT_EQ(*removed, nvme::kSuccess);
  EXPECT_LE(faults_.all().back().hits, 4U) << "one batch of 8 puts, a tombstone and its stale mark";
  EXPECT_EQ(access_.waiting(), 0U);
  for (unsigned number = 1; number < 9; ++number)
    expect_value(store_, std::to_string(number), 200, number);
}

TEST_P(ThreadedStoreTest, ReadsStayCorrectDuringEviction) {
  std::size_t outstanding = 0;
  std::size_t hits = 0;
  std::mt19937 rng(3);
  for (unsigned i = 0; i < 3000; ++i) {
    const auto name = static_cast<unsigned>(rng() % 200);
    const auto key = key_of(std::to_string(name));
    ++outstanding;
    if (i % 3 == 0) {
      access_.put(key, value_of(3000 + name, name), 0, [&](nvme::Status status) {
        EXPECT_EQ(status, nvme::kSuccess);
        --outstanding;
      });
    } else {
      access_.get(key, ValueCheck::full, [&, name](nvme::Status status, const Value& value) {
        --outstanding;
        if (status == nvme::kKvKeyDoesNotExist) return;
        EXPECT_EQ(status, nvme::kSuccess);
        const auto expected = value_of(3000 + name, name);
        EXPECT_EQ(value.size, expected.size);
        EXPECT_EQ(std::memcmp(value.bytes.get(), expected.bytes.get(), expected.size), 0);
        ++hits;
      });
    }
    run_until([&] { return outstanding < 16; });
  }
  run_until([&] { return outstanding == 0; });
  EXPECT_GT(hits, 500U);
  EXPECT_EQ(store_.stats().corrupt, 0U);
}

// Tombstones eventually force a segment reclaim, which reads that segment's table.
TEST_P(ThreadedStoreTest, OutOfMemoryFailsOnlyTheDelete) {
  for (unsigned i = 0; store_.stats().evictions == 0; ++i)
    put("long" + std::to_string(i), 8000, i);
  for (unsigned i = 0; i < 500; ++i)
    put(std::to_string(i), 10, i);
  put("kept", 8000, 1);
  inject("file-read error error=ENOMEM");
  bool failed = false;
  for (unsigned i = 0; i < 500 && !failed; ++i) {
    std::optional<nvme::Status> status;
    access_.remove(key_of(std::to_string(i)), [&](nvme::Status actual) { status = actual; });
    run_until([&] { return status.has_value(); });
    failed = *status == nvme::kInternalError;
  }
  EXPECT_TRUE(failed);
  faults_.clear();
  expect_value(store_, "kept", 8000, 1);
}

TEST_P(ThreadedStoreTest, ShutdownReleasesHungRead) {
  put("a", 5000, 1);
  inject("file-read hang");
  access_.get(key_of("a"), ValueCheck::full,
              [](nvme::Status, const Value&) { ADD_FAILURE() << "callback after shutdown"; });
  run_until([&] { return faults_.all().front().hits == 1; });
  faults_.release();
}

}  // namespace
}  // namespace akv::softcard::test
