add_library(akv_arena STATIC fence.cpp lease.cpp region.cpp)
target_link_libraries(akv_arena PUBLIC akv_options akv_base)
