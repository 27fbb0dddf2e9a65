#include <gtest/gtest.h>

#include "base/backoff.hpp"

namespace akv {
namespace {

using std::chrono::milliseconds;

TEST(Backoff, DoublesUpToCapWithJitter) {
  Backoff low(milliseconds(100), milliseconds(1000), [] { return 0.0; });
  Backoff high(milliseconds(100), milliseconds(1000), [] { return 0.999999; });
  for (const int base : {100, 200, 400, 800, 1000, 1000}) {
    EXPECT_EQ(low.next(), milliseconds(base / 2));
    EXPECT_GE(high.next(), milliseconds(base - 1));
  }
  low.reset();
  EXPECT_EQ(low.next(), milliseconds(50));
}

TEST(Backoff, RejectsInvalidDelays) {
  EXPECT_THROW(Backoff(milliseconds(0), milliseconds(1), make_uniform(1)), std::invalid_argument);
  EXPECT_THROW(Backoff(milliseconds(2), milliseconds(1), make_uniform(1)), std::invalid_argument);
}

}  // namespace
}  // namespace akv
