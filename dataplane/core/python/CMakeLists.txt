# dataplane._native: the Python bindings.
if(AKV_MANYLINUX)
  include(manylinux.cmake)
  return()
endif()
akv_add_python_module(_native module.cpp)
target_link_libraries(_native PRIVATE akv_gateway)
install(TARGETS _native LIBRARY DESTINATION ${python_root}/dataplane)
