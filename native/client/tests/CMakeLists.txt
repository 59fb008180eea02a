# Conventions as in ../../tests. No test sends multicast, or connects beyond its own mock nodes.
function(edge_client_test name)
  add_executable(${name} ${name}.c)
  target_link_libraries(${name} PRIVATE edge_options)
  add_dependencies(edge_client_programs ${name})
  add_test(NAME ${name} COMMAND ${name} ${ARGN})
  set_tests_properties(${name} PROPERTIES TIMEOUT 120)
endfunction()

# These have no TLS library: client_test.c implements tls.h as plain TCP.
foreach(name client_parsers_test client_route_test client_uplink_test client_test)
  edge_client_test(${name})
  target_link_libraries(${name} PRIVATE edgesdk_static)
  target_include_directories(${name} PRIVATE ../include)
endforeach()
target_link_libraries(client_test PRIVATE edge_client_objects)
target_link_libraries(client_parsers_test PRIVATE edgesdk_client_static)
target_link_libraries(client_route_test PRIVATE edgesdk_client_static)
target_link_libraries(client_uplink_test PRIVATE edgesdk_client_static)

# Needs the programs openssl and python3.
set(pki ${CMAKE_CURRENT_BINARY_DIR}/pki)
add_test(NAME client_certificates COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/certificates.sh ${pki})
edge_client_test(client_tls_test ${pki} ${CMAKE_CURRENT_SOURCE_DIR}/tls_peer.py)
target_link_libraries(client_tls_test PRIVATE edgesdk_client_static)
set_tests_properties(client_certificates PROPERTIES FIXTURES_SETUP pki)
set_tests_properties(client_tls_test PROPERTIES FIXTURES_REQUIRED pki)
