#include <fcntl.h>
#include <gtest/gtest.h>

#include "base/unique_fd.hpp"

namespace akv {
namespace {

TEST(UniqueFd, ClosesOnceAndMoves) {
  UniqueFd first(::dup(STDERR_FILENO));
  const int number = first.get();
  UniqueFd second(std::move(first));
  EXPECT_EQ(second.get(), number);
  second.reset();
  EXPECT_EQ(::fcntl(number, F_GETFD), -1);
}

}  // namespace
}  // namespace akv
