#include <gtest/gtest.h>

#include <memory>
#include <optional>
#include <vector>

#include "softcard/common/mailbox.hpp"

namespace akv::softcard {
namespace {

TEST(Mailbox, RunsWaitingTasksInOrderBeforeTheirDeferredWork) {
  Reactor reactor;
  Mailbox mailbox(reactor);
  std::vector<int> order;
  mailbox.post([&] {
    order.push_back(1);
    reactor.defer([&] { order.push_back(3); });
  });
  mailbox.post([&] { order.push_back(2); });
  reactor.run_once({});
  mailbox.post([&] { order.push_back(4); });
  reactor.run_once({});
  EXPECT_EQ(order, (std::vector{1, 2, 3, 4}));
}

TEST(Mailbox, DestroysWaitingTasksWithItself) {
  Reactor reactor;
  std::optional<Mailbox> mailbox(reactor);
  const auto captured = std::make_shared<int>();
  mailbox->post([captured] { ADD_FAILURE() << "ran after the mailbox was destroyed"; });
  mailbox.reset();
  EXPECT_EQ(captured.use_count(), 1);
  reactor.run_once({});
}

TEST(Mailbox, RunsNothingAfterClose) {
  Reactor reactor;
  Mailbox mailbox(reactor);
  mailbox.post([] { ADD_FAILURE() << "posted before close()"; });
  mailbox.close();
  mailbox.post([] { ADD_FAILURE() << "posted after close()"; });
  reactor.run_once({});
}

}  // namespace
}  // namespace akv::softcard
