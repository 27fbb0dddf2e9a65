// Large transfers on four workers. All run on the test's thread, so that it decides which of them stalls.
#include <gtest/gtest.h>

#include <deque>

#include "gateway/harness.hpp"
#include "gateway/io/split_batch.hpp"

namespace akv::gateway::test {
namespace {

constexpr std::size_t kSubBatchWorkers = 4;
constexpr std::uint32_t kSubBatchBlock = SplitBatch::kSubBatchBytes;

// One card with a queue on each worker.
class QueuePerWorker final : public card::CardSet {
 public:
  void apply(const std::vector<card::CardSpec>& /*cards*/) override {}
  [[nodiscard]] card::IoQueue* queue(std::size_t worker, std::string_view /*serial*/) noexcept override {
    return &queues[worker];
  }
  [[nodiscard]] std::optional<std::size_t> serving_worker(std::size_t worker,
                                                          std::string_view /*serial*/) noexcept override {
    return worker;
  }
  [[nodiscard]] card::CardCondition condition(std::size_t /*worker*/,
                                              std::string_view /*serial*/) noexcept override {
    return state;
  }
  [[nodiscard]] std::vector<card::CardSnapshot> status() const override { return {}; }
  [[nodiscard]] bool stop(std::chrono::milliseconds /*deadline*/) override { return true; }

  std::deque<ScriptedQueue> queues;
  card::CardCondition state{.serving_workers = 0b1111};
};

// The client belongs to worker 0, and sub-batch i goes to worker (i + 1) % 4. The window holds 16 blocks.
class GatewaySplitBatch : public testing::Test, private CryptoInit {
 protected:
  static constexpr unsigned kBlocks = 24;
  static constexpr unsigned kWindowBlocks = 16;
  static constexpr std::uint32_t kArenaBytes = kBlocks * kSubBatchBlock;

  void SetUp() override {
    std::vector<Worker*> peers;
    for (std::size_t i = 0; i < kSubBatchWorkers; ++i) {
      peers.push_back(&workers.emplace_back(i, shared));
      cards.queues.emplace_back(peers.back()->reactor());
    }
    for (Worker& worker : workers) {
      worker.connect(cards, peers);
      worker.set_routing(make_routing({"C0"}));
    }
    client = std::make_unique<TestClient>(workers.front());
    ASSERT_TRUE(client->hello(kArenaBytes));
  }
  void TearDown() override {
    workers.front().close_sessions();
    EXPECT_TRUE(run_all_until([this] {
      for (ScriptedQueue& queue : cards.queues)
        queue.drain();
      return std::ranges::all_of(workers, &Worker::idle) && shared.arena->used() == 0;
    })) << "a request or its memory leaked";
  }

  static Limits limits() {
    Limits limits = test_limits();
    limits.card_bytes = kWindowBlocks / kSubBatchWorkers * kSubBatchBlock;
    return limits;
  }
  void run_all(int iterations = 50) {
    for (int i = 0; i < iterations; ++i) {
      for (Worker& worker : workers)
        worker.reactor().run_once(0ms);
    }
  }
  bool run_all_until(const std::function<bool()>& done) {
    return run_until(workers.front().reactor(), [&] {
      run_all(1);
      return done();
    });
  }
  static Bytes request(Opcode opcode, unsigned count = kBlocks, std::uint64_t id = 1, unsigned first = 0) {
    Entries entries;
    for (unsigned i = first; i < first + count; ++i)
      entries.add(key_of(i), std::uint64_t{i} * kSubBatchBlock, kSubBatchBlock);
    return frame(opcode, entries.body, count, id);
  }
  bool has_reply() {
    client->receive();
    return !client->received.empty();
  }
  Reply reply() {
    EXPECT_TRUE(run_all_until([this] { return has_reply(); }));
    return client->reply().value();
  }
  Reply call(const Bytes& bytes) {
    client->send(bytes);
    return reply();
  }
  // Stores all blocks and makes them visible on every queue.
  void store() {
    ASSERT_EQ(hit_prefix(call(request(Opcode::put))), kBlocks);
    std::map<card::CardKey, Bytes> values;
    for (ScriptedQueue& queue : cards.queues)
      values.merge(queue.values);
    for (ScriptedQueue& queue : cards.queues)
      queue.values = values;
  }
  static unsigned hit_prefix(const Reply& reply) {
    unsigned count = 0;
    while (count < reply.header.count && reply.entry(count) == EntryStatus::ok)
      ++count;
    return count;
  }
  std::vector<int> commands(card::IoOp op) {
    std::vector<int> counts;
    for (ScriptedQueue& queue : cards.queues)
      counts.push_back(queue.submitted[op]);
    return counts;
  }

  SharedState shared{limits(), {}, kBlocks * kSubBatchBlock, kSubBatchWorkers};
  std::deque<Worker> workers;
  QueuePerWorker cards;
  std::unique_ptr<TestClient> client;
};

TEST_F(GatewaySplitBatch, WorkersShareALargeTransferEvenly) {
  store();
  EXPECT_EQ(hit_prefix(call(request(Opcode::get))), kBlocks);
  EXPECT_EQ(commands(card::IoOp::store), std::vector({6, 6, 6, 6}));
  EXPECT_EQ(commands(card::IoOp::retrieve), std::vector({6, 6, 6, 6}));
}

TEST_F(GatewaySplitBatch, SmallTransferStaysOnItsWorker) {
  EXPECT_EQ(hit_prefix(client->call(request(Opcode::put, 2)).value()), 2U);
  EXPECT_EQ(hit_prefix(client->call(request(Opcode::get, 2)).value()), 2U);
}

TEST_F(GatewaySplitBatch, FramesOfOneLargeBlockRotate) {
  for (unsigned i = 0; i < kSubBatchWorkers; ++i)
    call(frame(Opcode::put, Entries().add(key_of(i), 0, 3 * kSubBatchBlock).body, 1, 1));
  EXPECT_EQ(commands(card::IoOp::store), std::vector({1, 1, 1, 1}));
}

TEST_F(GatewaySplitBatch, SkipsWorkersWithoutAQueue) {
  cards.state.serving_workers = 0b0101;
  store();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({12, 0, 12, 0}));
}

TEST_F(GatewaySplitBatch, PutStaysWithinTheCardsGraceForOrphans) {
  cards.state.capacity_bytes = 32 * 3 * kSubBatchBlock;
  cards.queues[1].hold = true;
  client->send(request(Opcode::put));
  run_all();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({0, 1, 1, 1}));
}

TEST_F(GatewaySplitBatch, RequestsOfASessionShareTheGraceForOrphans) {
  cards.state.capacity_bytes = std::uint64_t{32} * 8 * kSubBatchBlock;
  cards.queues[1].hold = true;
  for (unsigned id = 0; id < 3; ++id)
    client->send(request(Opcode::put, 4, id + 1, 4 * id));
  client->send(request(Opcode::put, 1, 4, 12));
  run_all();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({2, 2, 2, 2}));

  const Reply cancelled = call(cancel_frame(3));
  EXPECT_EQ(cancelled.header.request_id, 3U);
  EXPECT_EQ(hit_prefix(cancelled), 0U);
  cards.queues[1].complete(1);  // The second request finishes, which does not move the window.
  EXPECT_EQ(reply().header.request_id, 2U);
  run_all();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({2, 2, 2, 2}));

  cards.queues[1].complete(0);
  EXPECT_EQ(hit_prefix(reply()) + hit_prefix(reply()), 5U);
  EXPECT_EQ(commands(card::IoOp::store), std::vector({3, 2, 2, 2}));
}

TEST_F(GatewaySplitBatch, PutToATinyCardIsNotSpread) {
  cards.state.capacity_bytes = 32 * kSubBatchBlock;
  store();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({24, 0, 0, 0}));
}

TEST_F(GatewaySplitBatch, SmallPutsToATinyCardDoNotAlternate) {
  cards.state.capacity_bytes = std::uint64_t{32} * 2 * kSubBatchBlock;
  cards.queues[0].hold = true;
  client->send(request(Opcode::put, 2, 1, 0));
  client->send(request(Opcode::put, 2, 2, 2));
  run_all();
  EXPECT_EQ(commands(card::IoOp::store), std::vector({2, 0, 0, 0}));
}

TEST_F(GatewaySplitBatch, StalledWorkerHoldsBackTheOthersAndKeepsOnlyItsOwnBuffers) {
  store();
  cards.queues[0].hold = true;
  client->send(request(Opcode::get));
  run_all();
  // Blocks 0 to 2 are done, and the window covers the next 16.
  EXPECT_EQ(commands(card::IoOp::retrieve), std::vector({2, 5, 5, 5}));
  const Reply cancelled = call(cancel_frame(1));
  for (unsigned i = 0; i < kBlocks; ++i) {
    const bool done = i % kSubBatchWorkers != 3 && i < 3 + kWindowBlocks;
    const EntryStatus failure = i == 3 || i == 7 ? EntryStatus::late : EntryStatus::miss;
    EXPECT_EQ(cancelled.entry(i), done ? EntryStatus::ok : failure) << i;
  }
  cards.queues[0].complete(0);
  run_all();
  EXPECT_FALSE(has_reply());
  cards.queues[0].complete(0);
  EXPECT_TRUE(reply().is(Opcode::released));
}

TEST_F(GatewaySplitBatch, BufferReleasedBeforeTheReplyIsNotLate) {
  store();
  cards.queues[1].hold = cards.queues[2].hold = true;
  client->send(request(Opcode::get, 4));
  run_all();
  cards.queues[1].time_out(0);
  run_all();
  cards.queues[1].release_late();
  run_all();
  cards.queues[2].time_out(0);
  const Reply result = reply();
  EXPECT_EQ(result.entry(0), EntryStatus::miss);
  EXPECT_EQ(result.entry(1), EntryStatus::late);
  cards.queues[2].release_late();
  EXPECT_TRUE(reply().is(Opcode::released));
}

TEST_F(GatewaySplitBatch, LookupsAndSmallTransfersOvertakeSubBatches) {
  store();
  cards.queues[0].hold_op = card::IoOp::retrieve;
  client->send(request(Opcode::get, kBlocks - 1));
  run_all();
  EXPECT_EQ(client->call(keys_frame(Opcode::exists, {0}, 2))->header.request_id, 2U);
  client->send(frame(Opcode::put, Entries().add(key_of(99), (kBlocks - 1) * kSubBatchBlock, 100).body, 1, 3));
  for (int i = 0; i < 2; ++i) {
    cards.queues[0].complete(0);
    run_all();
  }
  ASSERT_TRUE(has_reply());
  EXPECT_EQ(reply().header.request_id, 3U);
}

TEST_F(GatewaySplitBatch, ClosedSessionKeepsItsMemoryUntilEveryWorkerIsDone) {
  cards.queues[2].hold = true;
  client->send(request(Opcode::put));
  run_all();
  client->disconnect();
  run_all();
  EXPECT_EQ(shared.sessions.load(), 0U);
  EXPECT_NE(shared.arena->used(), 0U);
}

TEST_F(GatewaySplitBatch, LostQueueFailsItsSubBatches) {
  store();
  cards.queues[3].is_ready = false;
  EXPECT_EQ(hit_prefix(call(request(Opcode::get))), 2U);
  EXPECT_EQ(shared.counters[0].get(Counter::miss_disconnected), 6U);
}

}  // namespace
}  // namespace akv::gateway::test
