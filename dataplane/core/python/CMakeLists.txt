# dataplane._native: the Python bindings.
akv_add_python_module(_native module.cpp)
target_link_libraries(_native PRIVATE akv_gateway)
install(TARGETS _native LIBRARY DESTINATION dataplane)
