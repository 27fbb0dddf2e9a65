// NVMe-oF transport addresses.
#pragma once

#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>

namespace akv::transport {

enum class Transport : std::uint8_t { tcp, rdma };

// Accepts "tcp" and "rdma". Throws std::invalid_argument for any other name.
[[nodiscard]] Transport parse_transport(std::string_view name);

// A transport and a numeric socket address. The data path never resolves host names.
class Address {
 public:
  // `traddr` is an IPv4 or IPv6 literal without brackets, with %scope if link-local. `trsvcid` is a decimal
  // port. Throws std::invalid_argument if either is invalid.
  Address(std::string_view traddr, std::string_view trsvcid, Transport transport = Transport::tcp);

  [[nodiscard]] Transport transport() const noexcept { return transport_; }
  [[nodiscard]] const sockaddr* get() const noexcept { return reinterpret_cast<const sockaddr*>(&storage_); }
  [[nodiscard]] socklen_t size() const noexcept { return size_; }
  [[nodiscard]] int family() const noexcept { return storage_.ss_family; }
  // Returns a URL such as "tcp://127.0.0.11:4420" or "rdma://[fd00::1]:4420".
  [[nodiscard]] const std::string& text() const noexcept { return text_; }

 private:
  Transport transport_;
  sockaddr_storage storage_{};
  socklen_t size_{0};
  std::string text_;
};

}  // namespace akv::transport
