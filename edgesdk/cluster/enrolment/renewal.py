"""The protocol by which a node obtains a new certificate from the node that holds the CA.

An expired certificate cannot pass mutual TLS, so a renewal has its own kind of connection on the
cluster port: the byte ``RENEWAL``, then TLS in which only the server presents a certificate. The
server sends a challenge, its time and its revocation list. If the node's certificate is due, the
node sends it with a new public key, signs the challenge with both keys, and receives the successor.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
import socket
import ssl
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Annotated, cast, get_args

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from edgesdk.cluster.pki.certificates import make_bundle, make_key
from edgesdk.cluster.pki.credentials import (
    Credentials,
    is_issued_by,
    key_pem,
    pem,
    read_bounded,
    subject_of,
    write_whole,
)
from edgesdk.cluster.pki.renewal_policy import OnlineAuthority, is_due
from edgesdk.cluster.transport.connection import RENEWAL, Address, explained
from edgesdk.cluster.transport.tls import anonymous_client_context, read_message, write_message
from edgesdk.errors import BundleError, Cause, EdgeError, PeerError

log = logging.getLogger(__name__)

_CONNECT_SECONDS = 3.0
_DER = serialization.Encoding.DER
_ECDSA = ec.ECDSA(hashes.SHA256())
_MAX_MESSAGE = 0xFFFF
_MAX_LIST = 48 << 10
_REPLY_S = 15.0  # the authority syncs several files, possibly to an SD card
_UNREADABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    msgspec.DecodeError,
)


class _Greeting(msgspec.Struct, frozen=True, array_like=True):
    """The server's first message. *revoked* is its list in DER, or empty if that is too long."""

    challenge: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    now: Annotated[datetime, msgspec.Meta(tz=True)]
    revoked: bytes


class _Request(msgspec.Struct, frozen=True, array_like=True):
    """The current certificate and the new public key in DER, and a signature by each key."""

    certificate: bytes
    public_key: bytes
    old_signature: bytes
    new_signature: bytes


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """The new certificate and the CA's in PEM, or the cause and text of a refusal."""

    cause: str = ""
    message: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    certificate: bytes = b""
    authority: bytes = b""


def answer_renewal(folder: Path, credentials: Credentials, connection: ssl.SSLSocket) -> None:
    """Serves one renewal with the CA in *folder*, after the handshake. Raises OSError."""
    challenge = secrets.token_bytes(32)
    revoked = credentials.revocations.der
    now = datetime.now(timezone.utc).replace(microsecond=0)
    greeting = _Greeting(challenge, now, revoked if len(revoked) <= _MAX_LIST else b"")
    write_message(connection, msgspec.msgpack.encode(greeting))
    connection.settimeout(_REPLY_S)
    data = read_message(connection)
    try:
        presented, key = _verify_request(data, challenge, credentials)
        authority = OnlineAuthority(folder)
        issued = authority.renew(presented, key, now)
        reply = _Reply(certificate=pem(issued), authority=pem(authority.certificate))
        log.info("renewed the certificate of %s", subject_of(issued).node_id)
    except EdgeError as error:
        cause = error.cause if isinstance(error, PeerError) else "refused"
        reply = _Reply(cause, str(error)[:1000])
    write_message(connection, msgspec.msgpack.encode(reply))


def _verify_request(
    data: bytes, challenge: bytes, credentials: Credentials
) -> tuple[x509.Certificate, ec.EllipticCurvePublicKey]:
    """Returns the certificate and new key of a request that proves both keys. Raises PeerError."""
    try:
        request = msgspec.msgpack.decode(data, type=_Request)
        presented = x509.load_der_x509_certificate(request.certificate)
        if not is_issued_by(presented, credentials.authority):
            raise PeerError("the certificate belongs to another cluster", cause="another cluster")
        old_key = presented.public_key()
        new_key = serialization.load_der_public_key(request.public_key)
        if not (
            isinstance(old_key, ec.EllipticCurvePublicKey)
            and isinstance(new_key, ec.EllipticCurvePublicKey)
            and isinstance(new_key.curve, ec.SECP256R1)
        ):
            raise PeerError("expected P-256 keys", cause="protocol")
        signed = _signed_message(challenge, credentials.certificate, request.public_key)
        old_key.verify(request.old_signature, signed, _ECDSA)
        new_key.verify(request.new_signature, signed, _ECDSA)
    except InvalidSignature:
        raise PeerError("the request does not prove its keys", cause="protocol") from None
    except _UNREADABLE:
        raise PeerError("malformed renewal request", cause="protocol") from None
    return presented, new_key


def _signed_message(challenge: bytes, server: x509.Certificate, public_key: bytes) -> bytes:
    """Returns what the node signs. It names the server, so that no other member can relay it."""
    server_hash = hashlib.sha256(server.public_bytes(_DER)).digest()
    return b"edgesdk renewal\0" + challenge + server_hash + public_key


def request_renewal(credentials: Credentials, address: Address) -> datetime:
    """Renews *credentials* and their bundle file at *address*, if they are due by its clock.

    Returns the time of that clock. Raises PeerError if the node there is unreachable, has no CA or
    refuses, and BundleError if a file cannot be written; both leave the bundle as it was.
    """
    with explained(address), socket.create_connection(address, _CONNECT_SECONDS) as tcp_socket:
        tcp_socket.sendall(RENEWAL)
        with anonymous_client_context().wrap_socket(tcp_socket) as connection:
            try:
                return _exchange(credentials, connection)
            except _UNREADABLE as error:
                raise PeerError(f"malformed renewal reply: {error}", cause="protocol") from None


def _exchange(credentials: Credentials, connection: ssl.SSLSocket) -> datetime:
    """Runs the node's side of the protocol, and returns the server's time."""
    server = _verify_server(credentials, connection)
    greeting = msgspec.msgpack.decode(read_message(connection, _MAX_MESSAGE), type=_Greeting)
    if greeting.revoked:
        credentials.revocations.offer(greeting.revoked)
    if credentials.is_revoked or not is_due(credentials.certificate, greeting.now):
        return greeting.now

    assert credentials.path is not None
    key_file = credentials.path.with_name(f"{credentials.path.name}.next-key")
    key = _pending_key(key_file, credentials)
    public_key = key.public_key().public_bytes(
        _DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    signed = _signed_message(greeting.challenge, server, public_key)
    signatures = (signer.sign(signed, _ECDSA) for signer in (credentials.key, key))
    request = _Request(credentials.certificate.public_bytes(_DER), public_key, *signatures)

    connection.settimeout(_REPLY_S)
    write_message(connection, msgspec.msgpack.encode(request))
    reply = msgspec.msgpack.decode(read_message(connection), type=_Reply)

    if reply.cause == "clock":
        return greeting.now
    if reply.cause:
        cause = cast(Cause, reply.cause if reply.cause in get_args(Cause) else "refused")
        raise PeerError("".join(filter(str.isprintable, reply.message)), cause=cause)

    _install_certificate(credentials, reply, key)
    with suppress(OSError):
        key_file.unlink()
    return greeting.now


def _verify_server(credentials: Credentials, connection: ssl.SSLSocket) -> x509.Certificate:
    """Returns the server's certificate if it is a member's. Raises PeerError."""
    # Not checked against the time: this node's clock may be the wrong one.
    server = x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")
    if not is_issued_by(server, credentials.authority):
        raise PeerError("its certificate belongs to another cluster", cause="another cluster")
    if credentials.revocations.revoked(server.serial_number):
        raise PeerError("its certificate was revoked", cause="protocol")
    if subject_of(server).role == "client":
        raise PeerError("its certificate is a client's", cause="role")
    return server


def _install_certificate(
    credentials: Credentials, reply: _Reply, key: ec.EllipticCurvePrivateKey
) -> None:
    """Checks the certificate in *reply*, saves it with its *key*, and switches to it."""
    assert credentials.path is not None
    issued, authority = map(x509.load_pem_x509_certificate, (reply.certificate, reply.authority))
    if not is_issued_by(issued, credentials.authority) or (
        subject_of(issued) != subject_of(credentials.certificate)
    ):
        raise PeerError("it sent the certificate of another node", cause="protocol")

    # The reissued CA may come with a newer list; the next greeting or peer brings that.
    bundle = make_bundle(issued, key, authority, credentials.revocations.current)
    renewed = Credentials.parse(bundle, credentials.path)
    write_whole(credentials.path.resolve(), bundle, replace=True)
    credentials.adopt(renewed)


def _pending_key(file: Path, credentials: Credentials) -> ec.EllipticCurvePrivateKey:
    """Returns the next certificate's key.

    It is on disk before the authority sees it, so that the same request can be repeated after a
    crash.
    """
    with suppress(BundleError, *_UNREADABLE):
        key = serialization.load_pem_private_key(read_bounded(file, 4096, private=True), None)
        is_used = key.public_key() == credentials.key.public_key()
        if isinstance(key, ec.EllipticCurvePrivateKey) and not is_used:
            return key
    new_key = make_key()
    write_whole(file, key_pem(new_key), replace=True)
    return new_key
