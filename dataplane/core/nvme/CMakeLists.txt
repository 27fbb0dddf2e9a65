add_library(akv_nvme STATIC command.cpp connect.cpp dhchap.cpp dhchap_crypto.cpp kv.cpp pdu.cpp rdma.cpp
            status.cpp tls_psk.cpp tls_stream.cpp uuid.cpp)
target_link_libraries(akv_nvme PUBLIC akv_base PRIVATE OpenSSL::SSL OpenSSL::Crypto)
