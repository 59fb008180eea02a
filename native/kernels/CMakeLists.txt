# The per-frame loops of the Python package. They are not part of libedgesdk, which so keeps its ABI
# and size, and does not need libm. Only the tracker is installed, as a static library.
file(GLOB kernel_sources CONFIGURE_DEPENDS src/*.c)
set(tracker_sources ${kernel_sources})
set(tracker_files
  assignment association completion confirmation departure extent filter place similarity tracker)
list(JOIN tracker_files "|" tracker_files)
list(FILTER tracker_sources INCLUDE REGEX "/(${tracker_files})\\.c$")

# Built only for targets that link it, so a build of the library alone skips it.
add_library(edge_kernels STATIC EXCLUDE_FROM_ALL ${kernel_sources})
target_include_directories(edge_kernels PUBLIC include ../include)
if(NOT EDGE_SANITIZE AND NOT EDGE_BUILD_FUZZ)
  target_compile_options(edge_kernels PRIVATE -O3)
endif()

add_library(edgesdk_tracker STATIC ${tracker_sources})
target_include_directories(edgesdk_tracker PUBLIC
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>
  $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)

foreach(target edge_kernels edgesdk_tracker)
  set_target_properties(${target} PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_link_libraries(${target} PRIVATE $<BUILD_INTERFACE:edge_options> PUBLIC m)
  # Neither math option changes a result; they let the compiler vectorise comparisons and rounding.
  target_compile_options(${target} PRIVATE -fno-math-errno -fno-trapping-math)
endforeach()
