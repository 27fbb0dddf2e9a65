// A software card's vendor-specific extensions of Retrieve (docs/reference/softcard.md, "Local reads").
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "nvme/status.hpp"

namespace akv::nvme {

// Retrieve options. A host sets them only if the card has sent a ReadOffer.
inline constexpr std::uint8_t kRetrieveUnchecked = 0x40;  // the card may skip its checksum of the value
inline constexpr std::uint8_t kRetrievePlace = 0x80;      // the card may answer kKvValueLent
// No data was sent. DW0 and DW1 hold a RecordPlace, whose parts the host must return.
inline constexpr Status kKvValueLent = 0x7C0;

inline constexpr std::uint32_t kDriveBlockBytes = 4096;
// The record of a lendable value has its first bytes, a gateway's envelope, at the end of its first block.
// The rest is then aligned, so that a drive can write it straight into a client's buffer.
inline constexpr std::uint32_t kValuePrefixBytes = 64;
// Below this, the extra messages cost as much as the copies that they save.
inline constexpr std::uint32_t kMinLentBytes = kValuePrefixBytes + (256U << 10U);

struct RecordPlace {
  static constexpr unsigned kSizeBits = 26;

  [[nodiscard]] static constexpr RecordPlace decode(std::uint64_t result) noexcept {
    return {result >> kSizeBits, static_cast<std::uint32_t>(result & ((1U << kSizeBits) - 1))};
  }
  // The result is valid only if it decodes to the same place.
  [[nodiscard]] constexpr std::uint64_t encode() const noexcept { return block << kSizeBits | value_bytes; }
  bool operator==(const RecordPlace&) const = default;

  std::uint64_t block{0};  // position in the card, in units of kDriveBlockBytes
  std::uint32_t value_bytes{0};
};

// The state of a host's local reads: on, or the reason why not. A card reports the values up to `buffered`.
enum class LocalReads : std::uint8_t {
  on,
  unsupported,  // a hardware card, or one in memory
  remote,       // on another host or in another network namespace
  buffered,     // the card lacks --direct
  no_io_uring,
  refused,  // the card did not pass its drives, or the host had no resources for them
  stuck,    // reads of a closed connection have not ended
  pending,  // not connected, or waiting for the drives
};

[[nodiscard]] constexpr std::string_view to_string(LocalReads state) noexcept {
  constexpr std::array<std::string_view, 8> names{"on",          "unsupported", "remote", "buffered",
                                                  "no-io-uring", "refused",     "stuck",  ""};
  return names[static_cast<std::size_t>(state)];
}

using Token = std::array<std::byte, 16>;  // random

// Part of Identify Namespace, which only an authenticated host can read. The tokens are set with `on`.
struct ReadOffer {
  static constexpr std::uint64_t kSignature = 0x5344'4145'5256'4B41;  // "AKVREADS"

  std::uint64_t signature{0};
  LocalReads local{};
  std::uint8_t reserved[7]{};
  Token socket{};      // names the card's abstract Unix socket
  Token host_proof{};  // these two are secret, and differ for each controller
  Token card_proof{};
};
static_assert(sizeof(ReadOffer) == 64);

// Messages on the Unix socket. A host opens one connection for each I/O queue, and starts with this.
struct DriveRequest {
  Token host_proof{};
  std::uint16_t cntlid{0};
  std::uint16_t qid{0};
};

// The answer. It carries a read-only descriptor for each drive, in the order of their positions.
struct DriveGrant {
  Token card_proof{};
  std::uint32_t stripe_bytes{0};
};

// One drive's part of a lent record, which the host no longer reads. All later messages are lists of these.
struct ReturnedPart {
  static constexpr std::size_t kMaxPerMessage = 256;

  std::uint64_t block{0};  // of the RecordPlace
  std::uint32_t drive{0};
  std::uint32_t was_read{0};  // 1 if the read succeeded
};

}  // namespace akv::nvme
