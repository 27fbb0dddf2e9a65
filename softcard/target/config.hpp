// Software card configuration and protocol limits.
#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "nvme/connect.hpp"
#include "nvme/dhchap.hpp"

#include "eviction/eviction_policy.hpp"
#include "softcard/store/card_layout.hpp"

namespace akv::softcard {

inline constexpr std::uint16_t kMaxQueueEntries = 1024;  // CAP.MQES reports this number minus 1
// NVMe/TCP fixes the in-capsule data limit of admin and Fabrics commands. IOCCSZ does not apply to them.
inline constexpr std::uint32_t kAdminInCapsuleBytes = 8192;
inline constexpr std::uint32_t kMaxH2cDataBytes = 1U << 20U;
// The connectors send values of up to 16 MiB for most models. With their envelopes, such values fit without
// being split into fragments.
inline constexpr std::uint32_t kDefaultMaxValueBytes = 17U << 20U;
// The largest power of two that the length of a keyed SGL descriptor can hold.
inline constexpr std::uint32_t kMaxRdmaTransferBytes = 8U << 20U;
inline constexpr std::uint32_t kNamespaceId = 1;
// A gateway needs an admin queue and one I/O queue per worker. This fits 1,000 gateways of 15 workers.
inline constexpr std::uint32_t kDefaultMaxConnections = 16384;
// Number of connections accepted beyond max_connections, so that the card can still answer their Connect.
inline constexpr std::uint32_t kReservedConnections = 64;
// A local reader is a gateway's I/O queue that uses local reads, and needs one descriptor per drive. This
// limit fits 16 gateways of 32 workers.
inline constexpr std::uint32_t kMaxLocalReaders = 512;
inline constexpr double kDefaultDwpd = 3;
// The wait is long because Linux itself needs a minute to abort a command and reset an NVMe drive.
inline constexpr std::chrono::seconds kDefaultDriveWait{300};

struct CardConfig {
  std::string id;      // host-local name, such as "xdp0"
  std::string serial;  // subsystem serial number, at most 20 characters
  std::string nqn;
  nvme::Uuid uuid{};                         // namespace UUID
  std::uint64_t capacity{0};                 // bytes per drive
  std::vector<std::filesystem::path> files;  // the drives; empty for a card in memory
  // See CardFileSpec for `supplied`, `drive_wait`, `reuse_drives` and `epoch`.
  std::map<std::filesystem::path, SuppliedDrive> supplied;
  std::chrono::seconds drive_wait{kDefaultDriveWait};
  bool reuse_drives{false};
  std::uint64_t epoch{0};
  std::filesystem::path watermark_file;  // holds CardFileSpec::watermark; empty if there is none
  bool direct{false};                    // use O_DIRECT
  std::uint16_t file_readers{8};         // reader threads per drive
  std::uint64_t max_keys{0};             // file store only; 0 derives the limit from the capacity
  double dwpd{kDefaultDwpd};             // rated drive writes per day; reported, but not enforced
  double dwpd_share{1};                  // the fraction of the disks' size that `dwpd` applies to
  std::chrono::seconds share_timeout{kDefaultShareTimeout};
  std::chrono::seconds max_age{0};  // 0: no limit
  std::uint32_t max_value_bytes{kDefaultMaxValueBytes};
  std::uint16_t threads{1};                               // connection threads, including the main thread
  std::uint16_t max_queues{64};                           // I/O queues per controller
  std::uint32_t max_connections{kDefaultMaxConnections};  // limit on established connections
  std::uint32_t max_local_readers{kMaxLocalReaders};      // limits Unix connections, and also local writes
  // In-capsule data limit for I/O queues (IOCCSZ), a multiple of 16. The default fits a 256 KiB block and its
  // envelope.
  std::uint32_t in_capsule_bytes{std::uint32_t{260} << 10U};
  bool require_digests{false};
  nvme::dhchap::ControllerSecrets secrets{};  // without host secrets, any host may connect
  bool allow_plain_tcp{false};                // with host secrets, other hosts may connect without TLS
  std::uint8_t rdma_descriptors{4};           // host buffers per RDMA command (MSDBD)
  std::uint64_t buffer_bytes{std::uint64_t{1} << 30U};  // memory for all values in transit
  std::chrono::milliseconds handshake_timeout{5000};    // from accept to Connect and authentication
  std::chrono::milliseconds stall_timeout{30000};       // per PDU or MiB transferred
};

}  // namespace akv::softcard
