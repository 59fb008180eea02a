# Each *_bench.c is a separate program that prints its measurements.
file(GLOB edge_benchmarks CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_bench.c)
foreach(source ${edge_benchmarks})
  get_filename_component(name ${source} NAME_WE)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE edge_options edgesdk_static)
endforeach()
