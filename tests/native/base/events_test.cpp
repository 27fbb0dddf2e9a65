#include <fcntl.h>
#include <gtest/gtest.h>
#include <poll.h>

#include <nlohmann/json.hpp>

#include "base/events.hpp"

namespace akv {
namespace {

struct Pipe {
  Pipe() {
    int ends[2];
    EXPECT_EQ(::pipe2(ends, O_NONBLOCK | O_CLOEXEC), 0);
    read_end.reset(ends[0]);
    write_end.reset(ends[1]);
  }
  std::string drain() {
    std::string all;
    char piece[4096];
    for (ssize_t got = 0; (got = ::read(read_end.get(), piece, sizeof piece)) > 0;)
      all.append(piece, static_cast<std::size_t>(got));
    return all;
  }
  UniqueFd read_end;
  UniqueFd write_end;
};

TEST(JsonLines, WritesOneLineAndReplacesInvalidUtf8) {
  Pipe pipe;
  JsonLinesSink sink(pipe.write_end.get());
  sink.emit(
      Event{Level::warning, "card_state", 1.5, {{"serial", "L0\xFF\n"}, {"strikes", 3}, {"live", false}}});
  const auto line = nlohmann::json::parse(pipe.drain());
  EXPECT_EQ(line.at("event"), "card_state");
  EXPECT_EQ(line.at("level"), "warning");
  EXPECT_EQ(line.at("serial"), "L0\uFFFD\n");
  EXPECT_EQ(line.at("strikes"), 3);
  EXPECT_EQ(line.at("live"), false);
}

TEST(JsonLines, DropsAndCountsWhenPipeIsFull) {
  Pipe pipe;
  EXPECT_EQ(::fcntl(pipe.write_end.get(), F_SETFL, 0), 0);  // blocking, like stderr
  JsonLinesSink sink(pipe.write_end.get());
  for (int i = 0; i < 200; ++i)
    sink.emit(Event{Level::info, "noise", 0, {{"text", std::string(1000, 'x')}}});
  pipe.drain();
  sink.emit(Event{Level::info, "after", 0, {}});
  EXPECT_GT(nlohmann::json::parse(pipe.drain()).at("dropped_events"), 0);
}

TEST(JsonLines, TruncatesOversizedEvent) {
  Pipe pipe;
  JsonLinesSink sink(pipe.write_end.get());
  sink.emit(Event{Level::info, "big", 0, {{"text", std::string(10000, 'x')}}});
  const auto line = nlohmann::json::parse(pipe.drain());
  EXPECT_EQ(line.at("event"), "big");
  EXPECT_GT(line.at("truncated_bytes"), 10000);
}

TEST(EventQueue, ReportsOverflow) {
  auto queue = std::make_shared<EventQueue>(2);
  const auto before = set_event_sink(queue);
  for (int i = 0; i < 5; ++i)
    log_event(Level::info, "tick", {{"n", i}});
  set_event_sink(before);
  pollfd ready{queue->fd(), POLLIN, 0};
  EXPECT_EQ(::poll(&ready, 1, 0), 1);
  const auto events = queue->take();
  ASSERT_EQ(events.size(), 3U);
  EXPECT_EQ(std::get<std::int64_t>(events[1].fields.at(0).value), 1);
  EXPECT_EQ(events[2].name, "events_dropped");
  EXPECT_EQ(std::get<std::uint64_t>(events[2].fields.at(0).value), 3U);
  EXPECT_EQ(::poll(&ready, 1, 0), 0);
}

}  // namespace
}  // namespace akv
