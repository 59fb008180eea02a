"""Serves TLS on standard input for client_tls_test.c, and echoes: CERTIFICATE TRUST VERSION."""

import contextlib
import socket
import ssl
import sys

name, trust, version = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.maximum_version = ssl.TLSVersion[version]
context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
context.verify_mode = ssl.CERT_REQUIRED
context.verify_flags = ssl.VERIFY_CRL_CHECK_LEAF
context.load_cert_chain(f"{name}.pem", f"{name}.key")
context.load_verify_locations(f"{trust}.trust")
with contextlib.suppress(OSError):
    connection = context.wrap_socket(socket.socket(fileno=0), server_side=True)
    assert "CHACHA20" in connection.cipher()[0]
    while data := connection.recv(4096):
        connection.sendall(data)
