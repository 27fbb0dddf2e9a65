#include <gtest/gtest.h>

#include <array>
#include <vector>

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

TEST(Crc32c, CombinesTheChecksumsOfTwoParts) {
  std::vector<std::byte> message((std::size_t{1} << 20U) + 77);
  for (std::size_t index = 0; index < message.size(); ++index)
    message[index] = static_cast<std::byte>(index * index >> 3U);
  for (const std::size_t cut : {std::size_t{0}, std::size_t{64}, message.size() - 1, message.size()}) {
    const auto second = std::span(message).subspan(cut);
    EXPECT_EQ(crc32c_combine(crc32c(std::span(message).first(cut)), crc32c(second), second.size()),
              crc32c(message));
  }
}

}  // namespace
}  // namespace akv
