// The multi-threaded dataplane: listeners, plans and forwarding between workers.
#include "gateway/dataplane.hpp"

#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/un.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <deque>
#include <filesystem>
#include <fstream>
#include <random>
#include <thread>

#include "card/softcard_process.hpp"
#include "gateway/harness.hpp"
#include "kv/keys.hpp"

namespace akv::gateway::test {
namespace {

using card::test::ScratchDirectory;
using card::test::SoftcardProcess;

std::string loopback_address() {
  std::random_device random;
  return "127." + std::to_string(1 + random() % 250) + "." + std::to_string(random() % 250) + ".1";
}

Plan plan_of(const std::vector<card::CardSpec>& cards, std::uint64_t sequence) {
  Plan plan{.cluster_uuid = "test", .sequence = sequence, .num_dbs = 128, .fingerprint = {}, .slots = {}};
  for (std::uint8_t i = 0; i < cards.size(); ++i)
    plan.slots.push_back({.slot = i, .routable = true, .card = cards[i]});
  std::vector<kv::PlannedCard> planned;
  for (const auto& slot : plan.slots)
    planned.push_back({slot.slot, slot.card.serial});
  plan.fingerprint = kv::plan_fingerprint(plan.num_dbs, planned);
  return plan;
}

class BlockingClient {
 public:
  explicit BlockingClient(const std::string& unix_path) : socket_(::socket(AF_UNIX, SOCK_STREAM, 0)) {
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    std::strncpy(address.sun_path, unix_path.c_str(), sizeof address.sun_path - 1);
    connect(reinterpret_cast<const sockaddr*>(&address), sizeof address);
  }
  BlockingClient(const std::string& host, std::uint16_t port) : socket_(::socket(AF_INET, SOCK_STREAM, 0)) {
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_port = htons(port);
    ::inet_pton(AF_INET, host.c_str(), &address.sin_addr);
    connect(reinterpret_cast<const sockaddr*>(&address), sizeof address);
  }

  Reply call(const Bytes& request) {
    EXPECT_EQ(::send(socket_.get(), request.data(), request.size(), MSG_NOSIGNAL),
              static_cast<ssize_t>(request.size()));
    Bytes header(wire::kHeaderBytes);
    read_all(header);
    Reply reply{.header = wire::decode_header(std::span(header).first<wire::kHeaderBytes>()).value(),
                .body = {}};
    reply.body.resize(reply.header.body_len);
    read_all(reply.body);
    return reply;
  }

 private:
  void connect(const sockaddr* address, socklen_t size) {
    const timeval timeout{.tv_sec = 20, .tv_usec = 0};
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (::connect(socket_.get(), address, size) != 0) throw std::runtime_error("connect failed");
  }
  void read_all(Bytes& buffer) {
    std::size_t position = 0;
    while (position < buffer.size()) {
      const ssize_t count = ::recv(socket_.get(), buffer.data() + position, buffer.size() - position, 0);
      if (count <= 0) throw std::runtime_error("connection closed");
      position += static_cast<std::size_t>(count);
    }
  }
  UniqueFd socket_;
};

class GatewayDataplane : public testing::Test {
 protected:
  DataplaneConfig config() {
    DataplaneConfig settings;
    settings.host_uuid = "6f3c1fb0-6a8f-4b5e-9d62-0c1b0a5d7e11";
    settings.host_nqn = "nqn.2014-08.org.nvmexpress:uuid:" + settings.host_uuid;
    settings.bind_address = address;
    settings.port = 5557;
    settings.client_socket = directory.path("gateway.sock");
    settings.shared_memory_size = 8U << 20U;
    settings.workers = 2;
    settings.limits.lookup_timeout = settings.limits.io_timeout = 20s;
    return settings;
  }
  // Starts a software card that runs until the test ends.
  card::CardSpec add_card(const std::string& serial) {
    return cards.emplace_back(directory, serial, "xdp" + std::to_string(cards.size())).spec();
  }

  ScratchDirectory directory;
  std::deque<SoftcardProcess> cards;
  const std::string address = loopback_address();
};

std::uint64_t counter(const Dataplane& dataplane, std::string_view name) {
  for (const auto& [key, value] : dataplane.counters()) {
    if (key == name) return value;
  }
  throw std::out_of_range(std::string(name));
}

TEST_F(GatewayDataplane, ServesConcurrentClientsOnTwoWorkers) {
  Dataplane dataplane(config());
  dataplane.start();
  EXPECT_TRUE(dataplane.apply_plan(plan_of({add_card("A"), add_card("B")}, 1)));
  const Deadline deadline(monotonic_now(), 20s);
  while (!std::ranges::all_of(dataplane.status(), &CardView::active)) {
    ASSERT_FALSE(deadline.passed(monotonic_now())) << "the cards did not connect";
    std::this_thread::sleep_for(1ms);
  }
  std::vector<std::thread> threads;
  std::atomic<int> verified{0};
  for (unsigned id = 0; id < 6; ++id) {
    threads.emplace_back([&, id] {
      auto client =
          id % 2 == 0 ? BlockingClient(directory.path("gateway.sock")) : BlockingClient(address, 5557);
      EXPECT_EQ(client.call(frame(Opcode::hello, hello_body(0), 0, 1)).status(), FrameStatus::ok);
      for (unsigned round = 0; round < 50; ++round) {
        const Bytes payload = payload_of(100 + round, id * 1000 + round);
        auto put = Entries().add(key_of(id * 1000 + round), 0, 100 + round, wire::kRegionInline);
        append(put.body, payload);
        EXPECT_EQ(client.call(frame(Opcode::put, put.body, 1, 2)).entry(0), EntryStatus::ok);
        const auto get = Entries().add(key_of(id * 1000 + round), 0, 500, wire::kRegionInline);
        Reply reply = client.call(frame(Opcode::get, get.body, 1, 3));
        EXPECT_EQ(reply.entry(0), EntryStatus::ok);
        reply.body.erase(reply.body.begin(), reply.body.begin() + 8);
        if (reply.body == payload) ++verified;
      }
    });
  }
  for (auto& thread : threads)
    thread.join();
  EXPECT_EQ(verified, 300);
  EXPECT_EQ(counter(dataplane, "hits"), 300U);
  EXPECT_TRUE(dataplane.stop(500ms));
  EXPECT_EQ(counter(dataplane, "sessions"), 0U);
  EXPECT_FALSE(std::filesystem::exists(directory.path("gateway.sock")));
}

TEST_F(GatewayDataplane, SubBatchesSurviveDeadlinesAndCardRemoval) {
  constexpr std::uint32_t kBlockBytes = 1U << 20U;
  const Keys keys = key_range(0, 6);
  const Bytes put = inline_put(keys, kBlockBytes, 2);
  const Bytes get = inline_get(keys, kBlockBytes, 3);
  DataplaneConfig settings = config();
  settings.workers = 4;
  Dataplane dataplane(std::move(settings));
  dataplane.start();
  const card::CardSpec card = add_card("A");
  const auto connect_card = [&](std::uint64_t sequence) {
    dataplane.apply_plan(plan_of({card}, sequence));
    const Deadline deadline(monotonic_now(), 20s);
    while (!dataplane.status().front().active && !deadline.passed(monotonic_now()))
      std::this_thread::sleep_for(1ms);
  };
  connect_card(1);
  BlockingClient client(address, 5557);
  ASSERT_EQ(client.call(frame(Opcode::hello, hello_body(0), 0, 1)).status(), FrameStatus::ok);
  client.call(put);
  EXPECT_TRUE(client.call(get).values() == values_of(keys, kBlockBytes));

  for (const auto timeout : {1ms, 2ms, 4ms}) {
    client.call(with_timeout(get, timeout));
    client.call(with_timeout(put, timeout));
  }
  std::thread removal([&] { dataplane.apply_plan(plan_of({}, 2)); });
  client.call(get);
  removal.join();
  connect_card(3);
  EXPECT_TRUE(client.call(get).values() == values_of(keys, kBlockBytes));

  cards.front().suspend();
  client.call(with_timeout(get, 20ms));
  EXPECT_TRUE(dataplane.stop(0ms));
  EXPECT_EQ(counter(dataplane, "hits") + counter(dataplane, "misses"), 7 * keys.size());
}

TEST_F(GatewayDataplane, PlansChangeUnderTraffic) {
  Dataplane dataplane(config());
  dataplane.start();
  const std::array specs{add_card("A"), add_card("B"), add_card("C")};
  std::atomic<bool> done{false};
  std::thread traffic([&] {
    BlockingClient client(address, 5557);
    EXPECT_EQ(client.call(frame(Opcode::hello, hello_body(0), 0, 1)).status(), FrameStatus::ok);
    for (unsigned i = 0; !done; ++i)
      EXPECT_EQ(client.call(frame(Opcode::exists, key_of(i), 1, 2)).status(), FrameStatus::ok);
  });
  for (std::uint64_t sequence = 1; sequence <= 60; ++sequence) {
    std::vector<card::CardSpec> planned;
    if (sequence % 3 != 0) planned = {specs[0], specs[1 + sequence % 2]};
    EXPECT_TRUE(dataplane.apply_plan(plan_of(planned, sequence)));
    EXPECT_EQ(dataplane.status().size(), planned.size());
  }
  EXPECT_FALSE(dataplane.apply_plan(plan_of({}, 60)));
  done = true;
  traffic.join();
  EXPECT_TRUE(dataplane.stop(500ms));
}

TEST_F(GatewayDataplane, UnconfirmedPlanIsAppliedAgain) {
  Dataplane dataplane(config());
  const Plan plan = plan_of({add_card("A")}, 1);
  EXPECT_THROW(dataplane.apply_plan(plan), std::runtime_error);
  dataplane.start();
  EXPECT_TRUE(dataplane.apply_plan(plan));
  EXPECT_FALSE(dataplane.apply_plan(plan));
  EXPECT_TRUE(dataplane.stop(500ms));
}

TEST_F(GatewayDataplane, RejectsPlanWithWrongFingerprint) {
  Dataplane dataplane(config());
  dataplane.start();
  const Plan valid = plan_of({add_card("A"), add_card("B")}, 1);
  const auto expect_rejected = [&](auto change) {
    Plan plan = valid;
    change(plan);
    EXPECT_THROW(dataplane.apply_plan(plan), std::invalid_argument);
  };
  expect_rejected([](Plan& plan) { plan.fingerprint = "0000000000000000"; });
  expect_rejected([](Plan& plan) { plan.num_dbs = 0; });
  expect_rejected([](Plan& plan) { plan.slots[1].slot = 0; });
  expect_rejected([](Plan& plan) { plan.slots[1].slot = 64; });
  expect_rejected([](Plan& plan) { plan.slots[1].card.serial = "A"; });
  expect_rejected([](Plan& plan) { plan.slots[0].card.serial.clear(); });
  EXPECT_FALSE(dataplane.plan().has_value());
  EXPECT_TRUE(dataplane.stop(0ms));
}

TEST_F(GatewayDataplane, RefusesSessionsAboveTheLimit) {
  DataplaneConfig settings = config();
  settings.limits.max_sessions = 1;
  Dataplane dataplane(std::move(settings));
  dataplane.start();
  BlockingClient first(address, 5557);
  EXPECT_EQ(first.call(frame(Opcode::hello, hello_body(0), 0, 1)).status(), FrameStatus::ok);
  BlockingClient second(address, 5557);
  EXPECT_THROW(second.call(frame(Opcode::hello, hello_body(0), 0, 1)), std::runtime_error);
  EXPECT_EQ(first.call(frame(Opcode::stats, {}, 0, 1)).status(), FrameStatus::ok);
  EXPECT_EQ(counter(dataplane, "sessions_refused"), 1U);
}

TEST_F(GatewayDataplane, ListenErrorsNameTheCause) {
  const Dataplane dataplane(config());
  const auto listen_error = [](DataplaneConfig settings) {
    try {
      const Dataplane second(std::move(settings));
    } catch (const ListenError& error) {
      return std::string(error.what());
    }
    return std::string();
  };
  EXPECT_NE(listen_error(config()).find("port 5557 on " + address + " is in use"), std::string::npos);
  DataplaneConfig other = config();
  other.bind_address = loopback_address();
  EXPECT_NE(listen_error(other).find("in use by another gateway"), std::string::npos);
  other.client_socket = directory.path("a file");
  std::ofstream(other.client_socket);
  EXPECT_NE(listen_error(other).find("is not a socket"), std::string::npos);
  other.client_socket = "/" + std::string(120, 'x');
  EXPECT_NE(listen_error(other).find("too long"), std::string::npos);
  other.client_socket.clear();
  EXPECT_EQ(listen_error(other), "client_socket is empty; set it to the path of a Unix socket");
}

TEST_F(GatewayDataplane, FailedSocketProbeReportsItsError) {
  const std::string path = directory.path("gateway.sock");
  sockaddr_un name{};
  name.sun_family = AF_UNIX;
  path.copy(name.sun_path, sizeof name.sun_path - 1);
  const UniqueFd other(::socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  ASSERT_EQ(::bind(other.get(), reinterpret_cast<const sockaddr*>(&name), sizeof name), 0);
  const auto listen_error = [&path] {
    try {
      static_cast<void>(listen_unix(path, 0600));
    } catch (const ListenError& error) {
      return std::string(error.what());
    }
    return std::string();
  };
  EXPECT_NE(listen_error().find("Protocol wrong type for socket"), std::string::npos) << listen_error();
  rlimit descriptors{};
  ASSERT_EQ(::getrlimit(RLIMIT_NOFILE, &descriptors), 0);
  const rlimit none{.rlim_cur = 0, .rlim_max = descriptors.rlim_max};
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &none), 0);
  const std::string message = listen_error();
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &descriptors), 0);
  EXPECT_NE(message.find("Too many open files"), std::string::npos) << message;
}

TEST_F(GatewayDataplane, ReplacesStaleSocket) {
  const std::string path = directory.path("gateway.sock");
  {
    const UniqueFd old(::socket(AF_UNIX, SOCK_STREAM, 0));
    sockaddr_un name{};
    name.sun_family = AF_UNIX;
    std::strncpy(name.sun_path, path.c_str(), sizeof name.sun_path - 1);
    ASSERT_EQ(::bind(old.get(), reinterpret_cast<const sockaddr*>(&name), sizeof name), 0);
  }
  Dataplane dataplane(config());
  struct stat info{};
  ASSERT_EQ(::stat(path.c_str(), &info), 0);
  EXPECT_EQ(info.st_mode & 0777U, 0660U);
}

TEST(GatewayConfig, RejectsInvalidSettings) {
  DataplaneConfig none;
  none.workers = 0;
  EXPECT_THROW(Dataplane{none}, std::invalid_argument);
  DataplaneConfig cores;
  cores.cores = {0, 1};
  EXPECT_THROW(Dataplane{cores}, std::invalid_argument);
  DataplaneConfig unknown;
  unknown.backend = "kv-unknown";
  EXPECT_THROW(Dataplane{unknown}, std::invalid_argument);
}

TEST_F(GatewayDataplane, AppliesSocketModeAndGroup) {
  DataplaneConfig settings = config();
  settings.client_socket_mode = 0620;
  // Only root may choose a group that it is not a member of.
  settings.client_socket_group = ::geteuid() == 0 ? gid_t{4242} : ::getegid();
  const Dataplane dataplane(settings);
  struct stat info{};
  ASSERT_EQ(::stat(settings.client_socket.c_str(), &info), 0);
  EXPECT_EQ(info.st_mode & 0777U, 0620U);
  EXPECT_EQ(info.st_gid, settings.client_socket_group);
}

// Extends a shared prefix with 100 dialogs. Cancels a GET and a PUT of each and then reads it back.
void run_dialogs_with_cancels(Worker& worker, unsigned first_key) {
  constexpr std::uint32_t kBlockBytes = 1000;
  const Keys prefix = key_range(0, 4);
  TestClient client(worker);
  ASSERT_TRUE(client.hello(4096));
  ASSERT_TRUE(client.call(inline_put(prefix, kBlockBytes, 1)));
  for (unsigned key = first_key; key < first_key + 100; ++key) {
    ASSERT_EQ(client.call(inline_put({key}, kBlockBytes, 1, prefix))->entry(0), EntryStatus::ok);
    for (const Opcode opcode : {Opcode::get, Opcode::put}) {
      const unsigned target = opcode == Opcode::get ? key : key + 100;
      client.send(frame(opcode, Entries().add(key_of(target), 0, kBlockBytes).body, 1, 2));
      for (unsigned delay = 0; delay < key % 5; ++delay)
        worker.reactor().run_once(1ms);
      if (client.call(cancel_frame(2))->entry(0) == EntryStatus::late) {
        ASSERT_TRUE(client.reply()->is(Opcode::released));
      }
    }
    ASSERT_EQ(client.call(inline_get({0, key}, kBlockBytes, 3))->values(), values_of({0, key}, kBlockBytes));
  }
}

// Each worker has queues to only two of the four cards, so batches and cancels cross threads both ways.
TEST(GatewayWorkers, ForwardBatchesAndCancels) {
  kv::init_crypto();
  SharedState shared(test_limits(), {}, 1U << 20U, 2);
  Worker first(0, shared);
  Worker second(1, shared);
  ScriptedCards cards({&first.reactor(), &second.reactor()});
  for (ScriptedQueue& card : cards.queues)
    card.latency = 1ms;
  for (Worker* const worker : {&first, &second}) {
    worker->connect(cards, {&first, &second});
    worker->set_routing(make_routing(kAllCards));
  }
  std::atomic<int> running{2};
  const auto run = [&](Worker& worker, unsigned first_key) {
    run_dialogs_with_cancels(worker, first_key);
    --running;
    EXPECT_TRUE(run_until(worker.reactor(), [&] {
      return running == 0 && shared.prefix_copies == 0 && shared.arena->used() == 0;
    }));
  };
  std::thread thread([&] { run(second, 2000); });
  run(first, 1000);
  thread.join();
  for (const Counters& counters : shared.counters) {
    EXPECT_EQ(counters.get(Counter::gets), 300U);
    EXPECT_EQ(counters.get(Counter::hits) + counters.get(Counter::misses), 300U);
  }
}

}  // namespace
}  // namespace akv::gateway::test
