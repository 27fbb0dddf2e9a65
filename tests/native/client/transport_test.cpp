// The hand-over of the driver's role between threads, which ThreadSanitizer cannot see under Python.
#include "core/transport.hpp"

#include <gtest/gtest.h>

#include <thread>

namespace akv::client {
namespace {

// Answers every one-key EXISTS with a hit, until the client disconnects.
void serve_hits(int socket) {
  for (wire::Header header; recv(socket, &header, sizeof header, MSG_WAITALL) == sizeof header;) {
    if (header.is(Opcode::exists)) {
      std::array<char, sizeof header + wire::kKeyBytes> frame{};
      recv(socket, frame.data(), wire::kKeyBytes, MSG_WAITALL);
      header.opcode |= wire::kReply;
      header.body_len = wire::kExistsReplyBytes + 1;
      wire::store(wire::store(wire::store(frame.data(), header), wire::ExistsReply{.prefix = 1}), uint8_t{1});
      send(socket, frame.data(), sizeof header + header.body_len, MSG_NOSIGNAL);
    } else if (header.is(Opcode::report)) {  // Of a lookup that was cancelled before it was sent.
      wire::ReportBody ignored;
      recv(socket, &ignored, sizeof ignored, MSG_WAITALL);
    }
  }
}

CallPtr make_exists(bool polled) {
  auto call = std::make_shared<Call>();
  call->opcode = Opcode::exists;
  call->chain.assign(wire::kKeyBytes, 'k');
  call->count = 1;
  call->deadline = call->gateway_deadline = never;
  call->polled = polled;
  call->fail_all_results();
  return call;
}

TEST(ClientTransport, BlockingPolledAndCancelledCallsShareASession) {
  constexpr size_t threads = 4, calls = 500;
  std::array<int, 2> sockets{};
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets.data()), 0);
  std::thread gateway(serve_hits, sockets[1]);
  Transport transport("test", 1, 1);
  transport.attach({sockets[0], -1, -1, false, {}, {16, 2, 4096, 1024, 16}}, 0);
  std::thread io_thread([&] {
    while (transport.has_session()) {
      transport.run(never, {-1, 0, 0});
      transport.diagnostics.take_log();
    }
    transport.shut_down();
  });
  std::vector<std::jthread> callers;
  for (size_t thread = 0; thread < threads; ++thread) {
    callers.emplace_back([&] {
      for (size_t round = 0; round < calls; ++round) {
        const bool polled = round % 7 == 0, cancelled = round % 11 == 0;
        const CallPtr call = make_exists(polled);
        transport.submit(call);
        if (cancelled) {
          transport.cancel(call);
        }
        while (polled && !call->done()) {
          call->sleep(never);  // Unlike `wait`, this never drives.
        }
        transport.wait(*call, never);
        EXPECT_TRUE(call->released() && !call->error && (cancelled || call->results[0] == 1));
      }
    });
  }
  callers.clear();
  transport.stop();
  io_thread.join();
  EXPECT_EQ(transport.completions.take(true).size(), threads * calls);
  close(sockets[0]);
  gateway.join();
  close(sockets[1]);
}

TEST(ClientReleaseWatch, EndOfFileAloneReleasesNothing) {
  std::array<int, 2> sockets{};
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets.data()), 0);
  const int exited = open_eventfd();  // Stands for the pidfd.
  ReleaseWatch watch(sockets[0], exited);
  EXPECT_FALSE(watch.check());
  close(sockets[1]);
  EXPECT_FALSE(watch.check());
  auto events = watch.events();
  EXPECT_EQ(poll(events.data(), events.size(), 0), 0) << "the driver would spin";
  eventfd_write(exited, 1);
  EXPECT_TRUE(watch.check());
}

}  // namespace
}  // namespace akv::client
