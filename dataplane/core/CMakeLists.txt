# akv_add_python_module(NAME SOURCE...): a nanobind module.
if(AKV_PYTHON)
  if(NOT nanobind_DIR)
    execute_process(COMMAND ${Python_EXECUTABLE} -m nanobind --cmake_dir
                    OUTPUT_STRIP_TRAILING_WHITESPACE OUTPUT_VARIABLE nanobind_DIR COMMAND_ERROR_IS_FATAL ANY)
  endif()
  find_package(nanobind CONFIG REQUIRED)
endif()
function(akv_add_python_module name)
  nanobind_add_module(${name} NB_STATIC ${ARGN})
  get_target_property(nanobind_includes nanobind-static INTERFACE_INCLUDE_DIRECTORIES)
  if(nanobind_includes)
    target_include_directories(${name} SYSTEM PRIVATE ${nanobind_includes})
  endif()
endfunction()

# One static library per folder. tools/check_includes.py enforces the dependency order.
foreach(part base nvme drive verbs transport card kv arena eviction memory gateway)
  add_subdirectory(${part})
  akv_unity_build(akv_${part} 50)
endforeach()
if(AKV_PYTHON)
  add_subdirectory(python)
endif()
