add_library(akv_memory STATIC age_index.cpp numa.cpp page_pool.cpp pages.cpp tier.cpp value.cpp)
target_link_libraries(akv_memory PUBLIC akv_options akv_base akv_eviction akv_kv)
