#include <gtest/gtest.h>

#include <array>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"

namespace akv {
namespace {

// Check values of RFC 3720, B.4.
TEST(Crc32c, MatchesTheIscsiVectors) {
  const std::array<std::byte, 32> zeros{};
  EXPECT_EQ(crc32c(zeros), 0x8A9136AAU);
  EXPECT_EQ(crc32c(as_byte_span("123456789")), 0xE3069283U);
  EXPECT_EQ(crc32c({}), 0U);
}

TEST(Crc32c, IncrementalMatchesOneShot) {
  Crc32c crc;
  crc.update(as_byte_span("1234"));
  crc.update({});
  crc.update(as_byte_span("56789"));
  EXPECT_EQ(crc.value(), 0xE3069283U);
}

}  // namespace
}  // namespace akv
