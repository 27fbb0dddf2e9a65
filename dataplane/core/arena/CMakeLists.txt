add_library(akv_arena STATIC cache_memory.cpp extents.cpp region.cpp s3_fifo.cpp)
target_link_libraries(akv_arena PUBLIC akv_options akv_base)
