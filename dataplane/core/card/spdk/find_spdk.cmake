# Looks for SPDK. Sets SPDK_FOUND and pkg-config's other SPDK_* variables, and writes the outcome to kv-spdk.txt in
# the build folder, for the scripts that hide CMake's output. See docs/cluster/gateways.md#use-spdk.
set(spdk_minimum_version 26.05)  # the first release whose NVMe driver supports the KV command set
set(spdk_modules spdk_nvme spdk_env_dpdk spdk_sock_posix libibverbs openssl uuid)

# Both settings come from the environment, which passes through make, pip and image builders alike. The cache
# keeps them for later builds that do not set them.
foreach(name AKV_SPDK PKG_CONFIG_PATH)
  if(DEFINED ENV{${name}})
    set(saved_${name} "$ENV{${name}}" CACHE INTERNAL "")
  endif()
endforeach()
set(ENV{PKG_CONFIG_PATH} "${saved_PKG_CONFIG_PATH}")
if(NOT "${saved_AKV_SPDK}" MATCHES "^(auto|on|off|)$")
  message(FATAL_ERROR "AKV_SPDK is '${saved_AKV_SPDK}'; set it to auto, on or off")
endif()

# Sets `problem` to the reason why SPDK cannot be used, if there is one.
function(akv_check_spdk)
  execute_process(COMMAND ${PKG_CONFIG_EXECUTABLE} --print-errors --short-errors --exists ${spdk_modules}
                  RESULT_VARIABLE failed ERROR_VARIABLE errors ERROR_STRIP_TRAILING_WHITESPACE)
  if(failed)
    string(REPLACE ", required by 'virtual:world'," "" errors "${errors}")
    string(REPLACE "\n" ";" errors "${errors}")
    list(REMOVE_DUPLICATES errors)
    list(JOIN errors ". " problem)
    return(PROPAGATE problem)
  endif()

  # Clear the cached results, because pkg_check_modules would reuse an earlier search.
  get_cmake_property(cached CACHE_VARIABLES)
  list(FILTER cached INCLUDE REGEX "^(__pkg_config_checked_SPDK|pkgcfg_lib_SPDK_.*)$")
  foreach(name ${cached})
    unset(${name} CACHE)
  endforeach()
  pkg_check_modules(SPDK REQUIRED QUIET ${spdk_modules})

  # pkg-config reports only the libraries' ABI versions, so read SPDK's release from its header.
  find_file(header spdk/version.h PATHS ${SPDK_INCLUDE_DIRS} NO_DEFAULT_PATH NO_CACHE)
  find_file(header spdk/version.h NO_CACHE)
  if(NOT header)
    set(problem "SPDK's header spdk/version.h was not found")
    return(PROPAGATE problem)
  endif()
  file(STRINGS ${header} numbers REGEX "^#define SPDK_VERSION_(MAJOR|MINOR)[ \t]+[0-9]+$")
  string(REGEX MATCHALL "[0-9]+" numbers "${numbers}")
  list(JOIN numbers . version)
  string(REGEX REPLACE "\\.([0-9])$" ".0\\1" version "${version}")

  set(not_shared ${SPDK_LINK_LIBRARIES})
  list(FILTER not_shared INCLUDE REGEX "^[^/]*$|/libspdk_[^/]*\\.a$")
  if(version VERSION_LESS spdk_minimum_version)
    set(problem "SPDK ${version} is older than ${spdk_minimum_version}")
  elseif(not_shared)
    list(JOIN not_shared ", " not_shared)
    set(problem "No shared library was found for ${not_shared}")
  endif()
  return(PROPAGATE problem version)
endfunction()

set(SPDK_FOUND FALSE)
set(level STATUS)
if("${saved_AKV_SPDK}" STREQUAL "off")
  set(outcome "kv-spdk: not built (AKV_SPDK=off)")
else()
  akv_check_spdk()
  execute_process(COMMAND ${PKG_CONFIG_EXECUTABLE} --list-all OUTPUT_VARIABLE installed ERROR_QUIET)
  string(CONCAT advice "${problem} (PKG_CONFIG_PATH='${saved_PKG_CONFIG_PATH}'). "
         "Install what docs/cluster/gateways.md#use-spdk lists, or set AKV_SPDK=off.")
  if(NOT problem)
    set(SPDK_FOUND TRUE)
    set(outcome "kv-spdk: using SPDK ${version}")
  elseif("${saved_AKV_SPDK}" STREQUAL "on")
    set(level FATAL_ERROR)
    set(outcome "kv-spdk: required by AKV_SPDK=on, but cannot be built. ${advice}")
  elseif(installed MATCHES "(^|\n)spdk_" OR saved_PKG_CONFIG_PATH MATCHES "spdk[^:]*/pkgconfig")
    set(level WARNING)
    set(outcome "kv-spdk: WARNING: not built, because SPDK is unusable. ${advice}")
  else()
    set(outcome "kv-spdk: not built (no SPDK found)")
  endif()
endif()
file(WRITE ${CMAKE_BINARY_DIR}/kv-spdk.txt "${outcome}\n")
# The leading space keeps CMake from wrapping the line.
message(${level} " ${outcome}")
