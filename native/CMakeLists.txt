cmake_minimum_required(VERSION 3.18)
file(STRINGS include/edgesdk/edgesdk.h version_line REGEX "^#define EDGE_VERSION ")
string(REGEX MATCH "[0-9.]+" edge_version "${version_line}")
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS include/edgesdk/edgesdk.h)
project(libedgesdk VERSION ${edge_version} LANGUAGES C)

# libedgesdk stands alone: C11, libc and pthread, nothing else.
include(CheckCSourceCompiles)
include(CheckLinkerFlag)
include(CMakePackageConfigHelpers)
include(GNUInstallDirs)

option(EDGE_BUILD_TESTS "Build the C tests" ON)
option(EDGE_BUILD_BENCH "Build the C benchmarks" OFF)
option(EDGE_BUILD_FUZZ "Build the libFuzzer targets (clang)" OFF)
option(EDGE_WERROR "Treat warnings as errors" OFF)
set(EDGE_CLIENT "" CACHE STRING "Also build libedgesdk_client, with this TLS library: openssl or mbedtls")
option(EDGE_CLIENT_STATIC_TLS "Link the client with the static version of its TLS library" OFF)
set(EDGE_SANITIZE "" CACHE STRING "Sanitizers, as -fsanitize takes them: address,undefined or thread")
set(EDGE_WEAKEN "0" CACHE STRING "Number of the ordering site to weaken (mutation tests); 0 for none")

if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE RelWithDebInfo)
endif()

# Written when installed, since `cmake --install --prefix` may choose another prefix than now.
function(edge_install_pkg_config name)
  install(CODE "
    set(PROJECT_VERSION \"${PROJECT_VERSION}\")
    set(CMAKE_INSTALL_LIBDIR \"${CMAKE_INSTALL_LIBDIR}\")
    set(CMAKE_INSTALL_INCLUDEDIR \"${CMAKE_INSTALL_INCLUDEDIR}\")
    set(ring_flags \"${ring_flags}\")
    set(private_libraries \"${ARGN}\")
    string(REPLACE \";\" \" \" private_libraries \"\${private_libraries}\")
    configure_file(\"${PROJECT_SOURCE_DIR}/cmake/${name}.pc.in\"
      \"${PROJECT_BINARY_DIR}/${name}.pc\" @ONLY)")
  install(FILES ${PROJECT_BINARY_DIR}/${name}.pc DESTINATION ${CMAKE_INSTALL_LIBDIR}/pkgconfig)
endfunction()

find_package(Threads REQUIRED)
file(GLOB edge_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/src/*.c)

# Rings need lock-free 64-bit atomics, which MIPS32 and ARMv5 lack, and the files and locks of
# Linux 3.15. The rest builds without them.
check_c_source_compiles([[
  #define _GNU_SOURCE
  #include <fcntl.h>
  #include <stdatomic.h>
  _Static_assert(ATOMIC_LLONG_LOCK_FREE == 2, "");
  int main(void) { return O_TMPFILE + F_OFD_SETLK; }]] EDGE_HAS_RING)
if(NOT EDGE_HAS_RING AND NOT DEFINED SKBUILD)
  message(STATUS "Building without rings: they need lock-free 64-bit atomics and Linux 3.15")
  list(FILTER edge_sources EXCLUDE REGEX "/(annex_b|bell|futex|results|ring_[a-z_]+|shm)\\.c$")
  set(ring_flags -DEDGE_WITHOUT_RING)
endif()

# -std=c11, not gnu11; no contraction of floats, so that every machine computes the same.
add_library(edge_options INTERFACE)
target_compile_options(edge_options INTERFACE
  -std=c11 -Wall -Wextra -Wpedantic -ffp-contract=off -fvisibility=hidden)
if(EDGE_WERROR)
  target_compile_options(edge_options INTERFACE -Werror)
endif()
target_compile_definitions(edge_options INTERFACE
  _GNU_SOURCE _FILE_OFFSET_BITS=64 EDGE_WEAKEN=${EDGE_WEAKEN})
if(EDGE_SANITIZE)
  target_compile_options(edge_options INTERFACE
    -fsanitize=${EDGE_SANITIZE} -fno-sanitize-recover=all -fno-omit-frame-pointer)
  target_link_options(edge_options INTERFACE -fsanitize=${EDGE_SANITIZE})
endif()

add_library(edge_objects OBJECT ${edge_sources})
set_target_properties(edge_objects PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_link_libraries(edge_objects PRIVATE edge_options)
target_include_directories(edge_objects PUBLIC
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>)

add_library(edgesdk_static STATIC $<TARGET_OBJECTS:edge_objects>)
add_library(edgesdk_shared SHARED $<TARGET_OBJECTS:edge_objects>)
foreach(target edgesdk_static edgesdk_shared)
  set_target_properties(${target} PROPERTIES OUTPUT_NAME edgesdk)
  target_include_directories(${target} PUBLIC
    $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>
    $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)
  target_link_libraries(${target} PUBLIC Threads::Threads)
  target_compile_definitions(${target} INTERFACE ${ring_flags})
  if(EDGE_SANITIZE)
    target_link_options(${target} PUBLIC -fsanitize=${EDGE_SANITIZE})
  endif()
endforeach()
set(symbol_map ${CMAKE_CURRENT_SOURCE_DIR}/libedgesdk.map)
set_target_properties(edgesdk_shared PROPERTIES
  VERSION ${PROJECT_VERSION} SOVERSION 0 LINK_DEPENDS ${symbol_map})
target_link_options(edgesdk_shared PRIVATE
  -Wl,--version-script=${symbol_map} -Wl,--no-undefined)
if(NOT EDGE_HAS_RING) # LLD rejects a map that names absent functions
  check_linker_flag(C -Wl,--undefined-version has_undefined_version)
  if(has_undefined_version)
    target_link_options(edgesdk_shared PRIVATE -Wl,--undefined-version)
  endif()
endif()

add_subdirectory(kernels)

if(EDGE_BUILD_TESTS)
  enable_testing()
  if(EDGE_HAS_RING)
    add_subdirectory(tests)
  endif()
endif()
if(EDGE_CLIENT)
  add_subdirectory(client)
endif()
if(EDGE_BUILD_BENCH)
  add_subdirectory(bench)
endif()
if(EDGE_BUILD_FUZZ)
  add_subdirectory(fuzz)
endif()

# As part of the Python package only the extension module is installed.
if(NOT DEFINED SKBUILD)
  install(TARGETS edgesdk_static edgesdk_shared edgesdk_tracker EXPORT edgesdk-targets
    LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR} ARCHIVE DESTINATION ${CMAKE_INSTALL_LIBDIR})
  install(DIRECTORY include/edgesdk DESTINATION ${CMAKE_INSTALL_INCLUDEDIR})
  install(FILES kernels/include/edgesdk/tracker.h DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/edgesdk)
  install(EXPORT edgesdk-targets NAMESPACE edgesdk::
    DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/edgesdk)
  configure_package_config_file(cmake/edgesdk-config.cmake.in
    ${CMAKE_CURRENT_BINARY_DIR}/edgesdk-config.cmake
    INSTALL_DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/edgesdk)
  # Releases only add to the ABI, so find_package(edgesdk 0.1) accepts later ones.
  write_basic_package_version_file(${CMAKE_CURRENT_BINARY_DIR}/edgesdk-config-version.cmake
    COMPATIBILITY SameMajorVersion)
  install(FILES ${CMAKE_CURRENT_BINARY_DIR}/edgesdk-config.cmake
    ${CMAKE_CURRENT_BINARY_DIR}/edgesdk-config-version.cmake
    DESTINATION ${CMAKE_INSTALL_LIBDIR}/cmake/edgesdk)
  edge_install_pkg_config(edgesdk)
  edge_install_pkg_config(edgesdk-tracker)
endif()
