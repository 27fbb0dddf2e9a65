add_library(akv_softcard STATIC
            cli/cgroup.cpp cli/control.cpp cli/inspect.cpp cli/memory_plan.cpp cli/options.cpp cli/serve.cpp
            cli/confirmation.cpp cli/state_dir.cpp cli/stop_signals.cpp
            common/buffer_budget.cpp common/faults.cpp common/mailbox.cpp common/max_age.cpp
            store/aligned_buffer.cpp store/async_store.cpp store/card_file.cpp store/card_layout.cpp
            store/copy_reader.cpp store/drive.cpp store/drive_health.cpp store/drive_monitor.cpp store/drive_set.cpp
            store/erase_schedule.cpp store/expiry.cpp store/file_locks.cpp store/file_store.cpp
            store/key_index.cpp store/lender.cpp store/log_reader.cpp store/log_writer.cpp store/loss.cpp
            store/memory_store.cpp store/record_index.cpp store/recovery.cpp store/segment_manager.cpp
            store/stale_marker.cpp store/trusted_path.cpp store/zero_range.cpp
            target/admin_commands.cpp target/cache_namespaces.cpp target/connection.cpp target/controller.cpp target/fabrics_commands.cpp
            target/identify.cpp target/kv_commands.cpp target/local_host.cpp target/local_listener.cpp
            target/local_store.cpp target/rdma_connection.cpp target/rdma_listener.cpp
            target/target.cpp target/tcp_connection.cpp target/tcp_listener.cpp target/worker.cpp
            transport/receiver.cpp transport/source_copier.cpp transport/transfers.cpp transport/tx_queue.cpp)
target_link_libraries(akv_softcard PUBLIC akv_drive akv_eviction akv_nvme akv_verbs nlohmann_json::nlohmann_json
                      PRIVATE PkgConfig::SODIUM)
# Its headers are included as "softcard/...".
target_include_directories(akv_softcard PUBLIC ${PROJECT_SOURCE_DIR})
akv_unity_build(akv_softcard 50)

add_executable(akv-softcard cli/main.cpp)
akv_skip_optimisation(cli/main.cpp)
# The linker keeps the first copy of an inline function, so the optimised objects must precede main.cpp.
target_link_options(akv-softcard PRIVATE $<TARGET_OBJECTS:akv_softcard>)
target_link_libraries(akv-softcard PRIVATE akv_softcard CLI11::CLI11)
if(AKV_MANYLINUX)
  target_link_libraries(akv-softcard PRIVATE akv_bundled_openssl)
endif()
