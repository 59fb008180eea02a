"""TLS connections to cameras: which certificates are trusted, and use by several threads."""

from __future__ import annotations

import os
import select
import socket
import ssl
import threading
from collections.abc import Callable
from typing import Any, cast

__all__ = [
    "camera_tls_context",
    "subject_and_key",
    "system_ca_file",
    "untrusted_certificate",
    "wrap_for_threads",
]

_POLL_MS = 1000  # another thread may have read what this one waits for
_VERSION_TAG = b"\xa0"
_SUBJECT_FIELD = 4  # after the serial number, algorithm, issuer and validity (RFC 5280)
_LONG_LENGTH = 0x80


def camera_tls_context(*, verify: bool) -> ssl.SSLContext:
    """Returns a client context. With *verify* it checks the host name and trusts the system's CAs,
    or those of ``SSL_CERT_FILE``."""
    # Not create_default_context(): from Python 3.13 it rejects a CA without a key usage extension.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if verify:
        context.load_default_certs()
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def wrap_for_threads(connection: socket.socket, host: str | None, *, verify: bool) -> ssl.SSLSocket:
    """Makes the handshake, and returns a socket that one thread may read while another writes.

    Its reads and writes block without a timeout. Raises OSError.
    """
    context = camera_tls_context(verify=verify)
    context.sslsocket_class = _SharedSocket
    tls_socket = cast("_SharedSocket", context.wrap_socket(connection, server_hostname=host))
    tls_socket.lock = threading.Lock()
    tls_socket.setblocking(False)
    return tls_socket


class _SharedSocket(ssl.SSLSocket):
    """Waits outside OpenSSL, which allows one thread at a time.

    Otherwise a write can hang while the reader processes the session tickets of TLS 1.3.
    """

    lock: threading.Lock

    def read(self, *arguments: Any, **options: Any) -> Any:
        return self._when_ready(super().read, *arguments, **options)

    def send(self, *arguments: Any, **options: Any) -> Any:
        return self._when_ready(super().send, *arguments, **options)

    def _when_ready(self, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        while True:
            try:
                with self.lock:
                    return call(*arguments, **options)
            except ssl.SSLWantReadError:
                event = select.POLLIN
            except ssl.SSLWantWriteError:
                event = select.POLLOUT

            poller = select.poll()
            poller.register(self, event)
            poller.poll(_POLL_MS)


def subject_and_key(certificate: bytes) -> tuple[bytes, bytes]:
    """Returns the subject and the public key of a DER *certificate*, which a renewal keeps."""
    signed_part = _split_der(_split_der(certificate)[0])[0]
    fields = _split_der(signed_part)[1] if signed_part.startswith(_VERSION_TAG) else signed_part
    for _ in range(_SUBJECT_FIELD):
        fields = _split_der(fields)[1]
    subject, fields = _split_der(fields)
    return subject, _split_der(fields)[0] or certificate


def _split_der(data: bytes) -> tuple[bytes, bytes]:
    """Returns the content of the first element, and what follows that element."""
    start, length = 2, int.from_bytes(data[1:2], "big")
    if length >= _LONG_LENGTH:
        start += length - _LONG_LENGTH
        length = int.from_bytes(data[2:start], "big")
    return data[start : start + length], data[start + length :]


def system_ca_file() -> str | None:
    """Returns the file of the CAs that Python trusts, if it has one."""
    paths = ssl.get_default_verify_paths()
    if paths.cafile or not paths.capath:
        return paths.cafile
    bundle = os.path.join(paths.capath, "ca-certificates.crt")  # Ubuntu 22.04 names only the folder
    return bundle if os.path.isfile(bundle) else None


def untrusted_certificate(error: ssl.SSLCertVerificationError) -> str:
    """Returns the message for users, with the remedy."""
    return (
        f"the server's certificate is not trusted ({error.verify_message}); set edge.verify=0 to "
        "accept it"
    )
