// Transport-independent interface to an NVMe-oF submission and completion queue pair.
#pragma once

#include <sys/uio.h>

#include <cstdint>
#include <optional>
#include <span>
#include <string>

#include "fabric/transport_error.hpp"
#include "nvme/command.hpp"

namespace akv::fabric {

enum class Direction : std::uint8_t { none, host_to_controller, controller_to_host };

enum class DigestPolicy : std::uint8_t {
  off,      // not requested
  prefer,   // requested, and used if the target enables it
  require,  // the connection fails unless the target enables it
};

struct Command {
  nvme::Sqe sqe;  // the queue pair sets command id, flags and SGL
  Direction direction{Direction::none};
  std::span<const iovec>
      data{};  // the vectors are copied; the buffers must live until completion or on_closed()
  bool must_be_in_capsule{false};  // ignore the in-capsule size limit (for Connect)
};

struct Response {
  nvme::Cqe cqe;
  std::uint32_t received{0};  // bytes of C2H data received
  bool synthetic{false};      // built from the C2HData SUCCESS flag, so DW0 and DW1 are invalid
  // A C2H data digest did not match. The status is then always an error.
  bool wrong_digest{false};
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
  // The final callback. The socket is closed, no buffer is referenced, and outstanding commands get no
  // response.
  virtual void on_closed(DisconnectReason cause, const std::string& reason) noexcept = 0;

 protected:
  ~QueuePairListener() = default;
};

class QueuePair {
 public:
  virtual ~QueuePair() = default;
  // Starts connecting. May call on_closed() synchronously.
  virtual void start() = 0;
  // Queues a command for the next flush(). `tag` is passed back to on_response(). Returns false if the queue
  // is closed or full, or if the data has more than 8 vectors.
  [[nodiscard]] virtual bool submit(const Command& command, std::uint32_t tag) noexcept = 0;
  // Returns true if a write of this size uses in-capsule data. Larger writes are read only on R2T, which is
  // handled in a later reactor callback than flush().
  [[nodiscard]] virtual bool in_capsule(std::uint32_t bytes) const noexcept = 0;
  // Returns the CID of the outstanding command with this tag, for Abort. Takes linear time.
  [[nodiscard]] virtual std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept = 0;
  // Sends queued PDUs, continuing in the background if the socket is full. May call on_response() and
  // on_closed().
  virtual void flush() noexcept = 0;
  // Calls on_closed() with DisconnectReason::requested, unless already closed.
  virtual void close(const std::string& reason) noexcept = 0;
};

}  // namespace akv::fabric
