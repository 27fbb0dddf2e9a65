#include <gtest/gtest.h>

#include "softcard/target/controller.hpp"

namespace akv::softcard {
namespace {

class ControllerState : public ::testing::Test {
 protected:
  CardConfig config_;
  nvme::ConnectData host_;
  Controller controller_{7, config_, host_, nullptr};
};

TEST_F(ControllerState, EnableShutdownAndReset) {
  constexpr std::uint32_t enable = nvme::Cc::kEnable | nvme::Cc::kEntrySizes | nvme::Cc::kCssAllCommandSets;
  EXPECT_EQ(controller_.write_cc(enable), Controller::CcChange::enabled);
  EXPECT_TRUE(controller_.csts().ready());
  EXPECT_TRUE(controller_.queue_aer(1));
  EXPECT_EQ(controller_.write_cc(enable), Controller::CcChange::none);
  EXPECT_EQ(controller_.write_cc(enable | nvme::Cc::kShutdownNormal), Controller::CcChange::shut_down);
  EXPECT_TRUE(controller_.csts().shutdown_complete());
  EXPECT_EQ(controller_.write_cc(0), Controller::CcChange::reset);
  EXPECT_EQ(controller_.csts().raw, 0U);
  EXPECT_FALSE(controller_.abort_aer(1)) << "reset drops pending AERs";
}

TEST_F(ControllerState, UnsupportedConfigurationIsFatal) {
  constexpr std::uint32_t sizes = nvme::Cc::kEntrySizes;
  for (const auto cc : {nvme::Cc::kEnable, nvme::Cc::kEnable | sizes,  // the NVM command set alone
                        nvme::Cc::kEnable | nvme::Cc::kCssAllCommandSets,
                        nvme::Cc::kEnable | sizes | nvme::Cc::kCssAllCommandSets | (1U << 7U)}) {
    static_cast<void>(controller_.write_cc(0));
    static_cast<void>(controller_.write_cc(cc));
    EXPECT_TRUE(controller_.csts().fatal());
    EXPECT_FALSE(controller_.csts().ready());
  }
}

TEST_F(ControllerState, KatoRoundsUpToKas) {
  const TimePoint start{std::chrono::hours(1)};
  EXPECT_FALSE(controller_.keep_alive_expired(start + std::chrono::hours(9)));
  controller_.set_keep_alive(101, start);
  EXPECT_EQ(controller_.kato_ms(), 200U);
  EXPECT_FALSE(controller_.keep_alive_expired(start + std::chrono::milliseconds(200)));
  EXPECT_TRUE(controller_.keep_alive_expired(start + std::chrono::milliseconds(201)));
  controller_.restart_keep_alive(start + std::chrono::milliseconds(150));
  EXPECT_FALSE(controller_.keep_alive_expired(start + std::chrono::milliseconds(300)));
  controller_.set_keep_alive(0xFFFFFFFF, start);
  EXPECT_EQ(controller_.kato_ms(), 0xFFFFFFFFU);
  controller_.set_keep_alive(0, start);
  EXPECT_FALSE(controller_.keep_alive_expired(start + std::chrono::hours(2000)));
}

}  // namespace
}  // namespace akv::softcard
