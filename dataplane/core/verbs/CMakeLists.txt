# The build needs only the headers of libibverbs and librdmacm. libraries.cpp loads both at run time.
add_library(akv_verbs STATIC connection.cpp device.cpp libraries.cpp)
target_include_directories(akv_verbs SYSTEM PUBLIC ${VERBS_INCLUDE_DIRS} ${RDMACM_INCLUDE_DIRS})
target_link_libraries(akv_verbs PUBLIC akv_base PRIVATE ${CMAKE_DL_LIBS})
