# The native parts of the manylinux wheel. tools/dist builds it with Python 3.12, and sets AKV_PYTHON311_HEADERS and
# AKV_BUNDLED_LICENSES.
add_library(akv_bundled_openssl OBJECT bundled_openssl.cpp)
target_link_libraries(akv_bundled_openssl PRIVATE akv_options OpenSSL::Crypto)
target_link_libraries(akv-nvme PRIVATE akv_bundled_openssl)
install(DIRECTORY ${AKV_BUNDLED_LICENSES}/ DESTINATION ${SKBUILD_METADATA_DIR}/licenses/bundled)

# nanobind_add_module() can only build for the interpreter that CMake found.
function(akv_add_wheel_module target abi python_headers)
  add_library(${target} MODULE module.cpp ${NB_DIR}/src/nb_combined.cpp)
  set_target_properties(${target} PROPERTIES PREFIX "" OUTPUT_NAME _native.${abi} CXX_VISIBILITY_PRESET hidden)
  target_include_directories(${target} SYSTEM PRIVATE ${python_headers} ${NB_DIR}/include
                             ${NB_DIR}/ext/robin_map/include)
  target_compile_options(${target} PRIVATE -Os -fno-strict-aliasing)
  target_link_libraries(${target} PRIVATE akv_gateway akv_bundled_openssl)
  install(TARGETS ${target} LIBRARY DESTINATION dataplane)
endfunction()
set_source_files_properties(${NB_DIR}/src/nb_combined.cpp PROPERTIES COMPILE_OPTIONS -w COMPILE_DEFINITIONS NB_BUILD)

# One wheel supports all Python versions. nanobind needs the stable ABI of 3.12, so Python 3.11 gets a
# separate module. Python 3.11 prefers that module because of its version-specific file name.
akv_add_wheel_module(_native abi3 "${Python_INCLUDE_DIRS}")
target_compile_definitions(_native PRIVATE Py_LIMITED_API=0x030C0000)
akv_add_wheel_module(_native_311 cpython-311-${CMAKE_SYSTEM_PROCESSOR}-linux-gnu ${AKV_PYTHON311_HEADERS})
