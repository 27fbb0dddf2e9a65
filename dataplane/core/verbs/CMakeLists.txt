# Only the headers are used. libraries.cpp loads the libraries at run time.
pkg_check_modules(VERBS REQUIRED libibverbs librdmacm)
add_library(akv_verbs STATIC connection.cpp device.cpp libraries.cpp)
target_include_directories(akv_verbs SYSTEM PUBLIC ${VERBS_INCLUDE_DIRS})
target_link_libraries(akv_verbs PUBLIC akv_base PRIVATE ${CMAKE_DL_LIBS})
