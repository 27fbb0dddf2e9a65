// Stops the bundled OpenSSL from loading a configuration file. Linked into every binary of the manylinux
// wheel. A configuration can load code, and OpenSSL would read it from the folder in which the wheel was
// built. On another host, any user might own that path.
#include <openssl/crypto.h>

namespace {

[[gnu::constructor]] void ignore_openssl_configuration() {
  ::OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG, nullptr);
}

}  // namespace
