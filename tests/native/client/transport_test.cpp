// The hand-over of the driver's role between threads, which ThreadSanitizer cannot see under Python.
#include "core/transport.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>

#include <latch>
#include <thread>

namespace akv::client {
namespace {

constexpr size_t threads = 4;
constexpr char stored_byte = 'v';

// Answers every one-key EXISTS and inline GET with a hit, until the client disconnects.
void serve_hits(int socket) {
  for (wire::Header header; recv(socket, &header, sizeof header, MSG_WAITALL) == sizeof header;) {
    std::array<char, 128> frame{};
    if (header.body_len > 0) {
      recv(socket, frame.data(), header.body_len, MSG_WAITALL);
    }
    char* const body = frame.data() + sizeof header;
    char* end = body;
    if (header.is(Opcode::exists)) {
      end = wire::store(end, wire::ExistsReply{.prefix = 1});
      end = wire::store(end, uint8_t{1});
    } else if (header.is(Opcode::get)) {
      end = wire::store(end, wire::GetReplyEntry{.status = EntryStatus::ok, .length = 1});
      end = wire::store(end, stored_byte);
    } else {
      continue;  // CANCEL and REPORT have no reply.
    }
    header.opcode |= wire::kReply;
    header.body_len = static_cast<uint32_t>(end - body);
    wire::store(frame.data(), header);
    send(socket, frame.data(), sizeof header + header.body_len, MSG_NOSIGNAL);
  }
}

// A transport with a session to `serve_hits`, and its I/O thread.
class ConnectedTransport : public Transport {
 public:
  ConnectedTransport() : Transport("test", 1, 1) {
    EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets_.data()), 0);
    gateway_ = std::thread(serve_hits, sockets_[1]);
    attach({sockets_[0], -1, -1, -1, false, {}, {16, 2, 4096, 1024, 16}}, 0);
    io_thread_ = std::thread([this] {
      while (has_session()) {
        run(never, {-1, 0, 0});
        diagnostics.take_log();
      }
      shut_down();
    });
  }

  // Does what `Client.close` does. Every test must call it.
  void close() {
    stop();
    io_thread_.join();
    ::close(sockets_[0]);
    gateway_.join();
    ::close(sockets_[1]);
  }

  // Waits as the caller would: a blocking call may drive the transport, and a polled one never does.
  void await(Call& call) {
    while (call.polled && !call.done()) {
      call.sleep(never);
    }
    wait(call, never);
  }

 private:
  std::array<int, 2> sockets_{};
  std::thread gateway_;
  std::thread io_thread_;
};

CallPtr make_call(Opcode opcode, bool polled) {
  auto call = std::make_shared<Call>();
  call->opcode = opcode;
  call->chain.assign(wire::kKeyBytes, 'k');
  call->count = 1;
  call->deadline = never;
  call->gateway_deadline = never;
  call->polled = polled;
  call->fail_all_results();
  return call;
}

TEST(ClientTransport, BlockingPolledAndCancelledCallsShareASession) {
  constexpr size_t calls = 500;
  ConnectedTransport transport;
  std::vector<std::jthread> callers;
  for (size_t thread = 0; thread < threads; ++thread) {
    callers.emplace_back([&] {
      for (size_t round = 0; round < calls; ++round) {
        const bool cancelled = round % 11 == 0;
        const CallPtr call = make_call(Opcode::exists, round % 7 == 0);
        transport.submit(call);
        if (cancelled) {
          transport.cancel(call);
        }
        transport.await(*call);
        EXPECT_TRUE(call->released() && !call->error && (cancelled || call->results[0] == 1));
      }
    });
  }
  callers.clear();
  transport.close();
  EXPECT_EQ(transport.completions.take(true).size(), threads * calls);
}

// Reads blocks until the transport is closed, and counts `hits` down after the first. Returns the number of
// calls.
size_t get_until_closed(ConnectedTransport& transport, bool polled, std::latch& hits) {
  for (size_t calls = 1;; ++calls) {
    std::vector<char> buffer(1);  // Freed at once, so that a sanitizer sees a late copy.
    const CallPtr call = make_call(Opcode::get, polled);
    call->values.emplace_back().append(buffer);
    transport.submit(call);
    transport.await(*call);
    if (calls == 1) {
      hits.count_down();
    }
    EXPECT_TRUE(call->released());
    if (call->error) {
      EXPECT_EQ(call->error->message, closed_error().message);
      EXPECT_EQ(call->results[0], code(EntryStatus::miss));
      return calls;
    }
    EXPECT_EQ(buffer[0], stored_byte);
  }
}

TEST(ClientTransport, CloseCompletesEveryRacingCallOnce) {
  for (int round = 0; round < 50; ++round) {
    ConnectedTransport transport;
    std::latch hits(threads);
    std::atomic<size_t> calls = 0;
    std::vector<std::jthread> callers;
    for (size_t thread = 0; thread < threads; ++thread) {
      callers.emplace_back(
          [&, polled = thread % 2 == 0] { calls += get_until_closed(transport, polled, hits); });
    }
    size_t completions = 0;
    std::jthread poller([&](const std::stop_token& stop) {
      while (!stop.stop_requested()) {
        for (const Completion& completion : transport.completions.take(true)) {
          EXPECT_TRUE(completion.released && completion.call->released());
          ++completions;
        }
        std::this_thread::yield();
      }
    });
    hits.wait();
    transport.close();
    callers.clear();
    poller.request_stop();
    poller.join();
    EXPECT_EQ(completions + transport.completions.take(true).size(), calls);
  }
}

TEST(ClientReleaseWatch, EndOfFileAloneReleasesNothing) {
  std::array<int, 2> sockets{};
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets.data()), 0);
  const int exited = open_eventfd();  // Stands for the pidfd.
  ReleaseWatch watch(sockets[0], exited, -1);
  EXPECT_FALSE(watch.check());
  close(sockets[1]);
  EXPECT_FALSE(watch.check());
  auto events = watch.events();
  EXPECT_EQ(poll(events.data(), events.size(), 0), 0) << "the driver would spin";
  eventfd_write(exited, 1);
  EXPECT_TRUE(watch.check());
}

// A watch, and the gateway's ends of its descriptors.
class ClientFence : public testing::Test {
 protected:
  ClientFence() {
    EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets_.data()), 0);
    EXPECT_EQ(pipe2(pipe_.data(), O_CLOEXEC), 0);
    watch_.emplace(sockets_[0], pidfd_, pipe_[0]);
  }
  ~ClientFence() override {
    close(sockets_[1]);
    close(pipe_[1]);
  }

  void exit_gateway() {
    close(std::exchange(sockets_[1], -1));
    eventfd_write(pidfd_, 1);
  }
  void close_fence() { close(std::exchange(pipe_[1], -1)); }
  bool wakes_driver() const {
    auto events = watch_->events();
    return poll(events.data(), events.size(), 0) > 0;
  }

  std::array<int, 2> sockets_{};
  std::array<int, 2> pipe_{};
  const int pidfd_ = open_eventfd();
  std::optional<ReleaseWatch> watch_;
};

TEST_F(ClientFence, ExitReleasesNothingUntilTheFenceHangsUp) {
  exit_gateway();
  ASSERT_EQ(write(pipe_[1], "x", 1), 1);  // Data is not a hang-up.
  EXPECT_FALSE(watch_->check());
  EXPECT_FALSE(wakes_driver());
  close_fence();
  EXPECT_TRUE(wakes_driver());
  EXPECT_TRUE(watch_->check());
}

TEST_F(ClientFence, HangUpReleasesNothingUntilTheExit) {
  close_fence();
  EXPECT_FALSE(watch_->check());
  EXPECT_FALSE(wakes_driver());
  exit_gateway();
  EXPECT_TRUE(wakes_driver());
  EXPECT_TRUE(watch_->check());
}

TEST_F(ClientFence, ReleaseByteNeedsNoHangUp) {
  ASSERT_EQ(write(sockets_[1], "x", 1), 1);
  EXPECT_TRUE(watch_->check());
}

}  // namespace
}  // namespace akv::client
