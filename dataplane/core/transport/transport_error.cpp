#include "transport/transport_error.hpp"

#include <cerrno>
#include <system_error>

namespace akv::transport {

DisconnectReason classify_error(int error) noexcept {
  switch (error) {
    case ECONNRESET:
    case ECONNABORTED:
    case EPIPE:
      return DisconnectReason::reset;
    case ECONNREFUSED:
    case EHOSTDOWN:
    case EHOSTUNREACH:
    case ENETDOWN:
    case ENETUNREACH:
    case ETIMEDOUT:
      return DisconnectReason::unreachable;
    case EBADMSG:  // from nvme::TlsStream
      return DisconnectReason::tls_failed;
    default:
      return DisconnectReason::local;
  }
}

TransportError error_from_errno(const std::string& operation, int error) {
  return {operation + ": " + std::generic_category().message(error), std::nullopt, classify_error(error)};
}

}  // namespace akv::transport
