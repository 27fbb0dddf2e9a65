// A software card's vendor-specific fields for the age of values (docs/internals/protocol.md). A host uses
// them only with a card whose AgeReport has a limit.
#pragma once

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstdint>

#include "nvme/command.hpp"
#include "nvme/local_io.hpp"

namespace akv::nvme {

// Part of IdentifyKvNamespace. All zero if the card enforces no maximum age.
struct AgeReport {
  static constexpr std::uint64_t kSignature = 0x4547'4158'4D56'4B41;  // "AKVMXAGE"

  [[nodiscard]] constexpr bool has_limit() const noexcept { return signature == kSignature; }

  std::uint64_t signature{0};
  std::uint64_t limit_ms{0};   // no value remains on the card for longer
  std::uint64_t served_ms{0};  // an older value is absent, which leaves the card time to erase it
  // The age of the oldest value that has not been erased, even if it was deleted or evicted; 0 if there is
  // none. The card has broken its promise if this exceeds `limit_ms`.
  std::uint64_t oldest_ms{0};
  std::uint32_t erase_errno{0};  // why the last attempt to erase failed, or 0 if it succeeded
  std::uint32_t reserved{0};
};

// A card serves a value until two margins before `limit`, and erases it one margin later.
[[nodiscard]] constexpr std::chrono::milliseconds age_margin(std::chrono::milliseconds limit) noexcept {
  return std::min(limit / 4, std::max(limit / 32, std::chrono::milliseconds(1000)));
}

// The memory tier serves values for just as long, so that it offers the card none that the card would drop.
[[nodiscard]] constexpr std::chrono::milliseconds served_age(std::chrono::milliseconds limit) noexcept {
  return limit - 2 * age_margin(limit);
}

inline constexpr unsigned kAgeMantissaBits = 11;

// Encodes an age as milliseconds in floating point, with a 5-bit exponent. Rounds up, by at most 0.1 %.
[[nodiscard]] constexpr std::uint16_t pack_age(std::chrono::milliseconds age) noexcept {
  constexpr std::int64_t largest = ((std::int64_t{1} << kAgeMantissaBits) - 1) << 31U;
  const auto ms = static_cast<std::uint64_t>(std::clamp<std::int64_t>(age.count(), 0, largest));
  auto exponent = static_cast<unsigned>(std::bit_width(ms >> kAgeMantissaBits));
  auto mantissa = (ms + (std::uint64_t{1} << exponent) - 1) >> exponent;
  if (mantissa >> kAgeMantissaBits != 0) {
    mantissa /= 2;
    ++exponent;
  }
  return static_cast<std::uint16_t>(exponent << kAgeMantissaBits | mantissa);
}

[[nodiscard]] constexpr std::chrono::milliseconds unpack_age(std::uint16_t packed) noexcept {
  const std::int64_t mantissa = packed & ((1U << kAgeMantissaBits) - 1);
  return std::chrono::milliseconds(mantissa << (packed >> kAgeMantissaBits));
}

// The completion of a Retrieve has the value's age in DW1. A RecordPlace fills DW1, so a completion with
// kKvValueLent uses SQID, which NVMe over Fabrics reserves. Set the status first.
constexpr void set_retrieved_age(Cqe& cqe, std::chrono::milliseconds age) noexcept {
  if (cqe.status() == kKvValueLent) {
    cqe.sqid = pack_age(age);
  } else {
    cqe.dw1 = pack_age(age);
  }
}

[[nodiscard]] constexpr std::chrono::milliseconds retrieved_age(const Cqe& cqe) noexcept {
  return unpack_age(cqe.status() == kKvValueLent ? cqe.sqid : static_cast<std::uint16_t>(cqe.dw1));
}

}  // namespace akv::nvme
