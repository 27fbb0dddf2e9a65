#include <gtest/gtest.h>

#include <algorithm>

#include "nvme/rdma.hpp"

namespace akv::nvme {
namespace {

TEST(KeyedSgl, HasTheLayoutOfTheSpecification) {
  const auto descriptor = keyed_sgl({0x0807060504030201, 0x0B0A09, 0x0F0E0D0C}, kSglKeyedInvalidate);
  const std::array<std::uint8_t, 16> expected{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 0x4F};
  EXPECT_TRUE(std::ranges::equal(wire_bytes(descriptor), wire_bytes(expected)));
  const auto sgl = std::get<KeyedSgl>(parse_keyed_sgl(descriptor, {}, 1));
  EXPECT_EQ(sgl.bytes, 0x0B0A09U);
  EXPECT_EQ(sgl.blocks[0].key, 0x0F0E0D0CU);
  EXPECT_TRUE(sgl.invalidate);
}

TEST(KeyedSgl, SegmentMustBeKeyedBlocksInsideTheCapsule) {
  const std::array list{keyed_sgl({1, 64, 1}), keyed_sgl({2, 100, 2}), transport_sgl(1)};
  const auto parse = [&](std::uint64_t offset, std::uint32_t length) {
    return parse_keyed_sgl({.address = offset, .length = length, .identifier = kSglLastSegment},
                           wire_bytes(list), 2);
  };
  EXPECT_EQ(std::get<KeyedSgl>(parse(0, 32)).bytes, 164U);
  EXPECT_EQ(std::get<Status>(parse(0, 48)), kSglCountInvalid);
  EXPECT_EQ(std::get<Status>(parse(16, 32)), kSglTypeInvalid);
  EXPECT_EQ(std::get<Status>(parse(UINT64_MAX, 16)), kSglOffsetInvalid);
  for (const std::uint32_t length : {0U, 17U, 64U})
    EXPECT_EQ(std::get<Status>(parse(0, length)), kSglSegmentInvalid);
}

TEST(RdmaRequest, IsValidated) {
  const auto parse = [](const RdmaRequest& request) { return parse_rdma_request(wire_bytes(request), 32); };
  EXPECT_EQ(std::get<RdmaRequest>(parse({.qid = 3, .hrqsize = 32, .hsqsize = 31})).qid, 3);
  EXPECT_EQ(std::get<RdmaStatus>(parse_rdma_request({}, 32)), RdmaStatus::invalid_length);
  EXPECT_EQ(std::get<RdmaStatus>(parse({.recfmt = 1})), RdmaStatus::invalid_recfmt);
  EXPECT_EQ(std::get<RdmaStatus>(parse({.hrqsize = 33, .hsqsize = 32})), RdmaStatus::invalid_hsqsize);
  EXPECT_EQ(std::get<RdmaStatus>(parse({.hrqsize = 1, .hsqsize = 31})), RdmaStatus::invalid_hrqsize);
}

}  // namespace
}  // namespace akv::nvme
