// NVMe/TCP target receive path. Buffers headers and reads payloads directly into their destination.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "base/crc32c.hpp"
#include "nvme/pdu.hpp"
#include "nvme/tls_stream.hpp"
#include "softcard/common/value.hpp"

namespace akv::softcard {

class Receiver {
 public:
  enum class Read : std::uint8_t { more, drained, would_block, end, failed };

  // Issues one read covering the expected payload and then the header buffer. Returns `more` if the read
  // filled the buffers, `drained` after a shorter read, and `end` at EOF.
  [[nodiscard]] Read read(nvme::SocketStream stream) noexcept;

  // Returns unconsumed bytes. Valid only while !expecting_data().
  [[nodiscard]] std::span<const std::byte> buffered() const noexcept {
    return buffer_.subspan(begin_, end_ - begin_);
  }
  void consume(std::size_t bytes) noexcept { begin_ += bytes; }

  // Directs the next payload into `to`. `digest` is true if a data digest follows the payload. The payload
  // extends `value_crc`, the checksum of the value's earlier payloads.
  void expect_data(std::span<std::byte> to, bool digest, std::optional<Crc32c> value_crc = {}) noexcept {
    add_inflight(to.data(), to.size(), digest);
    value_crc_ = value_crc;
  }
  // Discards the next payload without allocating memory.
  void skip_data(std::size_t bytes, bool digest) noexcept { add_inflight(nullptr, bytes, digest); }
  // Consumes buffered payload. Returns true once the payload and its digest are complete.
  [[nodiscard]] bool advance_data() noexcept;
  [[nodiscard]] bool expecting_data() const noexcept { return expecting_; }
  // Verifies the digest of the last complete payload.
  [[nodiscard]] nvme::DataDigest digest() const noexcept;
  // Returns the checksum that was passed to expect_data(), extended by the last complete payload.
  [[nodiscard]] std::optional<Crc32c> value_crc() const noexcept { return value_crc_; }

  // Erases the consumed bytes from the buffer, if the card has a maximum age. Call this periodically.
  void erase_consumed() noexcept;

  // Returns true while a PDU is partly received.
  [[nodiscard]] bool partial() const noexcept { return expecting_ || begin_ != end_; }

 private:
  static constexpr std::size_t kBufferBytes = std::size_t{32} << 10U;

  void add_inflight(std::byte* to, std::size_t bytes, bool digest) noexcept;
  void account_data(std::span<const std::byte> chunk) noexcept;

  // The buffer is uninitialized, so most of its pages never become resident on a connection with little
  // traffic.
  SharedBytes memory_{allocate_bytes(kBufferBytes)};
  std::span<std::byte> buffer_{memory_.get(), kBufferBytes};
  std::size_t begin_{0};
  std::size_t end_{0};
  std::size_t used_{0};  // the highest end_ since erase_consumed()

  bool expecting_{false};
  bool with_digest_{false};
  std::byte* destination_{nullptr};  // null while discarding
  std::size_t remaining_{0};         // payload bytes still expected
  std::size_t data_bytes_{0};
  Crc32c crc_;
  std::optional<Crc32c> value_crc_;
  std::array<std::byte, nvme::kDigestBytes> digest_{};
  std::size_t digest_received_{0};
};

}  // namespace akv::softcard
