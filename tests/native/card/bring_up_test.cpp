// The BringUp state machine against scripted completions.
#include <gtest/gtest.h>

#include <cstring>
#include <memory>

#include "card/bring_up.hpp"
#include "nvme/registers.hpp"
#include "nvme/status.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {
namespace {

using Next = NextStep;

constexpr const char* kUuid = "11112222-3333-4444-5555-666677778888";

// The data that the scripted controller returns.
struct Script {
  nvme::Cap cap{nvme::make_cap(127, 10, nvme::Cap::kCssIoCommandSets)};
  nvme::IdentifyController controller;
  nvme::NamespaceList namespaces;
  std::array<std::byte, nvme::kIdentifyBytes> descriptors{};
  nvme::IdentifyKvNamespace kv;
  std::uint32_t queues{0x00030003};  // four, 0's based

  Script() {
    nvme::set_padded(controller.sn, "CARD0");
    controller.ioccsz = (64 + 8192) / 16;
    namespaces.nsid[0] = 5;
    describe(nvme::kCsiKeyValue);
    kv.formats[0] = {.key_max_bytes = 16, .value_max_bytes = 1U << 20U};
  }
  void describe(std::uint8_t csi) {
    const std::uint8_t list[] = {4, 1, 0, 0, csi, 3, 16, 0, 0};
    std::memcpy(descriptors.data(), list, sizeof list);
    std::memcpy(descriptors.data() + sizeof list, nvme::parse_uuid(kUuid)->data(), 16);
  }
};

class BringUpTest : public ::testing::Test {
 protected:
  Next run() {
    Next next = Next::send;
    while (next == Next::send)
      next = bring_up().on_response(complete(bring_up().command()));
    return next;
  }
  BringUp& bring_up() {
    if (!bring_up_) bring_up_ = std::make_unique<BringUp>(identity, config);
    return *bring_up_;
  }
  [[nodiscard]] static transport::Response respond(nvme::Status status, std::uint64_t result = 0,
                                                   std::uint32_t received = 0) {
    nvme::Cqe cqe;
    cqe.set_status(status);
    cqe.set_result64(result);
    return {.cqe = cqe, .received = received};
  }

  transport::Response complete(const transport::Command& command);

  Identity identity{.host_nqn = "nqn.host",
                    .host_id = {},
                    .subsystem_nqn = "nqn.card",
                    .serial = "CARD0",
                    .namespace_uuid = std::nullopt};
  BringUpConfig config{.keep_alive_ms = 5000, .queue_depth = 128, .queues = 4};
  Script script;

 private:
  template <nvme::WireStruct T>
  static transport::Response respond_with(const transport::Command& command, const T& structure) {
    std::memcpy(command.data[0].iov_base, &structure, sizeof structure);
    return respond(nvme::kSuccess, 0, sizeof structure);
  }

  std::unique_ptr<BringUp> bring_up_;
};

transport::Response BringUpTest::complete(const transport::Command& command) {
  const nvme::Sqe& sqe = command.sqe;
  if (sqe.opcode == nvme::kFabricsOpcode) {
    if (sqe.nsid != static_cast<std::uint32_t>(nvme::FabricsType::property_get))
      return respond(nvme::kSuccess, 7);
    return respond(nvme::kSuccess,
                   nvme::parse_property(sqe).eight_bytes ? script.cap.raw : nvme::Csts::kReady);
  }
  if (sqe.opcode == static_cast<std::uint8_t>(nvme::AdminOpcode::set_features)) {
    return respond(nvme::kSuccess, script.queues);
  }
  switch (static_cast<nvme::Cns>(sqe.cdw10)) {
    case nvme::Cns::controller:
      return respond_with(command, script.controller);
    case nvme::Cns::active_namespaces:
    case nvme::Cns::active_namespaces_command_set:
      return respond_with(command, script.namespaces);
    case nvme::Cns::namespace_descriptors:
      if (sqe.nsid == 4) return respond(nvme::kInvalidNamespace);
      return respond_with(command, script.descriptors);
    default:
      return respond_with(command, script.kv);
  }
}

TEST_F(BringUpTest, ReportsControllerInfo) {
  ASSERT_EQ(run(), Next::done);
  const ControllerInfo& info = bring_up().info();
  EXPECT_EQ(info.cntlid, 7);
  EXPECT_EQ(info.nsid, 5U);
  EXPECT_EQ(info.max_value_bytes, 1U << 20U);
  EXPECT_EQ(info.in_capsule_bytes, 8192U);
  EXPECT_EQ(info.queue_depth, 127U);
  EXPECT_EQ(info.queues, 4);
}

TEST_F(BringUpTest, FailsOnAnyDataDigestError) {
  const auto run_with_error_at = [this](int index) {
    BringUp run(identity, config);
    Next next = Next::send;
    for (int seen = 0; next == Next::send;) {
      const transport::Command command = run.command();
      transport::Response response = complete(command);
      const bool damaged = command.direction == transport::Direction::controller_to_host && seen++ == index;
      if (damaged) {
        response.wrong_digest = true;
        response.cqe.set_status(nvme::kTransientTransportError);
      }
      next = run.on_response(response);
    }
    return std::pair(next, run.failure());
  };
  for (int index = 0; index < 4; ++index)
    EXPECT_EQ(run_with_error_at(index), std::pair(Next::failed, CardFault::wrong_digest)) << index;
  EXPECT_EQ(run_with_error_at(4).first, Next::done);
}

TEST_F(BringUpTest, ConnectCarriesNqnsInCapsule) {
  const transport::Command command = bring_up().command();
  EXPECT_TRUE(command.must_be_in_capsule);
  ASSERT_EQ(command.data[0].iov_len, sizeof(nvme::ConnectData));
  nvme::ConnectData data;
  std::memcpy(&data, command.data[0].iov_base, sizeof data);
  EXPECT_EQ(nvme::get_nqn(data.subnqn), "nqn.card");
  EXPECT_EQ(nvme::get_nqn(data.hostnqn), "nqn.host");
  EXPECT_EQ(data.cntlid, nvme::kDynamicController);
  EXPECT_EQ(nvme::parse_connect(command.sqe).kato_ms, 5000U);
}

TEST_F(BringUpTest, UsesSmallestLimits) {
  script.controller.mdts = 4;
  script.controller.maxcmd = 16;
  script.queues = 0x00000001;  // two submission queues, one completion queue
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().info().max_value_bytes, 65536U);
  EXPECT_EQ(bring_up().info().queue_depth, 16U);
  EXPECT_EQ(bring_up().info().queues, 1);
}

TEST_F(BringUpTest, ExtremeFieldsDoNotOverflow) {
  script.cap = nvme::make_cap(0, 0, nvme::Cap::kCssIoCommandSets | (std::uint64_t{0xF} << 48U));
  script.controller.mdts = 255;
  script.controller.ioccsz = 0xFFFFFFFF;
  script.kv.formats[0].value_max_bytes = 0xFFFFFFFF;
  script.queues = 0xFFFFFFFF;
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().info().max_value_bytes, 0xFFFFFFFFU);
  EXPECT_EQ(bring_up().info().queue_depth, 1U);
  EXPECT_EQ(bring_up().info().queues, 4);
}

TEST_F(BringUpTest, EnablesOnlySupportedEvents) {
  script.controller.oaes = nvme::kOaesNamespaceAttribute | 0x4800;
  script.controller.acl = 7;
  std::vector<std::uint32_t> features;
  Next next = Next::send;
  while (next == Next::send) {
    const auto command = bring_up().command();
    if (command.sqe.opcode == static_cast<std::uint8_t>(nvme::AdminOpcode::set_features)) {
      features.push_back(command.sqe.cdw10);
      if (features.size() == 2) {
        EXPECT_EQ(command.sqe.cdw11, nvme::kOaesNamespaceAttribute);
        next = bring_up().on_response(respond(nvme::kInvalidField));  // not fatal
        continue;
      }
    }
    next = bring_up().on_response(complete(command));
  }
  EXPECT_EQ(next, Next::done);
  EXPECT_EQ(features, (std::vector<std::uint32_t>{0x07, 0x0B}));
  EXPECT_EQ(bring_up().info().aborts, 8);
}

TEST_F(BringUpTest, NonzeroIcdoffDisablesInCapsuleData) {
  script.controller.icdoff = 1;
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().info().in_capsule_bytes, 0U);
}

TEST_F(BringUpTest, SkipsUnusableNamespace) {
  script.namespaces.nsid[0] = 4;  // Identify fails for NSID 4
  script.namespaces.nsid[1] = 9;
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().info().nsid, 9U);
}

TEST_F(BringUpTest, BoundsNamespaceScan) {
  for (auto& nsid : script.namespaces.nsid)
    nsid = 4;
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_kv_namespace);
}

TEST_F(BringUpTest, RejectsShortKeyFormat) {
  script.kv.formats[0].key_max_bytes = 8;
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_kv_namespace);
}

TEST_F(BringUpTest, RejectsBlockNamespace) {
  script.describe(nvme::kCsiNvm);
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_kv_namespace);
}

TEST_F(BringUpTest, IgnoresTruncatedDescriptors) {
  script.descriptors.fill(std::byte{0xFF});
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_kv_namespace);
}

TEST_F(BringUpTest, AcceptsMatchingUuid) {
  identity.namespace_uuid = nvme::parse_uuid(kUuid);
  EXPECT_EQ(run(), Next::done);
}

TEST_F(BringUpTest, RejectsNvmOnlyController) {
  script.cap = nvme::make_cap(127, 10, nvme::Cap::kCssNvm);
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_kv_namespace);
}

TEST_F(BringUpTest, ReportsRequiredAuthentication) {
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, 0x00030001)), Next::failed);
  EXPECT_NE(bring_up().reason().find("authentication"), std::string::npos);
}

TEST_F(BringUpTest, ConnectErrorIncludesNqnAndStatus) {
  EXPECT_EQ(bring_up().on_response(respond(nvme::dnr(nvme::kConnectInvalidParameters))), Next::failed);
  EXPECT_NE(bring_up().reason().find("nqn.card"), std::string::npos);
  EXPECT_NE(bring_up().reason().find("sc 0x82"), std::string::npos);
}

TEST_F(BringUpTest, PollsReadyAndFailsOnFatalStatus) {
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, 1)), Next::send);
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, script.cap.raw)), Next::send);
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess)), Next::send);
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, 0)), Next::wait_and_send);
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, nvme::Csts::kFatal)), Next::failed);
}

TEST_F(BringUpTest, RejectsShortIdentifyData) {
  while (bring_up().command().direction != transport::Direction::controller_to_host) {
    const auto sqe = bring_up().command().sqe;
    const bool cap = sqe.cdw10 == 1 && sqe.cdw11 == 0;
    const std::uint64_t result = cap ? script.cap.raw : 1;
    ASSERT_EQ(bring_up().on_response(respond(nvme::kSuccess, result)), Next::send);
  }
  EXPECT_EQ(bring_up().on_response(respond(nvme::kSuccess, 0, 100)), Next::failed);
  EXPECT_NE(bring_up().reason().find("100 bytes"), std::string::npos);
}

TEST_F(BringUpTest, RefusesCardWithoutAMaximumAge) {
  config.max_age = std::chrono::seconds(60);
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_max_age);
}

TEST_F(BringUpTest, RefusesCardWithALongerMaximumAge) {
  config.max_age = std::chrono::seconds(60);
  script.kv.age = {.signature = nvme::AgeReport::kSignature, .limit_ms = 60'001};
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::no_max_age);
}

TEST_F(BringUpTest, AcceptsCardWithTheSameMaximumAge) {
  config.max_age = std::chrono::seconds(60);
  script.kv.age = {.signature = nvme::AgeReport::kSignature, .limit_ms = 60'000};
  EXPECT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().info().age.limit_ms, 60'000U);
}

TEST_F(BringUpTest, ReportsWrongSerial) {
  nvme::set_padded(script.controller.sn, "OTHER");
  EXPECT_EQ(run(), Next::failed);
  EXPECT_EQ(bring_up().failure(), CardFault::wrong_serial);
  EXPECT_NE(bring_up().reason().find("OTHER"), std::string::npos);
}

TEST_F(BringUpTest, AnySubsystemHasAllNamespacesIdentified) {
  config.target = BringUpConfig::Target::any_subsystem;
  nvme::set_padded(script.controller.sn, "OTHER");
  script.controller.mdts = 4;
  script.namespaces = {.nsid = {3, 4, 9}};  // Identify fails for NSID 4
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().subsystem().serial, "OTHER");
  std::vector<std::uint32_t> value_limits;
  for (const NamespaceInfo& found : bring_up().subsystem().namespaces)
    value_limits.push_back(found.max_value_bytes);
  EXPECT_EQ(value_limits, (std::vector<std::uint32_t>{65536, 0, 65536}));
  EXPECT_EQ(bring_up().info().queues, 4);
}

TEST_F(BringUpTest, TruncatesLongNamespaceList) {
  config = {.target = BringUpConfig::Target::any_subsystem};
  std::ranges::fill(script.namespaces.nsid, 4U);
  ASSERT_EQ(run(), Next::done);
  EXPECT_EQ(bring_up().subsystem().namespaces.size(), 64U);
}

TEST(Uuid, RoundTripsAndRejectsBadText) {
  EXPECT_EQ(nvme::format_uuid(*nvme::parse_uuid(kUuid)), kUuid);
  EXPECT_EQ(nvme::format_uuid(*nvme::parse_uuid("ABCDEFab-cdef-0123-4567-89abcdefABCD")),
            "abcdefab-cdef-0123-4567-89abcdefabcd");
  for (const char* bad : {"", "1111", "11112222-3333-4444-5555-66667777888",
                          "11112222-3333-4444-5555-66667777888g", "111122223-333-4444-5555-666677778888"}) {
    EXPECT_FALSE(nvme::parse_uuid(bad)) << bad;
  }
}

}  // namespace
}  // namespace akv::card
