// NVMe/TCP transport addresses.
#pragma once

#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>

namespace akv::fabric {

// A numeric socket address. The data path never resolves host names.
class TcpAddress {
 public:
  // `traddr` is an IPv4 or IPv6 literal without brackets, with %scope if link-local. `trsvcid` is a decimal
  // port. Throws std::invalid_argument if either is invalid.
  TcpAddress(std::string_view traddr, std::string_view trsvcid);

  [[nodiscard]] const sockaddr* get() const noexcept { return reinterpret_cast<const sockaddr*>(&storage_); }
  [[nodiscard]] socklen_t size() const noexcept { return size_; }
  [[nodiscard]] int family() const noexcept { return storage_.ss_family; }
  // Returns a URL such as "tcp://127.0.0.11:4420" or "tcp://[fd00::1]:4420".
  [[nodiscard]] const std::string& text() const noexcept { return text_; }

 private:
  sockaddr_storage storage_{};
  socklen_t size_{0};
  std::string text_;
};

}  // namespace akv::fabric
