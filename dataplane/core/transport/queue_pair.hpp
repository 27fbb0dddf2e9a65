// Transport-independent interface to an NVMe-oF submission and completion queue pair.
#pragma once

#include <sys/uio.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/address.hpp"
#include "base/dma_memory.hpp"
#include "base/reactor.hpp"
#include "base/shared_location.hpp"
#include "base/socket_options.hpp"
#include "nvme/command.hpp"
#include "nvme/tls_psk.hpp"
#include "transport/iovec_list.hpp"
#include "transport/transport_error.hpp"

namespace akv::transport {

enum class Direction : std::uint8_t { none, host_to_controller, controller_to_host };

enum class DigestPolicy : std::uint8_t {
  off,      // not requested
  prefer,   // requested, and used if the target enables it
  require,  // the connection fails unless the target enables it
};

// A host's settings for DH-HMAC-CHAP and TLS with one target. Secrets are in DHHC-1 format.
struct Authentication {
  std::string host_secret{};  // if empty, neither the host nor the target is authenticated
  std::string ctrl_secret{};  // optional; for targets that have their own controller secret
  bool insecure_skip_verify{false};
  bool allow_plain_tcp{false};
  nvme::PskIdentity psk_identity{};

  // Returns the secrets with which the target may prove its identity: the secret derived from `host_secret`,
  // and `ctrl_secret` if set. The result is empty if no proof is required. Throws std::invalid_argument if
  // `host_secret` is malformed.
  [[nodiscard]] std::vector<std::string> target_secrets() const;
};

struct QueuePairConfig {
  Address address;
  std::chrono::milliseconds connect_timeout{3000};
  std::uint16_t qid{0};                           // 0 is the admin queue
  std::uint16_t cntlid{0};                        // I/O queues only
  std::uint32_t depth{32};                        // commands outstanding, 1..1023
  std::uint32_t in_capsule_bytes{0};              // the target's in-capsule data limit, from IOCCSZ
  std::uint8_t max_sgl_descriptors{1};            // MSDBD; 0 means no limit
  std::uint32_t sgl_support{0};                   // SGLS
  DigestPolicy header_digest{DigestPolicy::off};  // TCP only
  DigestPolicy data_digest{DigestPolicy::off};    // TCP only
  Authentication authentication{};
  bool tls{false};  // TCP only; chosen by make_admin_queue_pair()
};

// The part of a Store's data that follows the value's prefix, if that part lies in shared memory.
struct SharedPayload {
  SharedLocation location;
  std::uint32_t crc{0};  // CRC-32C
};

struct Command {
  nvme::Sqe sqe;  // the queue pair sets command id, flags and SGL
  Direction direction{Direction::none};
  std::span<const iovec>
      data{};  // the vectors are copied; the buffers must live until completion or on_closed()
  bool must_be_in_capsule{false};         // ignore the in-capsule size limit (for Connect)
  bool local{false};                      // a Retrieve that LocalQueuePair may read from the drives
  std::optional<SharedPayload> shared{};  // set for a Store that LocalQueuePair may pass by reference
};

// How a command's data has travelled.
enum class DataPath : std::uint8_t { transport, local, transport_after_local_failure };

struct Response {
  nvme::Cqe cqe;
  // Bytes of C2H data received. Empty if the transport cannot tell, as with RDMA writes.
  std::optional<std::uint32_t> received{};
  bool synthetic{false};  // built from the C2HData SUCCESS flag, so DW0 and DW1 are invalid
  // A C2H data digest did not match. The status is then always an error.
  bool wrong_digest{false};
  DataPath path{DataPath::transport};
};

// Callbacks run on the queue pair's thread. They may call submit() and close() unless noted, but must not
// destroy the queue pair.
class QueuePairListener {
 public:
  // The transport is up: commands may be submitted, Connect first.
  virtual void on_open() noexcept = 0;
  // Progress callback: the first `bytes` of C2H data are in the buffer, with the digest not yet verified.
  // Must not call submit() or close().
  virtual void on_data_received(std::uint32_t /*tag*/, std::uint32_t /*bytes*/) noexcept {}
  virtual void on_response(std::uint32_t tag, const Response& response) noexcept = 0;
  // The final callback. The connection is closed, no buffer is referenced, and outstanding commands get no
  // response.
  virtual void on_closed(DisconnectReason cause, const std::string& reason) noexcept = 0;

 protected:
  ~QueuePairListener() = default;
};

class QueuePair;
using QueuePairFactory =
    std::function<std::shared_ptr<QueuePair>(Reactor&, const QueuePairConfig&, QueuePairListener&)>;

// A controller that a driver such as SPDK has connected, authenticated and enabled by itself. The driver also
// handles the controller's asynchronous events.
struct AttachedController {
  std::uint64_t cap{0};            // the CAP property
  std::uint16_t io_queues{0};      // granted by the controller
  QueuePairFactory make_io_queue;  // thread-safe; its queue pairs send their own Connect before on_open()
};

// Used only on the thread of its reactor. The reactor and the listener must outlive it.
class QueuePair {
 public:
  virtual ~QueuePair() = default;
  // Starts connecting. May call on_closed() synchronously.
  virtual void start() = 0;
  // Queues a command for the next flush(). `tag` is passed back to on_response(). Returns false if the queue
  // is closed or full, or if the data has more than max_vectors() vectors.
  [[nodiscard]] virtual bool submit(const Command& command, std::uint32_t tag) noexcept = 0;
  // Returns true if the caller may modify the data of a write of `bytes` until the reactor callback that
  // calls flush() returns, because the transport reads the data only later. If false, the data must be final
  // before submit().
  [[nodiscard]] virtual bool reads_data_later(std::uint32_t /*bytes*/) const noexcept { return false; }
  // Returns the number of vectors that one command may have. Valid after on_open().
  [[nodiscard]] virtual std::size_t max_vectors() const noexcept { return kMaxVectors; }
  // Returns the domain in which I/O buffers should be registered, or null if any memory will do. Valid after
  // on_open().
  [[nodiscard]] virtual DmaDomain* dma_domain() const noexcept { return nullptr; }
  [[nodiscard]] virtual LinkStats link_stats() const noexcept { return {}; }
  // For an admin queue, returns true if the connection uses TLS. Valid after on_open().
  [[nodiscard]] virtual bool uses_tls() const noexcept { return false; }
  // Returns the queue's ID if the driver has chosen it, or else nullopt. Valid after on_open().
  [[nodiscard]] virtual std::optional<std::uint16_t> driver_qid() const noexcept { return std::nullopt; }
  // Returns the CID of the outstanding command with this tag, for Abort. Returns nullopt if there is no such
  // command, or if the driver does not expose CIDs. Takes linear time.
  [[nodiscard]] virtual std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept = 0;
  // Asks the driver to abort a command for which command_id() returns nothing.
  virtual void abort(std::uint32_t /*tag*/) noexcept {}
  // For an admin queue, returns the controller that the driver has initialized. Returns null if the caller
  // must initialize the controller. Valid after on_open().
  [[nodiscard]] virtual const AttachedController* attached() const noexcept { return nullptr; }
  // Sends queued PDUs, continuing in the background if the socket is full. May call on_response() and
  // on_closed().
  virtual void flush() noexcept = 0;
  // Closes the connection and calls on_closed() with DisconnectReason::requested, unless the connection is
  // already closed. An I/O queue may defer on_closed() until the device has stopped using the commands'
  // buffers.
  virtual void close(const std::string& reason) noexcept = 0;
};

// Creates a queue pair for the transport of config.address. It connects on start(). Throws
// std::invalid_argument for a malformed DH-HMAC-CHAP secret, or for NQNs that are too long for TLS.
[[nodiscard]] std::shared_ptr<QueuePair> make_queue_pair(Reactor& reactor, const QueuePairConfig& config,
                                                         QueuePairListener& listener);

}  // namespace akv::transport
