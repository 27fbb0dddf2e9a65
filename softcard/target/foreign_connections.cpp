#include "softcard/target/foreign_connections.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <unistd.h>

#include <array>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <sstream>
#include <stdexcept>
#include <string>

namespace akv::softcard {
namespace {

// /proc prints an IP address as 32-bit words in the host's byte order.
std::string proc_words(const void* address, std::size_t bytes) {
  std::string text;
  for (std::size_t offset = 0; offset < bytes; offset += sizeof(std::uint32_t)) {
    std::uint32_t word = 0;
    std::memcpy(&word, static_cast<const char*>(address) + offset, sizeof word);
    std::array<char, 9> digits{};
    std::snprintf(digits.data(), digits.size(), "%08X", word);
    text += digits.data();
  }
  return text;
}

std::string proc_host(const Address& address) {
  if (address.family() == AF_INET)
    return proc_words(&reinterpret_cast<const sockaddr_in*>(address.get())->sin_addr, sizeof(in_addr));
  return proc_words(&reinterpret_cast<const sockaddr_in6*>(address.get())->sin6_addr, sizeof(in6_addr));
}

// `local` has the form HOST:PORT. An IPv6 socket can accept IPv4 connections, under a mapped address.
bool is_same_endpoint(const std::string& local, const Address& address) {
  static const std::string mapped_prefix = proc_host(Address("::ffff:0.0.0.0", 0)).substr(0, 24);
  const std::size_t colon = local.find(':');
  if (std::stoul(local.substr(colon + 1), nullptr, 16) != address.port()) return false;
  const std::string host = local.substr(0, colon);
  const std::string own = proc_host(address);
  const bool is_wildcard = own.find_first_not_of('0') == std::string::npos;
  return is_wildcard || host == own || host == mapped_prefix + own;
}

}  // namespace

void refuse_foreign_connections(const Address& address) {
  for (const char* const path : {"/proc/self/net/tcp", "/proc/self/net/tcp6"}) {
    std::ifstream table(path);
    std::string line;
    std::getline(table, line);  // the heading
    while (std::getline(table, line)) {
      std::istringstream fields(line);
      std::string ignored;
      std::string local;
      int state = 0;
      uid_t owner = 0;
      std::uint64_t inode = 0;  // 0 while no process has the connection
      fields >> ignored >> local >> ignored >> std::hex >> state >> std::dec;
      fields >> ignored >> ignored >> ignored >> owner >> ignored >> inode;
      const bool is_foreign = state == TCP_ESTABLISHED && inode != 0 && owner != ::geteuid();
      if (!is_foreign || !is_same_endpoint(local, address)) continue;
      throw std::runtime_error("user " + std::to_string(owner) + " holds a connection that it accepted at " +
                               address.short_text() +
                               ", and could pose as this card; end that process, which " +
                               "`ss -tnp sport = " + std::to_string(address.port()) + "` shows");
    }
  }
}

}  // namespace akv::softcard
