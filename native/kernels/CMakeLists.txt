# The per-frame loops of the Python package. They are linked only into its extension module and are
# never installed, so libedgesdk keeps its ABI and size, and does not need libm.
file(GLOB kernel_sources CONFIGURE_DEPENDS src/*.c)
add_library(edge_kernels STATIC ${kernel_sources})
set_target_properties(edge_kernels PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_include_directories(edge_kernels PUBLIC include ../include)
target_link_libraries(edge_kernels PRIVATE edge_options PUBLIC m)
# Neither math option changes a result; they let the compiler vectorise comparisons and rounding.
target_compile_options(edge_kernels PRIVATE -fno-math-errno -fno-trapping-math)
if(NOT EDGE_SANITIZE AND NOT EDGE_BUILD_FUZZ)
  target_compile_options(edge_kernels PRIVATE -O3)
endif()
