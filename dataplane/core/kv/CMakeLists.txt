add_library(akv_kv STATIC cipher.cpp envelope.cpp fragments.cpp keys.cpp)
target_link_libraries(akv_kv PUBLIC akv_options akv_base PRIVATE PkgConfig::SODIUM OpenSSL::Crypto)
