add_library(akv_transport STATIC authenticating_queue_pair.cpp local_queue_pair.cpp local_write.cpp
            queue_pair.cpp rdma_queue_pair.cpp tcp_queue_pair.cpp tcp_receiver.cpp tcp_sender.cpp
            tls_negotiation.cpp transport_error.cpp)
target_link_libraries(akv_transport PUBLIC akv_drive akv_nvme akv_verbs)
