add_library(akv_probe STATIC connection.cpp load.cpp target.cpp)
target_link_libraries(akv_probe PUBLIC akv_options akv_base akv_nvme akv_transport)

add_executable(akv-initiator main.cpp)
target_compile_definitions(akv-initiator PRIVATE AKV_VERSION="${PROJECT_VERSION}")
target_link_libraries(akv-initiator PRIVATE akv_probe CLI11::CLI11 nlohmann_json::nlohmann_json)
