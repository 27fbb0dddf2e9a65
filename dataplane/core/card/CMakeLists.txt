add_library(akv_card STATIC blocking_queue.cpp bring_up.cpp card_health.cpp card_queue.cpp
            card_status.cpp circuit_breaker.cpp congestion.cpp controller.cpp dispatcher.cpp io_probe.cpp
            io_queue.cpp kv_command.cpp link_monitor.cpp nvme_card.cpp nvme_card_set.cpp nvme_path.cpp
            outcome_recorder.cpp path_monitor.cpp path_policy.cpp local_path.cpp namespace_notices.cpp
            staging.cpp)
target_link_libraries(akv_card PUBLIC akv_transport)

add_executable(akv-nvme nvme_main.cpp)
akv_skip_optimisation(nvme_main.cpp)
target_link_libraries(akv-nvme PRIVATE akv_card CLI11::CLI11 nlohmann_json::nlohmann_json)

# The kv-spdk backend. SPDK is not instrumented, so sanitizer builds leave it out.
if(NOT AKV_SANITIZE AND NOT AKV_FUZZ)
  include(spdk/find_spdk.cmake)
endif()
if(SPDK_FOUND)
  add_library(akv_spdk STATIC spdk/admin_queue.cpp spdk/attachment.cpp spdk/driver.cpp spdk/environment.cpp
              spdk/io_queue_pair.cpp spdk/rdma_memory.cpp)
  target_include_directories(akv_spdk SYSTEM PRIVATE ${SPDK_INCLUDE_DIRS})
  # Socket modules register themselves in constructors, so the linker must keep libraries that look unused.
  list(TRANSFORM SPDK_LIBRARY_DIRS PREPEND -Wl,-rpath, OUTPUT_VARIABLE rpaths)
  list(JOIN SPDK_LDFLAGS " " libraries)
  target_link_libraries(akv_spdk PUBLIC akv_card
                        PRIVATE "-Wl,--push-state,--no-as-needed ${libraries} -Wl,--pop-state" ${rpaths})
endif()
