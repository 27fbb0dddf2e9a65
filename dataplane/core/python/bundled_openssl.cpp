// Linked into every binary of the manylinux wheel. Its copy of OpenSSL would read a configuration, which can
// load code, from the folder in which the wheel was built. On another host, anyone might own that path.
#include <openssl/crypto.h>

namespace {

[[gnu::constructor]] void ignore_openssl_configuration() {
  ::OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG, nullptr);
}

}  // namespace
