"""Creates a node's mutual TLS 1.3 contexts and translates handshake failures into clear errors."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable
from datetime import datetime, timezone
from functools import lru_cache
from typing import ParamSpec, TypeVar

from cryptography import x509

from edgesdk.cluster.pki.credentials import (
    CertificateSubject,
    Credentials,
    Keys,
    key_pem,
    pem,
    subject_of,
)
from edgesdk.errors import BundleError, Cause, PeerError
from edgesdk.support.files import in_memory


class TlsContexts:
    """Creates TLS contexts for *credentials*, anew after a renewal or revocation. Thread-safe."""

    def __init__(self, credentials: Credentials) -> None:
        self.credentials = credentials
        self._lock = threading.Lock()
        self._built_for: tuple[int, Keys] | None = None
        self._contexts: tuple[ssl.SSLContext, ssl.SSLContext]

    def client(self) -> ssl.SSLContext:
        """Returns the context of the side that connects.

        It does not check names. :meth:`SecureConnection.connect` does, so that it can report which
        node responded.
        """
        return self._current()[0]

    def server(self) -> ssl.SSLContext:
        return self._current()[1]

    def _current(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        with self._lock:
            current = self.credentials.revocations.number, self.credentials.keys
            if current != self._built_for:
                self._contexts = client_context(self.credentials), server_context(self.credentials)
                self._built_for = current
            return self._contexts


@lru_cache(maxsize=2)  # a process has a node's credentials, an administrator's, or both
def contexts_of(credentials: Credentials) -> TlsContexts:
    """Returns shared contexts, because creating them costs more than a handshake."""
    return TlsContexts(credentials)


def server_context(credentials: Credentials) -> ssl.SSLContext:
    """Creates the server context, which requires a client certificate of this cluster.

    It includes the current revocation list, so create a new context when a newer list arrives.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # every connection is checked afresh
    # A camera without AES instructions prefers ChaCha20, and has far less CPU time than the node.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    return _configure_context(context, credentials)


def client_context(credentials: Credentials) -> ssl.SSLContext:
    """Makes the connecting side's context, with the revocation list of this moment.

    It accepts any node of the cluster; :func:`authenticated` identifies the node.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return _configure_context(context, credentials)


def authenticated(
    connection: ssl.SSLSocket, credentials: Credentials
) -> tuple[CertificateSubject, x509.Certificate]:
    """Returns the member at the other end of *connection* and its certificate.

    Raises PeerError if it is not one, or was removed since the handshake began.
    """
    der = connection.getpeercert(binary_form=True)
    if der is None:
        raise PeerError("the peer has no certificate", cause="protocol")
    try:
        certificate = x509.load_der_x509_certificate(der)
        credentials.check(certificate, datetime.now(timezone.utc))
        return subject_of(certificate), certificate
    except (ValueError, BundleError) as error:
        raise PeerError(str(error), cause="protocol") from None


def explain(error: OSError, where: str) -> PeerError:
    """Turns an error of connecting, of the handshake or of reading into a PeerError."""
    cause: Cause
    if isinstance(error, ssl.SSLCertVerificationError):
        cause, message = _explain_verification_error(error.verify_code)
    elif isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError)):
        cause = "refused"
        message = "the peer closed the connection"
    elif isinstance(error, ssl.SSLError):
        reason = (error.reason or str(error)).lower().replace("_", " ")
        cause, message = next(
            (refusal for part, refusal in _REFUSALS_BY_PEERS.items() if part in reason)
        )
        message = message.format(said=reason)
    elif isinstance(error, ConnectionRefusedError):
        cause = "not listening"
        message = "connection refused: check the port and that the agent is running"
    elif isinstance(error, TimeoutError):
        cause = "silent"
        message = "no response: check the address and any firewalls"
    else:
        cause = "unreachable"
        message = f"cannot be reached: {error.strerror or error}"
    return PeerError(f"{where}: {message}", cause=cause)


def _explain_verification_error(code: int) -> tuple[Cause, str]:
    """Returns why this side refused a peer's certificate, given OpenSSL's X509_V_ERR *code*."""
    if code in _REFUSALS_OF_PEERS:
        return _REFUSALS_OF_PEERS[code]
    if code in _OTHER_CLUSTER_CODES:
        return _OTHER_CLUSTER
    return "protocol", f"the peer's certificate was rejected (OpenSSL verification error {code})"


_WRONG_LIST = (
    "the cluster's revocation list is not valid at this machine's time: its clock is wrong "
    "(check with timedatectl)"
)
_REFUSALS_OF_PEERS: dict[int, tuple[Cause, str]] = {
    9: (
        "clock",
        "the peer's certificate is not valid yet according to this machine's clock: one of the "
        "two clocks is wrong (check with timedatectl)",
    ),
    10: (
        "expired",
        "the peer's certificate has expired according to this machine's clock (renew it with "
        "edgesdk cluster rotate, or check the clock with timedatectl)",
    ),
    11: ("clock", _WRONG_LIST),
    12: ("clock", _WRONG_LIST),
    23: ("removed", "the peer was removed from the cluster (revoked)"),
}
"""Why this side refuses a peer's certificate, by OpenSSL's X509_V_ERR code."""
SELF_REVOKED = "this node was removed (revoked)"
"""Distinguishes a peer's refusal of this node from the reverse, which has the same cause."""
# The X509_V_ERR codes for a certificate that this cluster's authority did not issue.
_OTHER_CLUSTER_CODES = {2, 7, 18, 19, 20, 21, 24, 26, 27, 28, 29, 30}
_OTHER_CLUSTER: tuple[Cause, str] = (
    "another cluster",
    "the peer's certificate belongs to another cluster",
)

_NO_TLS: tuple[Cause, str] = (
    "protocol",
    "OpenSSL on this machine is configured without TLS 1.3 ({said}): check openssl.cnf or the "
    "file named by OPENSSL_CONF",
)
_REFUSALS_BY_PEERS: dict[str, tuple[Cause, str]] = {
    "unknown ca": (
        "another cluster",
        "the peer rejected this node's certificate: it belongs to another cluster",
    ),
    "certificate revoked": (
        "removed",
        f"the peer rejected this node's certificate: {SELF_REVOKED}",
    ),
    "certificate expired": (
        "expired",
        "the peer rejected this node's certificate: it has expired according to the peer's clock",
    ),
    "bad certificate": (
        "clock",
        "the peer rejected this node's certificate: it is not valid yet according to the peer's "
        "clock; one of the two clocks is wrong",
    ),
    "did not return a certificate": (
        "protocol",
        "the peer presented no certificate, so it is not part of the cluster",
    ),
    "alert": ("refused", "the peer refused the connection: {said}"),
    "no protocols available": _NO_TLS,
    "no ciphers available": _NO_TLS,
    "": ("protocol", "the remote side does not use the edgesdk protocol: {said}"),
}
"""Maps OpenSSL's handshake errors to the reason for a peer's rejection. The first match wins."""


_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
_SPARE_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def _clearing_errors(method: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    def call(*arguments: _Parameters.args, **options: _Parameters.kwargs) -> _Result:
        try:
            return method(*arguments, **options)
        except OSError as error:
            if not isinstance(error, ssl.SSLError):
                # Python has no function for ERR_clear_error(), but calls it for each new session.
                _SPARE_CONTEXT.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)
            raise

    return call


class _IsolatedSocket(ssl.SSLSocket):
    """A socket whose failure does not spread to other connections.

    With OpenSSL 3.4 and later, Python leaves a system call's error in the thread's error queue.
    Each later read or write of that thread that would block raises it again, on any connection.
    See https://github.com/python/cpython/issues/148594.
    """

    do_handshake = _clearing_errors(ssl.SSLSocket.do_handshake)
    read = _clearing_errors(ssl.SSLSocket.read)  # recv() and recv_into() call it
    send = _clearing_errors(ssl.SSLSocket.send)


def _configure_context(context: ssl.SSLContext, credentials: Credentials) -> ssl.SSLContext:
    context.sslsocket_class = _IsolatedSocket
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
    trusted = pem(credentials.authority) + pem(credentials.revocations.current)
    with in_memory(trusted) as path:
        context.load_verify_locations(path)
    _load_own_certificate(context, credentials)
    return context


def anonymous_server_context(credentials: Credentials) -> ssl.SSLContext:
    """Creates a server context for clients without a valid certificate: joining and renewal."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    _load_own_certificate(context, credentials)
    return context


def anonymous_client_context() -> ssl.SSLContext:
    """Creates the client context for joining and renewal.

    The caller must check the server's certificate itself.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def write_message(connection: ssl.SSLSocket, data: bytes) -> None:
    """Sends up to 65,535 bytes behind their length."""
    connection.sendall(len(data).to_bytes(2, "big") + data)


def read_message(connection: ssl.SSLSocket, limit: int = 16 << 10) -> bytes:
    """Reverses :func:`write_message`. Raises OSError, also for more than *limit* bytes."""
    length = int.from_bytes(_read_exactly(connection, 2), "big")
    if length > limit:
        raise OSError(f"a message of {length} bytes is too large")
    return _read_exactly(connection, length)


def _read_exactly(connection: ssl.SSLSocket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = connection.recv(count - len(data))
        if not piece:
            raise OSError("the connection was closed")
        data += piece
    return data


def _load_own_certificate(context: ssl.SSLContext, credentials: Credentials) -> None:
    keys = credentials.keys
    with in_memory(pem(keys.certificate) + key_pem(keys.key)) as path:
        context.load_cert_chain(path)
