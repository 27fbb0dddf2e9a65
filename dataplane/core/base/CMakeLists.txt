add_library(akv_base STATIC address.cpp backoff.cpp disposal.cpp dma_memory.cpp events.cpp guarded_memory.cpp
            huge_pages.cpp process_memory.cpp reactor.cpp release.cpp socket_options.cpp)
target_link_libraries(akv_base PUBLIC akv_options Threads::Threads PkgConfig::ISAL
                      PRIVATE akv_stamp nlohmann_json::nlohmann_json rt)
