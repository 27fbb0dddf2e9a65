# Builds one test program per folder, from <part>/*_test.cpp.
include(GoogleTest)
# conda-forge's GoogleTest runs with a newer libstdc++ than the one that its GCC links against.
add_link_options(LINKER:--allow-shlib-undefined)

# Absolute paths are confined to this object, so that ccache hits across clones.
add_library(akv_test_paths STATIC paths.cpp)
target_link_libraries(akv_test_paths PRIVATE akv_options)
target_compile_definitions(akv_test_paths PRIVATE AKV_VECTORS_DIRECTORY="${CMAKE_SOURCE_DIR}/tests/vectors"
                           AKV_SOFTCARD="$<TARGET_FILE:akv-softcard>")
add_dependencies(akv_test_paths akv-softcard)

function(akv_add_tests part)
  file(GLOB files CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} ${part}/*_test.cpp)
  add_executable(${part}_tests ${ARGN} ${files})
  target_include_directories(${part}_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  akv_unity_build(${part}_tests 10)
endfunction()

# The client's transport consists of headers, which setuptools builds into akv_client._native.
add_library(akv_client INTERFACE)
target_include_directories(akv_client INTERFACE ${CMAKE_SOURCE_DIR}/integration)
target_link_libraries(akv_client INTERFACE akv_options)
if(AKV_PYTHON)
  # Puts the module into the compilation database, for `make tidy`.
  find_package(Python REQUIRED COMPONENTS Interpreter Development.Module)
  add_library(client_module OBJECT EXCLUDE_FROM_ALL ${CMAKE_SOURCE_DIR}/integration/core/module.cpp)
  target_link_libraries(client_module PRIVATE akv_client Python::Module)
endif()

foreach(part base nvme transport card kv arena memory gateway softcard client)
  akv_add_tests(${part})
  target_link_libraries(${part}_tests PRIVATE akv_${part} akv_test_paths GTest::gtest_main)
  gtest_discover_tests(${part}_tests DISCOVERY_MODE PRE_TEST PROPERTIES TIMEOUT 120)
endforeach()
# The stub replaces functions of libibverbs, which the product looks up in the global scope.
add_library(stub_verbs SHARED transport/stub_verbs.cpp)
target_include_directories(stub_verbs SYSTEM PRIVATE ${VERBS_INCLUDE_DIRS} ${RDMACM_INCLUDE_DIRS})
target_link_libraries(transport_tests PRIVATE stub_verbs)
# The power-cut test observes what the store really writes and syncs.
target_link_options(softcard_tests PRIVATE LINKER:--wrap=pwritev LINKER:--wrap=fdatasync)
# The memory tier's tests and benchmark count its calls for pages, and run it on terabytes without pages.
add_library(aged_tier OBJECT memory/aged_tier.cpp)
target_include_directories(aged_tier PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
target_compile_options(aged_tier PRIVATE -O2)
target_link_libraries(aged_tier PUBLIC akv_memory)
target_link_options(aged_tier INTERFACE LINKER:--wrap=madvise LINKER:--wrap=mincore)
target_link_libraries(memory_tests PRIVATE aged_tier)
add_executable(tier_bench EXCLUDE_FROM_ALL memory/tier_bench.cpp)
target_link_libraries(tier_bench PRIVATE aged_tier)

# Compiles the fuzz targets to catch API changes. Linking them needs Clang; see tools/fuzz.
file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_SOURCE_DIR}/tests/fuzz/*_fuzz.cpp)
add_library(fuzz_objects OBJECT ${sources})
target_compile_options(fuzz_objects PRIVATE -O0 -g0)
target_include_directories(fuzz_objects PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(fuzz_objects PRIVATE akv_gateway akv_softcard GTest::gtest)

# Needs an external NVMe/TCP target, so only `make lab` runs it.
file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/lab/*_test.cpp)
add_executable(lab_tests EXCLUDE_FROM_ALL ${sources})
target_include_directories(lab_tests PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(lab_tests PRIVATE akv_card GTest::gtest_main)

# Needs the soft-RoCE guest of `make lab`.
akv_add_tests(roce EXCLUDE_FROM_ALL)
target_link_libraries(roce_tests PRIVATE akv_transport GTest::gtest_main)
add_library(hide_memory_windows MODULE EXCLUDE_FROM_ALL roce/hide_memory_windows.cpp)
add_dependencies(roce_tests hide_memory_windows)
