add_library(akv_eviction STATIC eviction_age.cpp eviction_policy.cpp shares.cpp)
target_link_libraries(akv_eviction PUBLIC akv_options akv_base akv_nvme)
