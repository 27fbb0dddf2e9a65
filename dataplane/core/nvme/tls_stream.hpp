// TLS 1.3 with a pre-shared key on a non-blocking TCP socket (NVMe TCP Transport 1.0, 3.6.1).
#pragma once

#include <sys/types.h>
#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/process_memory.hpp"
#include "nvme/pdu.hpp"
#include "nvme/tls_psk.hpp"

struct ssl_st;

namespace akv::nvme {

// The C2HTermReq with which a software card refuses plain TCP. It marks the first byte of the ICReq as
// unsupported.
inline constexpr FatalError kTlsRequired{FatalStatus::unsupported_parameter, 0};

// OpenSSL encrypts and decrypts one record of at most 16 KiB at a time. The stream stages many records per
// system call, because one call per record costs half as much CPU time again. The staging buffers come out of
// the socket's share of memory, and exist only while they hold data.
class TlsStream {
 public:
  // The memory of a connection beyond its SocketShare: OpenSSL's state with one record in each direction, and
  // the smallest staging buffers.
  static constexpr std::uint64_t kStateBytes = std::uint64_t{96} << 10U;
  // The first byte of a TLS connection. A plain connection starts with an ICReq, whose first byte is 0.
  static constexpr std::byte kHandshakeRecord{22};
  // The keys are replaced after this many records. AES-GCM is safe for 2^24.5 records (RFC 8446, 5.5).
  static constexpr std::uint64_t kRecordsPerKey = std::uint64_t{1} << 20U;

  enum class Handshake : std::uint8_t {
    done,
    waiting,    // for input, or for flush() while has_output()
    wrong_key,  // the other side uses TLS, but with another key or identity
    closed,     // the connection ended without an alert, so the cause is unknown
    failed,     // the other side does not use TLS, or the handshake is invalid
  };

  // Both constructors throw std::bad_alloc or std::runtime_error if OpenSSL fails. `share` must outlive the
  // stream.
  //
  // Creates the host's side.
  TlsStream(int socket, SocketShare& share, HostPsk psk);
  // Creates the subsystem's side, which accepts each of `psks` from every host. `psks` must not be empty.
  TlsStream(int socket, SocketShare& share, std::vector<ConfiguredPsk> psks, std::string subsystem_nqn);
  ~TlsStream();
  TlsStream(const TlsStream&) = delete;
  TlsStream& operator=(const TlsStream&) = delete;

  // Continues the handshake. After `done`, the stream may already have input.
  [[nodiscard]] Handshake handshake() noexcept;
  // Returns true once the subsystem has accepted the host's key, and so has started the key exchange.
  [[nodiscard]] bool has_agreed_on_key() const noexcept;
  // Describes why handshake() failed, or why a call failed with EBADMSG.
  [[nodiscard]] const char* error() const noexcept { return error_; }

  // Like readv(), but fails with EBADMSG if a record is invalid or the other side reports an error. Reads the
  // socket only if has_input() is false.
  [[nodiscard]] ssize_t read(std::span<const iovec> vectors) noexcept;
  // Returns true if the stream has received data that read() has not processed. The socket does not become
  // readable for that data.
  [[nodiscard]] bool has_input() const noexcept;

  // Like sendmsg(). The last bytes that the call accepts may remain in the stream for flush().
  [[nodiscard]] ssize_t send(std::span<const iovec> vectors) noexcept;
  // Sends the remaining bytes. If that is not possible, returns false and sets errno.
  [[nodiscard]] bool flush() noexcept;
  [[nodiscard]] bool has_output() const noexcept { return !output_.empty(); }

  void set_records_per_key(std::uint64_t records) noexcept { records_per_key_ = records; }

 private:
  struct Callbacks;

  // Encrypted bytes between OpenSSL and the socket.
  struct Staging {
    std::unique_ptr<std::byte[]> memory;
    std::size_t capacity{0};
    std::size_t begin{0};
    std::size_t end{0};

    [[nodiscard]] bool empty() const noexcept { return begin == end; }
    [[nodiscard]] std::size_t room() const noexcept { return capacity - end; }
    // Allocates the memory unless it exists. On failure, returns false and sets errno.
    [[nodiscard]] bool allocate(std::size_t bytes) noexcept;
  };

  void create_session();
  [[nodiscard]] Handshake try_handshake();
  [[nodiscard]] ssize_t receive(std::size_t capacity) noexcept;
  [[nodiscard]] bool write_record(std::span<const std::byte> data) noexcept;
  [[nodiscard]] int take_error() noexcept;

  const int socket_;
  const SocketShare& share_;
  const std::optional<HostPsk> host_psk_;      // set only on the host's side
  std::vector<ConfiguredPsk> subsystem_psks_;  // the handshake tries the last key first
  const std::string subsystem_nqn_;
  std::unique_ptr<ssl_st, void (*)(ssl_st*)> ssl_;
  Staging input_;
  Staging output_;
  std::uint64_t records_{0};  // in both directions, since the keys were last replaced
  std::uint64_t records_per_key_{kRecordsPerKey};
  const char* error_{""};
};

// The byte stream of an NVMe/TCP connection: a socket, or TLS on that socket. The methods are TlsStream's.
class SocketStream {
 public:
  // NOLINTNEXTLINE(google-explicit-constructor): a socket alone is a stream.
  SocketStream(int socket, TlsStream* tls = nullptr) noexcept : socket_(socket), tls_(tls) {}

  [[nodiscard]] ssize_t read(std::span<const iovec> vectors) const noexcept;
  [[nodiscard]] bool has_input() const noexcept { return tls_ != nullptr && tls_->has_input(); }
  [[nodiscard]] ssize_t send(std::span<const iovec> vectors) const noexcept;
  [[nodiscard]] bool flush() const noexcept { return tls_ == nullptr || tls_->flush(); }
  [[nodiscard]] bool has_output() const noexcept { return tls_ != nullptr && tls_->has_output(); }

 private:
  int socket_;
  TlsStream* tls_;
};

}  // namespace akv::nvme
