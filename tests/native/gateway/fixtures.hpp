// Fixtures for tests that move blocks through a gateway.
#pragma once

#include <sys/mman.h>

#include <map>

#include "gateway/harness.hpp"

namespace akv::gateway::test {

// The scheduler charges 256 bytes for an Exist command.
inline constexpr unsigned kExistsPerQuantum = DrrScheduler::kQuantum / 256;

// A session whose arena is mapped at `memory`. Every test ends with a leak check.
class GatewayTransfer : public testing::Test {
 protected:
  explicit GatewayTransfer(Limits limits = test_limits()) : harness(limits, {}, 2 * kArenaBytes) {}

  void SetUp() override {
    ASSERT_TRUE(client.hello(kArenaBytes));
    map(client.arena_fd.get(), kArenaBytes);
  }
  void TearDown() override {
    ::munmap(memory.data(), memory.size());
    harness.worker.close_sessions();
    EXPECT_TRUE(harness.drain()) << "a request or its memory leaked";
  }

  void map(int fd, std::size_t bytes) {
    void* const mapped = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    ASSERT_NE(mapped, MAP_FAILED);
    memory = {static_cast<std::byte*>(mapped), bytes};
  }
  ScriptedQueue& queue(std::size_t card = 0) { return harness.queue(card); }
  // Number of commands with this opcode that all cards have received.
  int commands(card::IoOp op) {
    int total = 0;
    for (ScriptedQueue& card : harness.cards.queues)
      total += card.submitted[op];
    return total;
  }
  // Returns the offset of an unused range of `memory`.
  std::uint64_t allocate(std::uint32_t length) { return std::exchange(allocated, allocated + length); }
  Bytes request(Opcode opcode, unsigned key, std::uint64_t offset, std::uint32_t length,
                std::uint64_t id = 9) {
    return frame(opcode, Entries().add(key_of(key), offset, length, region).body, 1, id);
  }
  EntryStatus put(unsigned key, std::uint64_t offset, std::uint32_t length) {
    return client.call(request(Opcode::put, key, offset, length, 1))->entry(0);
  }
  EntryStatus get(unsigned key, std::uint64_t offset, std::uint32_t length) {
    return client.call(request(Opcode::get, key, offset, length, 1))->entry(0);
  }
  std::uint32_t match_prefix(const Keys& keys) {
    return client.call(keys_frame(Opcode::exists, keys, 1, wire::kPrefixOnly))->number<std::uint16_t>(0);
  }
  void fill(std::uint64_t offset, const Bytes& bytes) {
    std::ranges::copy(bytes, memory.subspan(offset).begin());
  }
  Bytes content(std::uint64_t offset, std::size_t length) {
    const auto part = memory.subspan(offset, length);
    return {part.begin(), part.end()};
  }
  // Sends one request for keys 0 to count - 1, which all use the buffer at offset 0.
  void send_many(Opcode opcode, unsigned count, std::uint32_t length) {
    Entries entries;
    for (unsigned i = 0; i < count; ++i)
      entries.add(key_of(i), 0, length);
    client.send(frame(opcode, entries.body, count, 1));
  }
  void expect_released(std::uint64_t id) {
    const auto notice = client.reply();
    ASSERT_TRUE(notice);
    EXPECT_TRUE(notice->is(Opcode::released));
    EXPECT_EQ(notice->header.request_id, id);
  }
  void expect_no_reply() {
    harness.run_loop(5);
    client.receive();
    EXPECT_TRUE(client.received.empty());
  }
  void wait_held(std::size_t count, std::size_t card = 0) {
    ASSERT_TRUE(harness.run_until([&] { return queue(card).held.size() == count; }));
  }

  static constexpr std::size_t kArenaBytes = 512U << 10U;
  Harness harness;
  TestClient client{harness};
  std::span<std::byte> memory;
  std::uint16_t region{wire::kRegionArena};  // the region that requests refer to
  std::uint64_t allocated{0};
};

// Adds one buffer of kLength bytes.
class GatewayBlock : public GatewayTransfer {
 protected:
  explicit GatewayBlock(Limits limits = test_limits()) : GatewayTransfer(limits) {}
  void SetUp() override {
    GatewayTransfer::SetUp();
    buffer = allocate(kLength);
  }
  EntryStatus store(unsigned key, unsigned seed) {
    fill(buffer, payload_of(kLength, seed));
    return put(key, buffer, kLength);
  }
  // Returns true if a GET yields the value that store() generates from `seed`.
  bool reads_back(unsigned key, unsigned seed) {
    fill(buffer, Bytes(kLength));
    return get(key, buffer, kLength) == EntryStatus::ok &&
           content(buffer, kLength) == payload_of(kLength, seed);
  }
  bool exists(unsigned key) {
    return client.call(frame(Opcode::exists, key_of(key), 1, 1))->number<std::uint16_t>(0) == 1;
  }
  EntryStatus remove(unsigned key) { return client.call(frame(Opcode::remove, key_of(key), 1, 1))->entry(0); }

  // Completes the conditional Store and the Retrieve of a PUT of a stored key, which is held at `index`.
  void advance_to_overwrite(std::size_t index) {
    for (int command = 0; command < 2; ++command) {
      wait_held(index + 1);
      queue().complete(index);
    }
    wait_held(index + 1);
  }

  // Holds a GET of key 1 (request 10) while a PUT of seed 2 completes. Returns the card's earlier contents.
  std::map<card::CardKey, Bytes> put_overtakes_get(std::uint64_t source) {
    auto before = queue().values;
    queue().hold = true;
    client.send(request(Opcode::get, 1, buffer, kLength, 10));
    wait_held(1);
    fill(source, payload_of(kLength, 2));
    client.send(request(Opcode::put, 1, source, kLength, 11));
    advance_to_overwrite(1);
    queue().complete(1);
    EXPECT_EQ(client.reply()->header.request_id, 11U);
    return before;
  }

  static constexpr std::uint32_t kLength = 10'000;
  std::uint64_t buffer{0};
};

}  // namespace akv::gateway::test
