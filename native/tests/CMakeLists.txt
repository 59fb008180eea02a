# Each *_test.c is a separate program: exit 0 passed, 77 skipped (prints why), anything else failed.
# EDGE_SOAK=1 in the environment gives the full counts instead of a tenth.
file(GLOB edge_tests CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.c)
foreach(source ${edge_tests})
  get_filename_component(name ${source} NAME_WE)
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE edge_options edgesdk_static)
  if(name MATCHES "^kernel")
    target_link_libraries(${name} PRIVATE edge_kernels)
  endif()
  target_compile_definitions(${name} PRIVATE
    EDGE_TEST_DIRECTORY="${CMAKE_CURRENT_SOURCE_DIR}")
  add_test(NAME ${name} COMMAND ${name})
  set_tests_properties(${name} PROPERTIES SKIP_RETURN_CODE 77 TIMEOUT 120)
endforeach()
