add_executable(akv-loadgen load.cpp main.cpp target.cpp)
target_link_libraries(akv-loadgen PRIVATE akv_card CLI11::CLI11 nlohmann_json::nlohmann_json)
