pkg_check_modules(VERBS REQUIRED IMPORTED_TARGET libibverbs librdmacm)
add_library(akv_verbs STATIC connection.cpp device.cpp)
target_link_libraries(akv_verbs PUBLIC akv_base PkgConfig::VERBS)
