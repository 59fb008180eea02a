cmake_minimum_required(VERSION 3.26)
project(edgesdk LANGUAGES C)

# The Python package: libedgesdk, the kernels and the cffi module over them, in one extension of
# the stable ABI. The C library alone is built and installed from native/.
find_package(Python 3.10 REQUIRED COMPONENTS Interpreter Development.SABIModule)

set(EDGE_BUILD_TESTS OFF CACHE BOOL "C tests are built from native/")
add_subdirectory(native EXCLUDE_FROM_ALL)

set(binding ${CMAKE_CURRENT_BINARY_DIR}/_native.c)
file(GLOB public_headers CONFIGURE_DEPENDS native/include/edgesdk/*.h
     native/kernels/include/edgesdk/*.h)
add_custom_command(
  OUTPUT ${binding}
  COMMAND ${Python_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/edgesdk/core/generate.py ${binding}
          ${public_headers}
  DEPENDS edgesdk/core/generate.py ${public_headers}
  VERBATIM)

python_add_library(_native MODULE WITH_SOABI USE_SABI 3.10 ${binding})
target_link_libraries(_native PRIVATE edgesdk_static edge_kernels)
# cffi's generated C is not ours to keep warning-free.
target_compile_options(_native PRIVATE -w)
install(TARGETS _native LIBRARY DESTINATION edgesdk/core COMPONENT python)
# The versions that the last green run had: rented machines install these.
install(FILES constraints.txt DESTINATION edgesdk COMPONENT python OPTIONAL)
