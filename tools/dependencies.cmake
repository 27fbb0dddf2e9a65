# Enables the C++ compiler and finds akv's libraries. One error names all system packages that are missing.
set(missing_packages)

# akv_require(CONDITION_VARIABLE DEBIAN_PACKAGE)
macro(akv_require found package)
  if(NOT ${found})
    list(APPEND missing_packages "${package}")
  endif()
endmacro()

function(akv_fail_if_packages_are_missing)
  if(NOT missing_packages)
    return()
  endif()
  list(JOIN missing_packages ", " missing)
  file(STRINGS ${CMAKE_CURRENT_FUNCTION_LIST_DIR}/apt-packages.txt all REGEX "^[^#].* build$")
  list(TRANSFORM all REPLACE " .*" "")
  list(JOIN all " " all)
  # CMake does not wrap a line that starts with a space.
  message(FATAL_ERROR
    " These system packages are missing: ${missing}\n"
    " On Debian 12, Ubuntu 24.04 or newer, this command installs all that the build needs:\n"
    "   sudo apt-get install python3-dev ${all}\n"
    " Otherwise, remove .venv and run `make setup-run`, which needs neither root nor these packages.")
endfunction()

# The search for libraries needs these two programs.
separate_arguments(compiler_command UNIX_COMMAND "$ENV{CXX}")
find_program(any_compiler NAMES ${CMAKE_CXX_COMPILER} ${compiler_command} c++ g++ clang++ NO_CACHE)
akv_require(any_compiler g++)
find_package(PkgConfig QUIET)
akv_require(PKG_CONFIG_FOUND pkg-config)
akv_fail_if_packages_are_missing()

enable_language(CXX)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 12)
  list(APPEND missing_packages "g++ 12 or newer (found ${CMAKE_CXX_COMPILER_VERSION})")
endif()
# With CXX="ccache g++", the compiler is ccache and its argument is g++.
separate_arguments(compiler_arguments UNIX_COMMAND "${CMAKE_CXX_COMPILER_ARG1}")
execute_process(COMMAND ${CMAKE_CXX_COMPILER} ${compiler_arguments} -print-file-name=libstdc++.a
                OUTPUT_VARIABLE static_libstdcxx OUTPUT_STRIP_TRAILING_WHITESPACE)
if(NOT IS_ABSOLUTE "${static_libstdcxx}")
  list(APPEND missing_packages "libstdc++.a (libstdc++-static on Fedora and RHEL)")
endif()
pkg_check_modules(SODIUM QUIET IMPORTED_TARGET libsodium)
akv_require(SODIUM_FOUND libsodium-dev)
pkg_check_modules(ISAL QUIET IMPORTED_TARGET libisal)
akv_require(ISAL_FOUND libisal-dev)
pkg_check_modules(URING QUIET IMPORTED_TARGET liburing>=2.3)
akv_require(URING_FOUND "liburing-dev 2.3 or newer")
pkg_check_modules(VERBS QUIET libibverbs)
akv_require(VERBS_FOUND libibverbs-dev)
pkg_check_modules(RDMACM QUIET librdmacm)
akv_require(RDMACM_FOUND librdmacm-dev)
find_package(nlohmann_json 3.11 QUIET)
akv_require(nlohmann_json_FOUND "nlohmann-json3-dev 3.11 or newer")
find_package(OpenSSL 3 QUIET COMPONENTS Crypto SSL)
akv_require(OpenSSL_FOUND "libssl-dev 3 or newer")
find_package(CLI11 QUIET)
akv_require(CLI11_FOUND libcli11-dev)
if(AKV_PYTHON)
  find_package(Python 3.11 QUIET COMPONENTS Interpreter Development.Module)
  akv_require(Python_FOUND "python3-dev 3.11 or newer")
endif()
akv_fail_if_packages_are_missing()

# Match GoogleTest's setting. Otherwise, on an old glibc, enabling the tests changes the compiler flags and
# rebuilds everything.
set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)
