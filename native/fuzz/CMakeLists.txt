# One libFuzzer target per file; clang only. Each has a corpus of its own name beside it.
#   cmake -S native -B build-fuzz -DCMAKE_C_COMPILER=clang-14 -DEDGE_BUILD_FUZZ=ON -DEDGE_BUILD_TESTS=OFF
#   build-fuzz/fuzz/ring_header_fuzz native/fuzz/ring_header_corpus
# The library itself has to be instrumented too, or the fuzzer is blind.
target_compile_options(edge_objects PRIVATE -fsanitize=fuzzer-no-link,address,undefined)
target_compile_options(edge_kernels PRIVATE -fsanitize=fuzzer-no-link,address,undefined
  -fno-sanitize-recover=all)
set_target_properties(edgesdk_shared PROPERTIES EXCLUDE_FROM_ALL ON)
file(GLOB fuzz_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_fuzz.c)
foreach(source ${fuzz_sources})
  get_filename_component(name ${source} NAME_WE)
  add_executable(${name} ${source})
  target_compile_options(${name} PRIVATE -fsanitize=fuzzer,address,undefined
    -fno-sanitize-recover=all)
  target_link_options(${name} PRIVATE -fsanitize=fuzzer,address,undefined)
  target_link_libraries(${name} PRIVATE edge_options edgesdk_static)
endforeach()
target_link_libraries(kernels_fuzz PRIVATE edge_kernels)
# The client's parsers need no TLS library.
foreach(parser bundle mdns wire)
  target_sources(client_${parser}_fuzz PRIVATE ../client/src/${parser}.c)
  target_include_directories(client_${parser}_fuzz PRIVATE ../client/include)
endforeach()
