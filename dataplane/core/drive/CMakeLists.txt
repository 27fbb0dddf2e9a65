add_library(akv_drive STATIC drive_reader.cpp io_ring.cpp local_socket.cpp stripes.cpp)
target_link_libraries(akv_drive PUBLIC akv_nvme PRIVATE PkgConfig::URING)
