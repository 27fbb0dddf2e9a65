#include "base/release.hpp"

#include <charconv>
#include <cstdlib>

namespace akv {

std::string_view own_release() {
  const std::string_view stamp = kBuildStamp;
  return stamp.substr(0, stamp.find(' '));
}

std::string_view own_commit() {
  return std::string_view(kBuildStamp).substr(own_release().size() + 1);
}

std::string program_version(std::string_view program) {
  return std::string(program) + " " + std::string(own_release()) + " (commit " + std::string(own_commit()) +
         ")";
}

Release Release::parse(std::string_view text) noexcept {
  const char* const end = text.data() + text.size();
  std::uint8_t first = 0;
  std::uint8_t second = 0;
  const auto [dot, error] = std::from_chars(text.data(), end, first);
  if (error != std::errc() || dot == end || *dot != '.') return {};
  if (std::from_chars(dot + 1, end, second).ec != std::errc()) return {};
  return {static_cast<std::uint16_t>(first * 256 + second)};
}

std::string Release::text() const {
  return std::to_string(code / 256) + "." + std::to_string(code % 256);
}

std::optional<std::string> refusal_between(Release gateway, Release card) {
  if (gateway.code == 0 || card.code == 0 || std::abs(gateway.code - card.code) <= 1) return std::nullopt;
  return "the gateway is akv " + gateway.text() + " and the card is akv " + card.text() +
         ", but only adjacent releases work together; upgrade the " +
         (gateway.code < card.code ? "gateway" : "card") + " one release at a time, or roll the other back";
}

}  // namespace akv
