// The release and the commit of this build, and the rule of docs/operate/upgrade.md for mixing releases.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

namespace akv {

// "RELEASE COMMIT". CMake generates its definition in a library of its own, so a commit recompiles nothing
// else.
extern const char kBuildStamp[];

// Such as "0.1.0".
[[nodiscard]] std::string_view own_release();
[[nodiscard]] std::string_view own_commit();

// The line that `--version` prints.
[[nodiscard]] std::string program_version(std::string_view program);

// The first two numbers of a release. The third has no bearing on compatibility.
struct Release {
  // As in HELLO and in Set Features: 256 * first + second. 0 means that the peer states no release.
  std::uint16_t code{0};

  // Returns code 0 unless `text` starts with two numbers below 256, like "0.1.0".
  [[nodiscard]] static Release parse(std::string_view text) noexcept;
  [[nodiscard]] static Release own() noexcept { return parse(own_release()); }
  // Such as "0.1".
  [[nodiscard]] std::string text() const;
};

// A gateway serves the clients of its own release and of all earlier ones.
[[nodiscard]] constexpr bool serves(Release gateway, Release client) noexcept {
  return client.code <= gateway.code;
}

// Returns why a gateway and a card refuse each other, and after "; " the fix. Returns nullopt if their
// releases are equal or adjacent. controlplane/base/version.py has the same rule for hosts and a gateway's
// processes.
[[nodiscard]] std::optional<std::string> refusal_between(Release gateway, Release card);

}  // namespace akv
