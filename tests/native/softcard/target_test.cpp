// A target on several threads, under hosts that connect, transfer and disconnect at once. Meant for TSan.
#include <poll.h>
#include <sys/socket.h>

#include <atomic>
#include <functional>
#include <future>
#include <list>
#include <nlohmann/json.hpp>
#include <thread>

#include "base/events.hpp"
#include "base/socket_options.hpp"
#include "drive/local_socket.hpp"
#include "nvme/identify.hpp"
#include "nvme/pdu.hpp"
#include "softcard/fixtures.hpp"
#include "softcard/store/memory_store.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard::test {
namespace {

constexpr const char* kCardNqn = "nqn.2024-01.org.akv:threads";
constexpr std::uint16_t kThreads = 4;
constexpr std::uint32_t kValueBytes = 16 * kKiB;
constexpr std::uint16_t kDepth = 8;
constexpr std::uint32_t kEnable = nvme::Cc::kEnable | nvme::Cc::kCssAllCommandSets | nvme::Cc::kEntrySizes;

struct Disconnected {};

// A blocking NVMe/TCP queue. A key is one byte, which also fills its value. Throws Disconnected.
class HostQueue {
 public:
  HostQueue(const Address& card, std::uint16_t qid, std::uint16_t cntlid)
      : socket_(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    set_card_socket_options(socket_.get());
    const timeval timeout{.tv_sec = 60, .tv_usec = 0};
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (::connect(socket_.get(), card.get(), card.size()) != 0) throw Disconnected();
    send(nvme::IcReq{});
    receive();
    nvme::ConnectData data;
    data.cntlid = cntlid;
    EXPECT_TRUE(nvme::set_nqn(data.subnqn, kCardNqn) && nvme::set_nqn(data.hostnqn, "nqn.host"));
    send(nvme::CapsuleCmd{.sqe = nvme::make_connect({.qid = qid, .sqsize = 31})}, nvme::wire_bytes(data));
    const auto cqe = complete();
    EXPECT_EQ(cqe.status(), nvme::kSuccess);
    cntlid_ = static_cast<std::uint16_t>(cqe.result64());
  }

  [[nodiscard]] std::uint16_t cntlid() const noexcept { return cntlid_; }
  nvme::Status call(const nvme::Sqe& sqe) {
    send(nvme::CapsuleCmd{.sqe = sqe});
    return complete().status();
  }
  nvme::LocalOffer identify_read_offer() {
    auto sqe = nvme::make_identify(static_cast<std::uint8_t>(nvme::Cns::namespace_command_set), kNamespaceId,
                                   nvme::kCsiKeyValue);
    sqe.sgl = nvme::transport_sgl(nvme::kIdentifyBytes);
    send(nvme::CapsuleCmd{.sqe = sqe});
    const auto data = receive();
    EXPECT_EQ(complete().status(), nvme::kSuccess);
    return nvme::read_wire<nvme::IdentifyKvNamespace>(std::span(data).last(nvme::kIdentifyBytes)).offer;
  }
  // The key is also the command ID.
  void submit(nvme::KvOpcode opcode, std::uint8_t key) {
    nvme::KvCommand command{.opcode = opcode};
    command.key = *nvme::make_kv_key(std::array{std::byte{key}});
    if (opcode == nvme::KvOpcode::store || opcode == nvme::KvOpcode::retrieve) command.size = kValueBytes;
    auto sqe = nvme::make_kv(command, kNamespaceId, nvme::transport_sgl(command.size));
    sqe.cid = key;
    send(nvme::CapsuleCmd{.sqe = sqe});
  }
  // Answers R2Ts and verifies data until the next completion.
  nvme::Cqe complete() {
    while (true) {
      const auto pdu = receive();
      const auto type = static_cast<nvme::PduType>(pdu[0]);
      if (type == nvme::PduType::capsule_resp) return nvme::read_wire<nvme::CapsuleResp>(pdu).cqe;
      const auto data = nvme::read_wire<nvme::DataPdu>(pdu);  // an R2T has the same layout
      if (type == nvme::PduType::r2t) {
        answer(data);
      } else {
        EXPECT_TRUE(std::ranges::equal(std::span(pdu).subspan(sizeof data), value_of(data)));
      }
    }
  }
  nvme::DataPdu receive_r2t() { return nvme::read_wire<nvme::DataPdu>(receive()); }
  void answer(nvme::DataPdu r2t) {
    r2t.common = nvme::DataPdu{}.common;
    r2t.common.flags = nvme::kPduLast;
    send(r2t, value_of(r2t));
  }

 private:
  static std::vector<std::byte> value_of(const nvme::DataPdu& pdu) {
    std::vector<std::byte> value(kValueBytes, static_cast<std::byte>(pdu.cccid));
    return value;
  }
  template <nvme::WireStruct T>
  void send(const T& pdu, std::span<const std::byte> data = {}) {
    std::vector<std::byte> bytes(sizeof pdu);
    bytes.resize(nvme::encode_pdu(std::span(bytes), pdu, static_cast<std::uint32_t>(data.size()), {}));
    bytes.insert(bytes.end(), data.begin(), data.end());
    if (::send(socket_.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL) != std::ssize(bytes))
      throw Disconnected();
  }
  void receive_into(std::span<std::byte> bytes) {
    const auto received = ::recv(socket_.get(), bytes.data(), bytes.size(), MSG_WAITALL);
    EXPECT_FALSE(received < 0 && errno == EAGAIN) << "the card neither answered nor disconnected";
    if (received != std::ssize(bytes)) throw Disconnected();
  }
  std::vector<std::byte> receive() {
    constexpr std::size_t common_bytes = 8;
    std::vector<std::byte> pdu(common_bytes);
    receive_into(pdu);
    pdu.resize(load_le<std::uint32_t>(pdu.data() + 4));
    receive_into(std::span(pdu).subspan(common_bytes));
    return pdu;
  }

  UniqueFd socket_;
  std::uint16_t cntlid_{0};
};

// The life of one controller, which ends with commands in progress.
void run_controller(const Address& card, std::mt19937& random) {
  using enum nvme::KvOpcode;
  std::optional<HostQueue> admin(std::in_place, card, 0, nvme::kDynamicController);
  EXPECT_EQ(admin->call(nvme::make_property_set(nvme::Property::cc, kEnable)), nvme::kSuccess);
  std::list<HostQueue> queues;
  for (std::uint16_t qid = 1; qid <= kThreads; ++qid)
    queues.emplace_back(card, qid, admin->cntlid());
  const auto submit_all = [&](nvme::KvOpcode opcode) {
    for (auto& queue : queues) {
      const auto first = random();
      for (unsigned i = 0; i < kDepth; ++i)
        queue.submit(opcode, static_cast<std::uint8_t>(first + i));
    }
  };
  for (const auto opcode : {store, retrieve, exist, store, remove, retrieve}) {
    submit_all(opcode);
    EXPECT_EQ(admin->call(nvme::make_abort(1, static_cast<std::uint8_t>(random()))), nvme::kSuccess);
    const auto complete_all = [opcode](HostQueue& queue) {
      for (unsigned i = 0; i < kDepth; ++i) {
        const auto status = queue.complete().status();
        const bool expected = status == (opcode == store ? nvme::kAbortRequested : nvme::kKvKeyDoesNotExist);
        EXPECT_TRUE(status == nvme::kSuccess || expected) << nvme::describe_status(status);
      }
    };
    // All at once, because a queue that is not served keeps its buffers from the others.
    std::vector<std::future<void>> completions;
    completions.reserve(queues.size());
    for (auto& queue : queues)
      completions.push_back(std::async(std::launch::async, complete_all, std::ref(queue)));
    for (auto& completion : completions)
      completion.get();
  }
  submit_all(random() % 2 == 0 ? store : retrieve);
  switch (random() % 3) {
    case 0:
      return;
    case 1:
      admin.reset();
      break;
    default:
      EXPECT_EQ(admin->call(nvme::make_property_set(nvme::Property::cc, 0)), nvme::kSuccess);
  }
  while (true)
    queues.front().complete();  // until the card disconnects
}

// Calls `hook` on the connection's thread just before a Store or Delete reaches the store.
template <typename Base>
class Hooked final : public AsyncStore {
 public:
  template <typename... Arguments>
  explicit Hooked(const std::function<void()>& hook, Arguments&... arguments)
      : hook_(hook), base_(arguments...) {}

  [[nodiscard]] Store& store() noexcept override { return base_.store(); }
  void get(const nvme::KvKey& key, ValueCheck check, GetDone done) override {
    base_.get(key, check, std::move(done));
  }
  void put(const nvme::KvKey& key, Value value, std::uint8_t options, Done done) override {
    hook_();
    base_.put(key, std::move(value), options, std::move(done));
  }
  void remove(const nvme::KvKey& key, Done done) override {
    hook_();
    base_.remove(key, std::move(done));
  }
  [[nodiscard]] std::size_t waiting() const noexcept override { return base_.waiting(); }

 private:
  const std::function<void()>& hook_;
  Base base_;
};

// The parameter selects a file instead of memory.
class ThreadedTarget : public ::testing::TestWithParam<bool> {
 protected:
  ThreadedTarget() {
    config_.nqn = kCardNqn;
    config_.threads = kThreads;
    config_.buffer_bytes = 32 * std::uint64_t{kValueBytes};  // so that commands wait for other threads
    config_.stall_timeout = std::chrono::minutes(30);
    if (GetParam()) {
      auto file_spec = spec(directory_.file());
      file_spec.direct = true;
      auto store = std::make_unique<FileStore>(file_spec);
      file_workers_.emplace(*store, 2);
      store_ = std::move(store);
    } else {
      store_ = std::make_unique<MemoryStore>(1024 * kKiB, kValueBytes);
    }
    const auto open = [this](Reactor& reactor) -> std::unique_ptr<AsyncStore> {
      if (&reactor != &reactor_) other_reactors_.push_back(&reactor);
      if (!file_workers_) return std::make_unique<Hooked<InlineStore>>(before_write_, *store_);
      return std::make_unique<Hooked<ThreadedStore>>(before_write_, reactor, *file_workers_);
    };
    target_ = std::make_unique<Target>(reactor_, config_, *store_, open, faults_);
    card_ = target_->listen(card_);
  }
  ~ThreadedTarget() override {
    stopping_ = true;
    target_.reset();
    hosts_.clear();
    set_event_sink(previous_sink_);
  }

  void start_hosts(unsigned controllers_each) {
    for (unsigned seed = 0; seed < kThreads; ++seed) {
      ++running_;
      hosts_.emplace_back([this, seed, controllers_each] {
        std::mt19937 random(seed);
        for (unsigned i = 0; i < controllers_each && !stopping_; ++i) {
          try {
            run_controller(card_, random);
          } catch (const Disconnected&) {
            continue;
          }
        }
        --running_;
      });
    }
  }
  void run_until(const std::function<bool(const nlohmann::ordered_json& stats)>& condition) {
    const Deadline deadline(monotonic_now(), std::chrono::seconds(100));
    while (!condition(target_->stats())) {
      ASSERT_FALSE(deadline.passed(monotonic_now())) << target_->stats();
      reactor_.run_once(std::chrono::milliseconds(10));
    }
  }

  // They continue once the result is set or destroyed.
  [[nodiscard]] std::promise<void> stall_other_threads() {
    std::promise<void> resume;
    const auto resumed = resume.get_future().share();
    for (Reactor* const reactor : other_reactors_) {
      const auto stalled = std::make_shared<std::promise<void>>();
      const auto has_stalled = stalled->get_future();
      EXPECT_TRUE(reactor->post([stalled, resumed] {
        stalled->set_value();
        resumed.wait();
      }));
      has_stalled.wait();
    }
    return resume;
  }
  // Runs `host` with the admin queue of an enabled controller, and waits until the card has cleaned up.
  void run_host(const std::function<void(HostQueue& admin)>& host) {
    running_ = 1;
    hosts_.emplace_back([this, host] {
      HostQueue admin(card_, 0, nvme::kDynamicController);
      EXPECT_EQ(admin.call(nvme::make_property_set(nvme::Property::cc, kEnable)), nvme::kSuccess);
      host(admin);
      --running_;
    });
    run_until([this](const auto& stats) {
      return running_ == 0 && stats["connections"] == 0 && stats["receive_bytes"] == 0 &&
             stats["send_bytes"] == 0;
    });
  }

  std::shared_ptr<EventSink> previous_sink_{set_event_sink(std::make_shared<EventQueue>(1))};
  Directory directory_;
  CardConfig config_;
  Reactor reactor_;
  std::vector<Reactor*> other_reactors_;
  std::function<void()> before_write_{[] {}};
  FaultInjector faults_;
  std::unique_ptr<Store> store_;
  std::optional<FileWorkers> file_workers_;
  std::unique_ptr<Target> target_;
  Address card_{Address::parse("127.0.0.1:0")};
  std::atomic<bool> stopping_{false};
  std::atomic<unsigned> running_{0};
  std::vector<std::jthread> hosts_;
};
INSTANTIATE_TEST_SUITE_P(MemoryAndFile, ThreadedTarget, ::testing::Bool());

TEST_P(ThreadedTarget, ServesIntactValuesAndLeaksNothing) {
  faults_.add(parse_fault("retrieve drop after=1000 count=5"));
  faults_.add(parse_fault("any delay ms=1 after=500 count=300"));
  start_hosts(12);
  run_until([this](const auto& stats) {
    return running_ == 0 && stats["accepted"] > 0 && stats["connections"] == 0 &&
           stats["receive_bytes"] == 0 && stats["send_bytes"] == 0;
  });
  const auto stats = target_->stats();
  EXPECT_EQ(stats["controllers"], 0);
  EXPECT_EQ(stats["fatal_errors"], 0);
  EXPECT_GT(stats["evictions"], 0);
  ASSERT_EQ(stats["threads"].size(), kThreads);
  for (const auto& thread : stats["threads"]) {
    EXPECT_EQ(thread["queues"], 0);
    EXPECT_GT(thread["bytes_out"], 0);
  }
}

// Otherwise it could undo a Delete that the host sends after the reset.
TEST_P(ThreadedTarget, AThreadThatStallsDuringAResetDropsItsStore) {
  run_host([this](HostQueue& admin) {
    HostQueue queue(card_, 1, admin.cntlid());
    queue.submit(nvme::KvOpcode::store, 1);
    const auto r2t = queue.receive_r2t();
    auto resume = stall_other_threads();
    queue.answer(r2t);
    EXPECT_EQ(admin.call(nvme::make_property_set(nvme::Property::cc, 0)), nvme::kSuccess);
    resume.set_value();
    EXPECT_THROW(queue.complete(), Disconnected);
  });
  EXPECT_EQ(store_->stats().keys, 0U);
}

TEST_P(ThreadedTarget, AResetWaitsForAWriteThatIsBeingSubmitted) {
  for (const auto opcode : {nvme::KvOpcode::store, nvme::KvOpcode::remove}) {
    std::promise<void> submitting;
    std::promise<void> reset;
    before_write_ = [&submitting, was_reset = reset.get_future().share()] {
      submitting.set_value();
      EXPECT_EQ(was_reset.wait_for(std::chrono::milliseconds(200)), std::future_status::timeout);
    };
    run_host([&](HostQueue& admin) {
      HostQueue queue(card_, 1, admin.cntlid());
      queue.submit(opcode, 1);
      if (opcode == nvme::KvOpcode::store) queue.answer(queue.receive_r2t());
      submitting.get_future().wait();
      EXPECT_EQ(admin.call(nvme::make_property_set(nvme::Property::cc, 0)), nvme::kSuccess);
      reset.set_value();
    });
    hosts_.clear();
  }
}

TEST_P(ThreadedTarget, AQueueIdIsFreeBeforeItsThreadNoticesTheDisconnect) {
  run_host([this](HostQueue& admin) {
    std::optional<HostQueue> queue(std::in_place, card_, 1, admin.cntlid());
    queue->submit(nvme::KvOpcode::store, 1);
    const auto r2t = queue->receive_r2t();
    auto resume = stall_other_threads();
    queue->answer(r2t);
    queue.emplace(card_, 1, admin.cntlid());
    resume.set_value();
    queue->submit(nvme::KvOpcode::exist, 1);
    EXPECT_EQ(queue->complete().status(), nvme::kKvKeyDoesNotExist);
  });
  EXPECT_EQ(store_->stats().keys, 0U);
}

TEST_P(ThreadedTarget, ShutsDownUnderLoad) {
  start_hosts(1000);
  run_until([](const auto& stats) { return stats["accepted"] > 60; });
  stopping_ = true;
  target_->shut_down();
  target_.reset();
  hosts_.clear();
  EXPECT_EQ(running_, 0U);
}

// Returns the number of drives that the card passes in answer to `request`.
std::size_t count_drives(const nvme::LocalOffer& offer, const nvme::DriveRequest& request,
                         std::span<const UniqueFd> attached = {}) {
  const UniqueFd socket = connect_local(offer.socket);
  EXPECT_TRUE(send_message(socket.get(), nvme::wire_bytes(request), numbers_of(attached)));
  pollfd answered{socket.get(), POLLIN, 0};
  EXPECT_EQ(::poll(&answered, 1, 60'000), 1);
  nvme::DriveGrant grant;
  const auto message =
      receive_message(socket.get(), std::as_writable_bytes(std::span(&grant, 1)), kMaxDrives);
  if (!message || message->bytes == 0) return 0;
  EXPECT_EQ(grant.card_proof, offer.card_proof);
  return message->descriptors.size();
}

TEST_P(ThreadedTarget, PassesItsDrivesOnlyForTheProofOfAConnectedQueue) {
  run_host([this](HostQueue& admin) {
    const nvme::LocalOffer offer = admin.identify_read_offer();
    ASSERT_EQ(offer.signature, GetParam() ? nvme::LocalOffer::kSignature : 0);
    if (!GetParam()) return;
    const HostQueue queue(card_, 1, admin.cntlid());
    HostQueue other(card_, 0, nvme::kDynamicController);
    EXPECT_EQ(other.call(nvme::make_property_set(nvme::Property::cc, kEnable)), nvme::kSuccess);
    EXPECT_EQ(count_drives(offer, {nvme::Token{}, admin.cntlid(), 1}), 0U);
    EXPECT_EQ(count_drives(offer, {other.identify_read_offer().host_proof, admin.cntlid(), 1}), 0U);
    EXPECT_EQ(count_drives(offer, {offer.host_proof, admin.cntlid(), 0}), 0U);
    EXPECT_EQ(count_drives(offer, {offer.host_proof, admin.cntlid(), 2}), 0U);
    const UniqueFd descriptor(::dup(STDERR_FILENO));
    EXPECT_EQ(count_drives(offer, {offer.host_proof, admin.cntlid(), 1}, {&descriptor, 1}), 0U);
    EXPECT_EQ(count_drives(offer, {offer.host_proof, admin.cntlid(), 1}), 1U);
  });
}

}  // namespace
}  // namespace akv::softcard::test
