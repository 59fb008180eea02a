# libedgesdk_client and its examples. It is a library of its own, so that libedgesdk needs no TLS.
include(../cmake/client-tls.cmake)

file(GLOB client_sources CONFIGURE_DEPENDS src/*.c)
list(FILTER client_sources EXCLUDE REGEX "/tls_[a-z]+\\.c$")
add_library(edge_client_objects OBJECT ${client_sources})
add_library(edge_client_tls OBJECT src/tls_${EDGE_CLIENT}.c)
target_include_directories(edge_client_tls SYSTEM PRIVATE ${tls_include})
foreach(target edge_client_objects edge_client_tls)
  set_target_properties(${target} PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_link_libraries(${target} PRIVATE edge_options)
  target_include_directories(${target} PUBLIC include ../include)
endforeach()

foreach(kind static shared)
  set(target edgesdk_client_${kind})
  string(TOUPPER ${kind} type)
  add_library(${target} ${type}
    $<TARGET_OBJECTS:edge_client_objects> $<TARGET_OBJECTS:edge_client_tls>)
  set_target_properties(${target} PROPERTIES OUTPUT_NAME edgesdk_client)
  target_include_directories(${target} PUBLIC $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>)
  target_link_libraries(${target} PUBLIC edgesdk_${kind})
endforeach()
target_link_libraries(edgesdk_client_static INTERFACE
  "$<BUILD_INTERFACE:${tls_libraries}>" "$<INSTALL_INTERFACE:${tls_flags}>")
target_link_libraries(edgesdk_client_shared PRIVATE ${tls_libraries})
set(client_map ${CMAKE_CURRENT_SOURCE_DIR}/libedgesdk_client.map)
set_target_properties(edgesdk_client_shared PROPERTIES
  VERSION ${PROJECT_VERSION} SOVERSION 0 LINK_DEPENDS ${client_map})
target_link_options(edgesdk_client_shared PRIVATE
  -Wl,--version-script=${client_map} -Wl,--no-undefined)
# In a private prefix, it finds libedgesdk beside itself, and the TLS library where it was built.
if(NOT CMAKE_CROSSCOMPILING AND NOT DEFINED CMAKE_INSTALL_RPATH)
  set_target_properties(edgesdk_client_shared PROPERTIES
    INSTALL_RPATH "$ORIGIN" INSTALL_RPATH_USE_LINK_PATH ON)
endif()

install(TARGETS edgesdk_client_static edgesdk_client_shared EXPORT edgesdk-targets
  LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR} ARCHIVE DESTINATION ${CMAKE_INSTALL_LIBDIR})
install(DIRECTORY include/edgesdk DESTINATION ${CMAKE_INSTALL_INCLUDEDIR})
edge_install_pkg_config(edgesdk-client ${tls_flags})

# `edge_client_programs` builds the programs and tests without the rest of the project.
add_custom_target(edge_client_programs)
function(edge_client_program name)
  add_executable(${name} ${ARGN})
  target_link_libraries(${name} PRIVATE edge_options edgesdk_client_static)
  target_link_options(${name} PRIVATE -Wl,--gc-sections)
  set_target_properties(${name} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR})
  add_dependencies(edge_client_programs ${name})
endfunction()

set(examples ${PROJECT_SOURCE_DIR}/../examples/firmware)
if(EXISTS ${examples}) # native/ may have been copied alone
  edge_client_program(edge_detect ${examples}/detect.c)
  edge_client_program(edge_camera ${examples}/camera.c ${examples}/capture.c ${examples}/offload.c)
  target_compile_definitions(edge_camera PRIVATE WITH_CLIENT)
  target_link_libraries(edge_camera PRIVATE edgesdk_tracker)
endif()
edge_client_program(client_load tests/load.c)

if(EDGE_BUILD_TESTS)
  add_subdirectory(tests)
endif()
