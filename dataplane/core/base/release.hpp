// The release and the commit of this build, and the rule of docs/reference/compatibility.md for mixing
// releases.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

namespace akv {

// The text "RELEASE COMMIT". CMake generates the definition in a separate library, so that a new commit
// recompiles nothing else.
extern const char kBuildStamp[];

// Returns the release of this build, such as "0.1.0".
[[nodiscard]] std::string_view own_release();
[[nodiscard]] std::string_view own_commit();

// Returns the line that `--version` prints.
[[nodiscard]] std::string program_version(std::string_view program);

// The major and minor numbers of a release. The patch number does not affect compatibility.
struct Release {
  // 256 * major + minor, as sent in HELLO and in Set Features. 0 means that the peer reported no release.
  std::uint16_t code{0};

  // Returns code 0 unless `text` starts with two numbers below 256, like "0.1.0".
  [[nodiscard]] static Release parse(std::string_view text) noexcept;
  [[nodiscard]] static Release own() noexcept { return parse(own_release()); }
  // Returns "MAJOR.MINOR", such as "0.1".
  [[nodiscard]] std::string text() const;
};

// Returns true if the gateway accepts the client, which must be of the same or an earlier release.
[[nodiscard]] constexpr bool serves(Release gateway, Release client) noexcept {
  return client.code <= gateway.code;
}

// Returns a message of the form "REASON; FIX" if the releases of a gateway and a card are incompatible.
// Returns nullopt if they are equal or adjacent, or if either is unknown. controlplane/model/compatibility.py
// applies the same rule between hosts, and between a gateway's processes.
[[nodiscard]] std::optional<std::string> refusal_between(Release gateway, Release card);

}  // namespace akv
