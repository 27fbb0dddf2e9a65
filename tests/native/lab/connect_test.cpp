// Connect errors from Linux nvmet. Run by `make lab`.
#include "lab/fixtures.hpp"

namespace akv::lab {
namespace {

TEST(ConnectRefused, UnknownSubsystem) {
  record_case("Connect to an unknown subsystem");
  HostOptions options;
  options.subsystem_nqn += "-unknown";
  Host host(options);
  EXPECT_FALSE(host.bring_up());
  EXPECT_NE(host.last_error.find("sct 1, sc 0x82"), std::string::npos) << host.last_error;
  record_result(host.last_error);
}

TEST(ConnectRefused, DisallowedHost) {
  record_case("Connect as a host that is not allowed, and as one that is");
  Guest guest;
  const std::string allowed = "nqn.2014-08.org.example:friend";
  guest.run("echo 0 >$subsystem/attr_allow_any_host && mkdir -p $target/hosts/" + allowed +
            " && ln -sf $target/hosts/" + allowed + " $subsystem/allowed_hosts/");
  Host denied;
  EXPECT_FALSE(denied.bring_up());
  EXPECT_NE(denied.last_error.find("sct 1, sc 0x84"), std::string::npos) << denied.last_error;
  Host known({.host_nqn = allowed});
  EXPECT_TRUE(known.bring_up()) << known.last_error;
  guest.run("rm $subsystem/allowed_hosts/" + allowed + " && echo 1 >$subsystem/attr_allow_any_host");
  record_result(denied.last_error + "; the allowed host connects");
}

struct BadQueue {
  const char* text;
  nvme::ConnectCommand command;
  std::uint16_t cntlid;  // 0: use the valid CNTLID
};

class IoConnect : public ::testing::TestWithParam<BadQueue> {};

TEST_P(IoConnect, IsRefusedWithAStatus) {
  record_case(GetParam().text);
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  const auto taken = host.io_queue(1);
  ASSERT_NE(taken, nullptr) << host.last_error;
  if (GetParam().cntlid != 0) host.cntlid = GetParam().cntlid;
  const auto queue = host.transport(32);
  ASSERT_TRUE(queue->open()) << *queue->closed;
  const auto completion = host.connect(*queue, GetParam().command);
  ASSERT_TRUE(completion) << queue->closed.value_or("timeout");
  EXPECT_FALSE(Host::ok(completion));
  record_result(describe(completion) + ", DW0 " + std::to_string(completion->cqe.dw0));
}

INSTANTIATE_TEST_SUITE_P(
    Refusals, IoConnect,
    ::testing::Values(BadQueue{"an I/O queue with SQSIZE 0", {.qid = 2, .sqsize = 0}, 0},
                      BadQueue{"an I/O queue deeper than MQES", {.qid = 2, .sqsize = 2000}, 0},
                      BadQueue{"an out-of-range I/O queue id", {.qid = 999, .sqsize = 31}, 0},
                      BadQueue{"an I/O queue id that is in use", {.qid = 1, .sqsize = 31}, 0},
                      BadQueue{"an I/O queue of an unknown controller", {.qid = 2, .sqsize = 31}, 0xFFF0}));

}  // namespace
}  // namespace akv::lab
