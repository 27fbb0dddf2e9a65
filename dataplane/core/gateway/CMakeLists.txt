add_library(akv_gateway STATIC
            protocol/frame_reader.cpp protocol/handshake.cpp protocol/requests.cpp protocol/send_queue.cpp
            protocol/wire.cpp
            io/bounce_pool.cpp
            io/card_channel.cpp io/delete.cpp io/drr_scheduler.cpp io/write_counters.cpp io/get_and_verify.cpp io/put.cpp
            io/memory_channel.cpp io/memory_fill.cpp io/put_order.cpp io/split_batch.cpp io/value_copy.cpp
            placement/backlog.cpp placement/backlog_space.cpp placement/backlog_write.cpp
            placement/fanout.cpp placement/locate.cpp placement/lookup.cpp placement/memory_write.cpp
            placement/policy.cpp
            placement/prefix_copier.cpp placement/prefix_copy.cpp placement/prefix_refresher.cpp
            placement/request.cpp placement/router.cpp placement/serve_delete.cpp placement/serve_exists.cpp
            placement/read_copier.cpp placement/renewals.cpp placement/serve_get.cpp placement/serve_put.cpp
            session/client_socket.cpp session/listener.cpp session/region_table.cpp session/replies.cpp
            session/keyspaces.cpp session/session.cpp session/tenants.cpp
            session/handlers.cpp session/namespaces.cpp session/request_metrics.cpp session/shared_state.cpp
            card_eraser.cpp dataplane.cpp memory_keeper.cpp plan.cpp worker.cpp)
target_link_libraries(akv_gateway PUBLIC akv_options akv_base akv_card akv_kv akv_arena akv_memory
                      PRIVATE PkgConfig::SODIUM)
# For integration/core/wire_format.hpp.
target_include_directories(akv_gateway PUBLIC ${CMAKE_SOURCE_DIR})
if(TARGET akv_spdk)
  target_link_libraries(akv_gateway PRIVATE akv_spdk)
  target_compile_definitions(akv_gateway PRIVATE AKV_WITH_SPDK)
endif()
