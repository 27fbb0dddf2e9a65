add_library(akv_card STATIC bring_up.cpp card_status.cpp controller.cpp identify.cpp io_queue.cpp
            memory_card_set.cpp nvme_card.cpp nvme_card_set.cpp registry.cpp)
target_link_libraries(akv_card PUBLIC akv_fabric)

add_executable(akv-nvme nvme_main.cpp)
target_link_libraries(akv-nvme PRIVATE akv_card CLI11::CLI11 nlohmann_json::nlohmann_json)
target_compile_definitions(akv-nvme PRIVATE AKV_VERSION="${PROJECT_VERSION}")
