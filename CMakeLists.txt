cmake_minimum_required(VERSION 3.25)
file(STRINGS pyproject.toml version_line REGEX "^version = ")
string(REGEX MATCH "[0-9.]+" akv_version "${version_line}")
project(akv VERSION ${akv_version} LANGUAGES NONE)

option(AKV_PYTHON "Build the Python extension" ON)
include(tools/dependencies.cmake)

set(compiler "${CMAKE_CXX_COMPILER_ID} ${CMAKE_CXX_COMPILER_VERSION}")
# Warnings are errors only with the tested compilers, so that another compiler's warnings cannot fail a user's
# build.
set(compiler_is_tested OFF)
if(compiler MATCHES "^(GNU 12|Clang 14)\\.")
  set(compiler_is_tested ON)
endif()

option(AKV_MANYLINUX "Build for the manylinux wheel, as tools/dist does" OFF)
option(AKV_TESTS "Build the native tests" OFF)
option(AKV_FUZZ "Build the fuzz targets (requires Clang)" OFF)
option(AKV_WERROR "Treat the compiler's warnings as errors" ${compiler_is_tested})
set(AKV_SANITIZE "" CACHE STRING "Sanitizers for the native code, e.g. address,undefined or thread")

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG")
find_program(AKV_CCACHE ccache)
if(AKV_CCACHE)
  # Make ccache use relative paths, so that all clones of the same commit share cache entries.
  set(CMAKE_CXX_COMPILER_LAUNCHER ${CMAKE_COMMAND} -E env CCACHE_BASEDIR=${CMAKE_SOURCE_DIR} CCACHE_NOHASHDIR=1
      ${AKV_CCACHE})
endif()

add_library(akv_options INTERFACE)
target_compile_options(akv_options INTERFACE -Wall -Wextra -Wpedantic -Wshadow -Wconversion
                       -Wsign-conversion -Wnon-virtual-dtor -Wold-style-cast)
if(AKV_WERROR)
  target_compile_options(akv_options INTERFACE -Werror)
endif()
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
  # GCC 12 wrongly warns of overlapping copies in `"text" + std::to_string(n)` (GCC bug 105651).
  target_compile_options(akv_options INTERFACE -Wno-restrict)
endif()
target_include_directories(akv_options INTERFACE ${CMAKE_SOURCE_DIR}/dataplane/core)
if(AKV_SANITIZE)
  target_compile_options(akv_options INTERFACE -fsanitize=${AKV_SANITIZE} -fno-omit-frame-pointer
                         -fno-sanitize-recover=all)
  target_compile_definitions(akv_options INTERFACE _GLIBCXX_ASSERTIONS)
  target_link_options(akv_options INTERFACE -fsanitize=${AKV_SANITIZE})
endif()

if(AKV_FUZZ)
  # Clang 14 cannot compile coroutines with UBSan's check of function types.
  target_compile_options(akv_options INTERFACE -fsanitize=fuzzer-no-link -fno-sanitize=function)
endif()

# This setting comes from the environment, which passes through make. The cache keeps it for later builds.
if(DEFINED ENV{AKV_SEPARATE})
  set(AKV_SEPARATE "$ENV{AKV_SEPARATE}" CACHE STRING "Regular expression for the sources to compile one by one" FORCE)
endif()

# akv_unity_build(TARGET BATCH_SIZE): compiles the target's sources in batches, since shared headers dominate the
# build time. Sources whose path matches AKV_SEPARATE stay outside the batches. File-local names must be unique
# within the target. CMake's UNITY_BUILD would embed absolute paths, and so defeat ccache across clones.
function(akv_unity_build target batch_size)
  get_target_property(files ${target} SOURCES)
  get_target_property(directory ${target} SOURCE_DIR)
  file(RELATIVE_PATH directory ${CMAKE_CURRENT_SOURCE_DIR} ${directory})
  target_include_directories(${target} PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  if(directory)
    list(TRANSFORM files PREPEND ${directory}/)
  endif()
  string(REGEX REPLACE "^akv_|_tests$" "" name ${target})
  # GCC treats the included .cpp files as headers, and would warn about their use of file-local types.
  target_compile_options(${target} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
  set(separate)
  foreach(source ${files})
    file(RELATIVE_PATH path ${PROJECT_SOURCE_DIR} ${CMAKE_CURRENT_SOURCE_DIR}/${source})
    if(AKV_SEPARATE AND path MATCHES "${AKV_SEPARATE}")
      list(APPEND separate ${PROJECT_SOURCE_DIR}/${path})
      list(REMOVE_ITEM files ${source})
    endif()
  endforeach()
  set(units)
  while(files)
    list(SUBLIST files 0 ${batch_size} batch)
    list(REMOVE_ITEM files ${batch})
    list(TRANSFORM batch REPLACE "(.+)" "#include \"\\1\"\n")
    list(JOIN batch "" text)
    list(LENGTH units number)
    set(unit ${CMAKE_CURRENT_BINARY_DIR}/${name}_unit_${number}.cpp)
    file(CONFIGURE OUTPUT ${unit} CONTENT "${text}" @ONLY)
    list(APPEND units ${unit})
  endwhile()
  set_property(TARGET ${target} PROPERTY SOURCES ${units} ${separate})
endfunction()

# Disables optimisation for a source file that only parses a command line. Optimising CLI11 takes longer than
# compiling most of this project's libraries.
function(akv_skip_optimisation source)
  set_source_files_properties(${source} PROPERTIES COMPILE_OPTIONS "-O0;-U_FORTIFY_SOURCE")
endfunction()

# The release and the commit that programs report: stamp.cpp for C++, and stamp.txt for Python.
execute_process(COMMAND sh ${CMAKE_SOURCE_DIR}/integration/commit.sh OUTPUT_VARIABLE commit
                OUTPUT_STRIP_TRAILING_WHITESPACE COMMAND_ERROR_IS_FATAL ANY)
set(stamp "${PROJECT_VERSION} ${commit}")
file(CONFIGURE OUTPUT stamp.txt CONTENT "${stamp}\n")
file(CONFIGURE OUTPUT stamp.cpp CONTENT "namespace akv { extern const char kBuildStamp[] = \"${stamp}\"; }\n")
add_library(akv_stamp STATIC ${CMAKE_BINARY_DIR}/stamp.cpp)

# The install destination of the files that the build adds to the Python packages. tools/setup and editable installs
# run Python from the source tree.
set(python_root ${CMAKE_SOURCE_DIR})
if(SKBUILD_STATE STREQUAL "wheel")
  set(python_root .)
endif()

add_subdirectory(dataplane/core)
add_subdirectory(softcard)
if(AKV_PYTHON)
  set(programs akv-softcard akv-nvme)
  if(NOT AKV_SANITIZE)
    # Link a private libstdc++, because conda and other environments put an older one on LD_LIBRARY_PATH.
    foreach(target _native ${programs})
      target_link_options(${target} PRIVATE -static-libstdc++ LINKER:--exclude-libs,ALL,-Bsymbolic)
    endforeach()
  endif()
  add_subdirectory(protos)
  if(NOT SKBUILD)
    # Update the client's stamp here, because tools/setup does not reinstall the client for each commit.
    install(FILES ${CMAKE_BINARY_DIR}/stamp.txt DESTINATION ${python_root}/integration/akv_client)
  endif()
  install(FILES ${CMAKE_BINARY_DIR}/stamp.txt DESTINATION ${python_root}/controlplane/base)
  # Among a wheel's scripts, auditwheel would replace each program with a launcher that works only in the default
  # installation scheme. The commands of the same names are entry points in pyproject.toml.
  install(TARGETS ${programs} RUNTIME DESTINATION ${python_root}/akv/libexec)
  # Everything that users run.
  add_custom_target(akv_runtime)
  add_dependencies(akv_runtime _native akv_protos ${programs})
endif()
if(AKV_SANITIZE)
  # No native test runs akv-nvme, and CLI11 is slow to compile with sanitizers.
  set_target_properties(akv-nvme PROPERTIES EXCLUDE_FROM_ALL ON)
endif()
if(AKV_TESTS)
  enable_testing()
  find_package(GTest REQUIRED)
  if(NOT AKV_SANITIZE)
    # Optimising test code costs more time than it saves. The libraries under test stay optimised.
    add_compile_options(-O0)
  endif()
  add_subdirectory(tests/native)
endif()
if(AKV_FUZZ)
  find_package(GTest REQUIRED)
  add_subdirectory(tests/fuzz)
endif()
