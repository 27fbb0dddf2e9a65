#include "nvme/tls_stream.hpp"

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <new>
#include <stdexcept>
#include <utility>

#include "base/erasure.hpp"

namespace akv::nvme {
namespace {

constexpr std::size_t kRecordBytes = SSL3_RT_MAX_PLAIN_LENGTH;
// Room for one encrypted record, and for a KeyUpdate that may precede it.
constexpr std::size_t kRecordRoom = kRecordBytes + 512;
// The limit for all that the other side sends during the handshake, which needs about 2 KiB.
constexpr std::size_t kHandshakeBytes = std::size_t{16} << 10U;
constexpr std::array<unsigned char, 2> kAes128GcmSha256{0x13, 0x01};

// Divides vectors into the contents of records. Short pieces share a record, because encrypting a record
// costs far more than copying a PDU's header.
class RecordSplitter {
 public:
  explicit RecordSplitter(std::span<const iovec> vectors) noexcept : vectors_(vectors) {}
  ~RecordSplitter() { erase_used_buffer(joined_); }
  RecordSplitter(const RecordSplitter&) = delete;
  RecordSplitter& operator=(const RecordSplitter&) = delete;

  // Returns an empty span at the end. The result is valid until the next call.
  [[nodiscard]] std::span<const std::byte> next() noexcept {
    if (!vectors_.empty() && vectors_.front().iov_len - offset_ >= kRecordBytes) return take(kRecordBytes);
    std::size_t bytes = 0;
    while (!vectors_.empty() && bytes < kRecordBytes) {
      const auto piece = take(kRecordBytes - bytes);
      std::ranges::copy(piece, joined_.begin() + bytes);
      bytes += piece.size();
    }
    return std::span(joined_).first(bytes);
  }

 private:
  [[nodiscard]] std::span<const std::byte> take(std::size_t limit) noexcept {
    const iovec& vector = vectors_.front();
    const std::span piece(static_cast<const std::byte*>(vector.iov_base) + offset_,
                          std::min(limit, vector.iov_len - offset_));
    offset_ += piece.size();
    if (offset_ == vector.iov_len) {
      vectors_ = vectors_.subspan(1);
      offset_ = 0;
    }
    return piece;
  }

  std::span<const iovec> vectors_;
  std::size_t offset_{0};  // in the first vector
  std::array<std::byte, kRecordBytes> joined_;
};

}  // namespace

// The functions that OpenSSL calls. They must not throw.
struct TlsStream::Callbacks {
  static TlsStream& stream_of(BIO* bio) noexcept { return *static_cast<TlsStream*>(BIO_get_data(bio)); }

  static int read(BIO* bio, char* to, int wanted) noexcept {
    Staging& input = stream_of(bio).input_;
    BIO_clear_retry_flags(bio);
    if (input.empty()) {
      BIO_set_retry_read(bio);
      return -1;
    }
    const std::size_t bytes = std::min(static_cast<std::size_t>(wanted), input.end - input.begin);
    std::memcpy(to, input.memory.get() + input.begin, bytes);
    input.begin += bytes;
    return static_cast<int>(bytes);
  }

  // send() has made room for its record, so only an alert can fail to fit.
  static int write(BIO* bio, const char* from, int bytes) noexcept {
    Staging& output = stream_of(bio).output_;
    const auto size = static_cast<std::size_t>(bytes);
    if (!output.allocate(kHandshakeBytes) || output.room() < size) return -1;
    std::memcpy(output.memory.get() + output.end, from, size);
    output.end += size;
    return bytes;
  }

  static long control(BIO* /*bio*/, int command, long /*number*/, void* /*pointer*/) noexcept {
    return command == BIO_CTRL_FLUSH ? 1 : 0;
  }

  // Returns the key in the form that OpenSSL expects, or null if OpenSSL fails.
  static SSL_SESSION* make_session(SSL* ssl, const dhchap::Bytes& key) noexcept {
    const auto* const bytes = reinterpret_cast<const unsigned char*>(key.data());
    SSL_SESSION* const session = SSL_SESSION_new();
    if (session != nullptr && SSL_SESSION_set1_master_key(session, bytes, key.size()) == 1 &&
        SSL_SESSION_set_cipher(session, SSL_CIPHER_find(ssl, kAes128GcmSha256.data())) == 1 &&
        SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1) {
      return session;
    }
    SSL_SESSION_free(session);
    return nullptr;
  }

  static int offer_key(SSL* ssl, const EVP_MD* /*hash*/, const unsigned char** name, std::size_t* name_bytes,
                       SSL_SESSION** session) noexcept {
    const HostPsk& psk = *stream_of(SSL_get_rbio(ssl)).host_psk_;
    *name = reinterpret_cast<const unsigned char*>(psk.identity.data());
    *name_bytes = psk.identity.size();
    *session = make_session(ssl, psk.key);
    return *session != nullptr ? 1 : 0;
  }

  // OpenSSL asks for each identity that the host offers. If none has a key, the handshake fails, because the
  // subsystem has no certificate.
  static int find_key(SSL* ssl, const unsigned char* name, std::size_t name_bytes,
                      SSL_SESSION** session) noexcept {
    const TlsStream& stream = stream_of(SSL_get_rbio(ssl));
    const std::string_view text(reinterpret_cast<const char*>(name), name_bytes);
    try {
      const auto identity = PskIdentity::parse(text, stream.subsystem_nqn_);
      *session =
          identity ? make_session(ssl, stream.subsystem_psks_.back().for_host(*identity).key) : nullptr;
      return 1;
    } catch (const std::exception&) {  // out of memory; the handshake fails with an internal error
      return 0;
    }
  }

  static BIO_METHOD* make_method() {
    BIO_METHOD* const method = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "akv");
    if (method == nullptr) throw std::bad_alloc();
    BIO_meth_set_read(method, read);
    BIO_meth_set_write(method, write);
    BIO_meth_set_ctrl(method, control);
    return method;
  }

  static SSL_CTX* make_context() {
    SSL_CTX* const context = SSL_CTX_new(TLS_method());
    if (context == nullptr || SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) != 1 ||
        SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") != 1) {
      SSL_CTX_free(context);
      throw std::runtime_error("OpenSSL does not offer TLS 1.3 with TLS_AES_128_GCM_SHA256");
    }
    SSL_CTX_set_num_tickets(context, 0);
    SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_psk_use_session_callback(context, offer_key);
    SSL_CTX_set_psk_find_session_callback(context, find_key);
    return context;
  }
};

bool TlsStream::Staging::allocate(std::size_t bytes) noexcept {
  if (memory) return true;
  memory.reset(new (std::nothrow) std::byte[bytes]);
  if (!memory) {
    errno = ENOMEM;
    return false;
  }
  capacity = bytes;
  return true;
}

TlsStream::TlsStream(int socket, SocketShare& share, HostPsk psk)
    : socket_(socket), share_(share), host_psk_(std::move(psk)), ssl_(nullptr, SSL_free) {
  share.reserve_staging(socket);
  create_session();
}

TlsStream::TlsStream(int socket, SocketShare& share, std::vector<ConfiguredPsk> psks,
                     std::string subsystem_nqn)
    : socket_(socket),
      share_(share),
      subsystem_psks_(std::move(psks)),
      subsystem_nqn_(std::move(subsystem_nqn)),
      ssl_(nullptr, SSL_free) {
  share.reserve_staging(socket);
  create_session();
}

TlsStream::~TlsStream() = default;

void TlsStream::create_session() {
  // Neither object is ever freed, because workers may still run while the process exits.
  static SSL_CTX* const context = Callbacks::make_context();
  static const BIO_METHOD* const method = Callbacks::make_method();
  ssl_.reset(SSL_new(context));
  BIO* const bio = ssl_ ? BIO_new(method) : nullptr;
  if (bio == nullptr) throw std::bad_alloc();
  if (erases_used_buffers) SSL_set_options(ssl_.get(), SSL_OP_CLEANSE_PLAINTEXT);
  BIO_set_data(bio, this);
  BIO_set_init(bio, 1);
  SSL_set_bio(ssl_.get(), bio, bio);
  if (host_psk_) {
    SSL_set_connect_state(ssl_.get());
  } else {
    SSL_set_accept_state(ssl_.get());
  }
}

TlsStream::Handshake TlsStream::handshake() noexcept {
  const ssize_t received = receive(kHandshakeBytes);
  if (received == 0 || (received < 0 && errno != EAGAIN)) {
    const bool is_too_long = received < 0 && errno == EMSGSIZE;
    error_ = is_too_long ? "the handshake is too long" : "the connection was closed";
    return is_too_long ? Handshake::failed : Handshake::closed;
  }
  Handshake result = Handshake::failed;
  try {
    result = try_handshake();
  } catch (const std::bad_alloc&) {
    error_ = "out of memory";
  }
  // If the connection is lost, the next read reports the error.
  [[maybe_unused]] const bool flushed = flush();
  if (result == Handshake::done && input_.empty()) input_ = {};
  return result;
}

TlsStream::Handshake TlsStream::try_handshake() {
  for (;;) {
    ERR_clear_error();
    const int result = SSL_do_handshake(ssl_.get());
    if (result == 1) {
      if (has_agreed_on_key()) return Handshake::done;
      error_ = "the other side presented a certificate instead of the key";
      return Handshake::wrong_key;
    }
    if (SSL_get_error(ssl_.get(), result) == SSL_ERROR_WANT_READ) return Handshake::waiting;
    const int reason = take_error();
    const bool is_other_key = reason == SSL_R_BINDER_DOES_NOT_VERIFY;
    if (!is_other_key || subsystem_psks_.size() <= 1) {
      const bool is_alert = reason >= SSL_AD_REASON_OFFSET && reason <= SSL_AD_REASON_OFFSET + UINT8_MAX;
      return is_other_key || is_alert ? Handshake::wrong_key : Handshake::failed;
    }
    // In version 0, all of a host's keys have the same identity. While a secret is rotated, the subsystem
    // therefore tries its next key on the same ClientHello.
    subsystem_psks_.pop_back();
    input_.begin = 0;
    output_ = {};
    create_session();
  }
}

bool TlsStream::has_agreed_on_key() const noexcept {
  return SSL_session_reused(ssl_.get()) == 1;
}

// Appends to `input_`, and returns the result of recv().
ssize_t TlsStream::receive(std::size_t capacity) noexcept {
  if (!input_.allocate(capacity)) return -1;
  if (input_.room() == 0) {
    errno = EMSGSIZE;
    return -1;
  }
  const ssize_t received = ::recv(socket_, input_.memory.get() + input_.end, input_.room(), MSG_DONTWAIT);
  if (received > 0) input_.end += static_cast<std::size_t>(received);
  return received;
}

bool TlsStream::has_input() const noexcept {
  return !input_.empty() || SSL_pending(ssl_.get()) > 0;
}

ssize_t TlsStream::read(std::span<const iovec> vectors) noexcept {
  if (!has_input()) {
    if (const ssize_t received = receive(share_.staging_bytes()); received <= 0) {
      input_ = {};
      return received;
    }
  }
  ERR_clear_error();
  std::size_t total = 0;
  int status = SSL_ERROR_NONE;
  for (const iovec& vector : vectors) {
    for (std::size_t done = 0; done < vector.iov_len && status == SSL_ERROR_NONE; ++records_) {
      std::size_t bytes = 0;
      if (SSL_read_ex(ssl_.get(), static_cast<std::byte*>(vector.iov_base) + done, vector.iov_len - done,
                      &bytes) != 1) {
        status = SSL_get_error(ssl_.get(), 0);
      }
      done += bytes;
      total += bytes;
    }
  }
  if (input_.empty()) input_ = {};
  if (status == SSL_ERROR_ZERO_RETURN) return 0;
  if (status != SSL_ERROR_NONE && status != SSL_ERROR_WANT_READ) {
    static_cast<void>(take_error());
    // Send the alert, so that the other side can report the cause too.
    [[maybe_unused]] const bool flushed = flush();
    errno = EBADMSG;
    return -1;
  }
  errno = EAGAIN;
  return total > 0 ? static_cast<ssize_t>(total) : -1;
}

ssize_t TlsStream::send(std::span<const iovec> vectors) noexcept {
  if (!flush()) return -1;
  RecordSplitter splitter(vectors);
  std::size_t total = 0;
  for (auto record = splitter.next(); !record.empty(); record = splitter.next()) {
    if (output_.room() < kRecordRoom && !flush()) break;
    if (!write_record(record)) return -1;
    total += record.size();
  }
  return flush() || errno == EAGAIN ? static_cast<ssize_t>(total) : -1;
}

// Encrypts `data` into `output_`. On failure, returns false and sets errno.
bool TlsStream::write_record(std::span<const std::byte> data) noexcept {
  if (!output_.allocate(share_.staging_bytes() / kRecordBytes * kRecordRoom)) return false;
  if (++records_ >= records_per_key_) {
    records_ = 0;
    // The other side is asked to replace its key too, because SPDK never does so by itself.
    SSL_key_update(ssl_.get(), SSL_KEY_UPDATE_REQUESTED);
  }
  if (SSL_write(ssl_.get(), data.data(), static_cast<int>(data.size())) > 0) return true;
  static_cast<void>(take_error());
  errno = EBADMSG;
  return false;
}

bool TlsStream::flush() noexcept {
  while (!output_.empty()) {
    const ssize_t sent = ::send(socket_, output_.memory.get() + output_.begin, output_.end - output_.begin,
                                MSG_NOSIGNAL | MSG_DONTWAIT);
    if (sent < 0) return false;
    output_.begin += static_cast<std::size_t>(sent);
  }
  output_ = {};
  return true;
}

// Moves the first error from this thread's queue in OpenSSL to error(), and returns its reason code.
int TlsStream::take_error() noexcept {
  const unsigned long code = ERR_get_error();
  ERR_clear_error();
  const char* const text = ERR_reason_error_string(code);
  error_ = text != nullptr ? text : "unknown error";
  return ERR_GET_REASON(code);
}

ssize_t SocketStream::read(std::span<const iovec> vectors) const noexcept {
  if (tls_ != nullptr) return tls_->read(vectors);
  return ::readv(socket_, vectors.data(), static_cast<int>(vectors.size()));
}

ssize_t SocketStream::send(std::span<const iovec> vectors) const noexcept {
  if (tls_ != nullptr) return tls_->send(vectors);
  msghdr message{};
  message.msg_iov = const_cast<iovec*>(vectors.data());
  message.msg_iovlen = vectors.size();
  return ::sendmsg(socket_, &message, MSG_NOSIGNAL | MSG_DONTWAIT);
}

}  // namespace akv::nvme
