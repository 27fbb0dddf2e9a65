// A software card's vendor-specific extensions of the KV commands (docs/internals/architecture.md).
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "nvme/status.hpp"

namespace akv::nvme {

// Retrieve options. A host sets them only if the card has sent a LocalOffer.
inline constexpr std::uint8_t kRetrieveUnchecked = 0x40;  // the card may skip its checksum of the value
inline constexpr std::uint8_t kRetrievePlace = 0x80;      // the card may answer kKvValueLent
// Status of a Retrieve for which the card sent no data, and instead lends the record: the host reads it from
// the drives. DW0 and DW1 contain a RecordPlace. After reading, the host must send one ReturnedPart for each
// drive that stores a part of the record.
inline constexpr Status kKvValueLent = 0x7C0;

// Exist option. The card's eviction policy counts the command as a read of the value, and not as a lookup.
inline constexpr std::uint8_t kExistAsRead = 0x80;

// Store option. The command transfers no data, and the card copies the value from the ValueSource that the
// host has sent just before the command. The nth such command on a queue belongs to the nth ValueSource.
inline constexpr std::uint8_t kStoreLocal = 0x80;
// Status of a local Store that the card has not started. The host must send the value through the transport.
inline constexpr Status kKvSourceRefused = 0x7C1;
// Status of a local Store whose memory has changed, shrunk or stalled. The card has stored nothing. With any
// other status, the card has stopped reading the memory.
inline constexpr Status kKvSourceLost = 0x7C2;

inline constexpr std::uint32_t kDriveBlockBytes = 4096;
// A record that can be lent stores this many leading bytes of the value (the gateway's envelope) at the end
// of its first drive block. The remaining bytes are then block-aligned, so a drive can transfer them directly
// into a client's buffer.
inline constexpr std::uint32_t kValuePrefixBytes = 64;
// Size of the smallest value that is read or written locally. For smaller values, the extra messages take as
// long as the copies that they avoid.
inline constexpr std::uint32_t kMinLentBytes = kValuePrefixBytes + (256U << 10U);

// The location of a lent record, and the size of its value.
struct RecordPlace {
  static constexpr unsigned kSizeBits = 26;

  [[nodiscard]] static constexpr RecordPlace decode(std::uint64_t result) noexcept {
    return {result >> kSizeBits, static_cast<std::uint32_t>(result & ((1U << kSizeBits) - 1))};
  }
  // Packs the fields for DW0 and DW1. A field can overflow its bits, so the result is valid only if decode()
  // returns the same RecordPlace.
  [[nodiscard]] constexpr std::uint64_t encode() const noexcept { return block << kSizeBits | value_bytes; }
  bool operator==(const RecordPlace&) const = default;

  std::uint64_t block{0};  // position in the card, in units of kDriveBlockBytes
  std::uint32_t value_bytes{0};
};

// The state of a host's local reads: `on`, or the reason why they are off. A card reports only the values
// from `on` to `buffered`, and the host determines the later values itself.
enum class LocalReads : std::uint8_t {
  on,
  unsupported,  // a hardware card, or a memory-backed software card
  remote,       // the card is on another host or in another network namespace
  buffered,     // the card runs without --direct
  no_locks,     // see LocalOffer::lacks_locks
  refused,      // the card did not pass its drives, or the host had no resources for them
  stuck,        // drive reads of a closed connection have not completed
  pending,      // not connected, or waiting for the drives
};

[[nodiscard]] constexpr std::string_view to_string(LocalReads state) noexcept {
  constexpr std::array<std::string_view, 8> names{"on",       "unsupported", "remote", "buffered",
                                                  "no-locks", "refused",     "stuck",  ""};
  return names[static_cast<std::size_t>(state)];
}

using Token = std::array<std::byte, 16>;  // random

// A card's offer of local reads and writes. It is part of the Identify Namespace data, which only an
// authenticated host can read. On the Unix socket, the host identifies itself by sending `host_proof`, and
// the card by sending `card_proof`. The three tokens are set only if `local` is `on`.
struct LocalOffer {
  static constexpr std::uint64_t kSignature = 0x5344'4145'5256'4B41;  // "AKVREADS"

  std::uint64_t signature{0};
  LocalReads local{};
  // 1 while a drive refuses the locks that lent records need. The card then offers only local writes.
  std::uint8_t lacks_locks{0};
  std::uint8_t reserved[6]{};
  Token socket{};      // name of the card's abstract Unix socket
  Token host_proof{};  // both proofs are secret, and differ for each controller
  Token card_proof{};
};
static_assert(sizeof(LocalOffer) == 64);

// The host's first message on the card's Unix socket, which requests the drives. A host opens one connection
// for each I/O queue.
struct DriveRequest {
  Token host_proof{};
  std::uint16_t cntlid{0};
  std::uint16_t qid{0};
};

// The card's reply to a DriveRequest. It carries a read-only descriptor for each drive, ordered by drive
// index.
struct DriveGrant {
  Token card_proof{};
  std::uint32_t stripe_bytes{0};
};

// The host's message that locates the value of a local Store. The value consists of `prefix`, followed by
// bytes of a file in shared memory.
//
// The first attached descriptor is that file, opened read-only. The others are the write ends of two pipes:
// the fence of this Store, and the fence of the gateway (arena/fence.hpp). The card closes all three after
// its last access to the file, which tells the gateway, or its clients if it has died, that the bytes may be
// reused.
struct ValueSource {
  static constexpr std::size_t kDescriptors = 3;

  std::array<std::byte, kValuePrefixBytes> prefix{};
  std::uint64_t offset{0};  // position in the file, in bytes
  std::uint32_t crc{0};     // CRC-32C of the whole value, including `prefix`
  std::uint32_t reserved{0};
};

// Reports that the host has finished reading one drive's part of a lent record. After the DriveRequest, every
// message without descriptors is an array of ReturnedPart.
struct ReturnedPart {
  static constexpr std::size_t kMaxPerMessage = 256;

  std::uint64_t block{0};  // RecordPlace::block of the lent record
  std::uint32_t drive{0};
  std::uint32_t was_read{0};  // 1 if the read succeeded
};

}  // namespace akv::nvme
