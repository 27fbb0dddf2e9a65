// StopSignals, in child processes because it changes the signal mask and may exit.
#include "softcard/cli/stop_signals.hpp"

#include <gtest/gtest.h>
#include <unistd.h>

namespace akv::softcard::test {
namespace {

void stop_and_hang() {
  Reactor reactor;
  const StopSignals signals(reactor, std::chrono::milliseconds(10));
  StopSignals::request_stop();
  reactor.run();
  ::pause();
}

TEST(StopSignalsDeathTest, ExitsIfTheShutdownHangs) {
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  EXPECT_EXIT(stop_and_hang(), ::testing::ExitedWithCode(1), "stop_timed_out");
}

}  // namespace
}  // namespace akv::softcard::test
