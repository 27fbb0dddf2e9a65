#include "base/task.hpp"

#include <gtest/gtest.h>

#include <memory>

namespace akv {
namespace {

// Suspends a coroutine until the test resumes it.
struct Gate : std::suspend_always {
  void await_suspend(std::coroutine_handle<> coroutine) const noexcept { waiter = coroutine; }

  std::coroutine_handle<>& waiter;
};

Task<int> read_after_gate(std::coroutine_handle<>& waiter, std::shared_ptr<int> value) {
  co_await Gate{{}, waiter};
  co_return *value;
}

Task<> copy_result(Task<int> task, int& result) {
  result = co_await task;
}

TEST(BaseTask, StartsWhenAwaitedAndResumesItsCaller) {
  std::coroutine_handle<> waiter;
  int result = 0;
  Task<> caller = copy_result(read_after_gate(waiter, std::make_shared<int>(7)), result);
  EXPECT_FALSE(waiter);

  caller.start();
  ASSERT_TRUE(waiter);
  EXPECT_FALSE(caller.done());

  waiter.resume();
  EXPECT_TRUE(caller.done());
  EXPECT_EQ(result, 7);
}

TEST(BaseTask, DestructionFreesWhatTheAwaitedTaskHolds) {
  std::coroutine_handle<> waiter;
  int result = 0;
  const auto value = std::make_shared<int>(7);
  {
    Task<> caller = copy_result(read_after_gate(waiter, value), result);
    caller.start();
    EXPECT_EQ(value.use_count(), 2);
  }
  EXPECT_EQ(value.use_count(), 1);
  EXPECT_EQ(result, 0);
}

}  // namespace
}  // namespace akv
