"""Lets a new box join a cluster by a token that works once.

The machine that holds the cluster's authority prints a token: its address, a fingerprint of the
authority, and a secret. The joining node connects and checks the authority by the fingerprint. Any
member has a certificate of that authority, so the inviter also proves that it knows the secret,
by a MAC over its certificate. Only then does the node send the secret and the public key that it
has made. It gets a certificate for that key. The private keys of both sides stay where they were
made.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import hashlib
import hmac
import ipaddress
import logging
import re
import secrets
import socket
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from edgesdk.cluster.pki import Credentials, key_pem, pem, write_whole
from edgesdk.cluster.pki_authority import Authority, make_key
from edgesdk.cluster.tls import show_certificate
from edgesdk.errors import BundleError, EdgeError, JoinError, UsageError

log = logging.getLogger(__name__)

VALID_S = 600.0
_FINGERPRINT_BYTES, _SECRET_BYTES = 10, 10
_TOKEN = struct.Struct(f"!4sH{_FINGERPRINT_BYTES}s{_SECRET_BYTES}s")
_PREFIX = "EDGE"
_MAX_OPEN = 16
_MAX_MESSAGE = 16 << 10
_LENGTH = struct.Struct("!H")
_HANDSHAKE_S = 5.0
_AT_ONCE = 8
_NO_WAY = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EINVAL)
# With 68 bits of entropy a guess in a year of trying is out of the question; this keeps the log and
# the processor free.
_TRIES, _TRIES_S = 10, 60.0


class JoinToken(NamedTuple):
    """Says where to join, whom to trust there, and proves the invitation.

    fingerprint: the first ten bytes of the SHA-256 of the authority's certificate.
    """

    host: str
    port: int
    fingerprint: bytes
    secret: bytes

    def __str__(self) -> str:
        """Returns what people copy: ``EDGE-7K3F-...``, letters and digits in groups of four."""
        host = ipaddress.IPv4Address(self.host).packed
        packed = _TOKEN.pack(host, self.port, self.fingerprint, self.secret)
        text = base64.b32encode(packed).decode().rstrip("=")
        return "-".join([_PREFIX, *(text[i : i + 4] for i in range(0, len(text), 4))])

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Reads a token, whatever its case and spaces. Raises UsageError."""
        letters = re.sub(r"[\s-]", "", text).upper()
        try:
            if not letters.startswith(_PREFIX):
                raise ValueError
            letters = letters.removeprefix(_PREFIX)
            packed = base64.b32decode(letters + "=" * (-len(letters) % 8))
            host, port, fingerprint, secret = _TOKEN.unpack(packed)
        except (ValueError, struct.error):
            raise UsageError(
                "this is not a whole joining token: copy all of what edgesdk serve or edgesdk "
                f"invite printed, from {_PREFIX}- on"
            ) from None
        return cls(str(ipaddress.IPv4Address(host)), port, fingerprint, secret)


class Invitations:
    """Remembers secrets that were given out: each is taken once, within ten minutes.

    Time is an argument, in seconds of a clock that only goes forwards. Not thread-safe.
    """

    def __init__(self) -> None:
        self._open: dict[bytes, float] = {}

    def create(self, now: float) -> bytes:
        """Returns a new secret; of more than 16 that are open, the oldest ends."""
        secret = secrets.token_bytes(_SECRET_BYTES)
        while not _promises_proof(secret):
            secret = secrets.token_bytes(_SECRET_BYTES)
        self._expire(now)
        while len(self._open) >= _MAX_OPEN:
            del self._open[next(iter(self._open))]
        self._open[hashlib.sha256(secret).digest()] = now + VALID_S
        return secret

    def redeem(self, secret: bytes, now: float) -> bool:
        """Returns whether *secret* is open, and closes it."""
        self._expire(now)
        wanted = hashlib.sha256(secret).digest()
        found = next((d for d in self._open if hmac.compare_digest(d, wanted)), None)
        if found is None:
            return False
        del self._open[found]
        return True

    def proofs(self, certificate: bytes, now: float) -> bytes:
        """Returns a line for each open secret, which proves to its holder that the owner of
        *certificate* (DER) issued it."""
        self._expire(now)
        return b"".join(_proof(digest, certificate) for digest in self._open)

    def any_open(self, now: float) -> bool:
        self._expire(now)
        return bool(self._open)

    def _expire(self, now: float) -> None:
        for digest in [d for d, ends in self._open.items() if ends <= now]:
            del self._open[digest]


def _promises_proof(secret: bytes) -> bool:
    """Returns whether *secret* comes from an inviter that proves itself.

    Earlier releases send no proof, and the token has no room for a version. So the secret itself
    carries the mark, where nobody on the network can remove it; one in 4,096 old tokens has it by
    chance. Searching for a secret offline still takes 2**80 hashes.
    """
    return hashlib.sha256(b"edgesdk join mark" + secret).hexdigest().startswith("000")


def _proof(digest: bytes, certificate: bytes) -> bytes:
    """Returns a line that follows the authority's PEM block, where earlier releases ignore it."""
    mac = hmac.new(digest, b"edgesdk inviter" + certificate, hashlib.sha256)
    return f"proof {mac.hexdigest()}\n".encode()


class _Application(msgspec.Struct, frozen=True, array_like=True):
    """Carries what the joining box sends: secret, the name it would like, its public key in DER."""

    secret: Annotated[bytes, msgspec.Meta(min_length=_SECRET_BYTES, max_length=_SECRET_BYTES)]
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=63)]
    public_key: Annotated[bytes, msgspec.Meta(max_length=512)]


class _Admission(msgspec.Struct, frozen=True, array_like=True):
    """Carries the answer to the joining box: certificates and revocation list in PEM, members to
    meet; or why it is refused."""

    refused: str = ""
    certificate: bytes = b""
    authority: bytes = b""
    revoked: bytes = b""
    seeds: list[str] = []


class JoinServer:
    """Admits boxes that show a token, on a port that is open only while a token is. Thread-safe.

    authority: signs. credentials: this node's own, shown to the box. host: tells where boxes
    reach this machine. port: 0 takes a free one. seeds: addresses of members, ``HOST:PORT``.
    joined: told the name of each box that was admitted.
    """

    def __init__(
        self,
        authority: Authority,
        credentials: Credentials,
        *,
        host: Callable[[], str],
        port: int = 0,
        seeds: Callable[[], list[str]],
        joined: Callable[[str], object] = lambda name: None,
    ) -> None:
        self._authority, self._credentials = authority, credentials
        self._host, self._port = host, port
        self._seeds, self._joined = seeds, joined
        self._invitations = Invitations()
        self._lock = threading.Lock()
        self._listener: socket.socket | None = None
        self._busy = threading.BoundedSemaphore(_AT_ONCE)
        self._tries: deque[float] = deque(maxlen=_TRIES)

    def invite(self) -> JoinToken:
        """Makes a token that works once, for ten minutes, on another port if ours is taken."""
        with self._lock:
            if self._listener is None:
                self._listen()
            secret = self._invitations.create(time.monotonic())
        fingerprint = bytes.fromhex(self._credentials.fingerprint)[:_FINGERPRINT_BYTES]
        return JoinToken(self._host(), self._port, fingerprint, secret)

    def close(self) -> None:
        """Stops listening; tokens that are open end. Idempotent."""
        with self._lock:
            listener, self._listener = self._listener, None
            self._invitations = Invitations()
        if listener is not None:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _listen(self) -> None:
        """Holds the lock."""
        try:
            listener = socket.create_server(("0.0.0.0", self._port), backlog=_AT_ONCE)  # noqa: S104
        except OSError:
            listener = socket.create_server(("0.0.0.0", 0), backlog=_AT_ONCE)  # noqa: S104
            free = listener.getsockname()[1]  # the token names it
            log.warning("port %d is taken: boxes join on port %d for now", self._port, free)
        self._port = listener.getsockname()[1]
        listener.settimeout(1.0)
        self._listener = listener
        threading.Thread(target=self._accept, args=(listener,), name="join", daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            with self._lock:
                if self._listener is not listener:
                    return
                if not self._invitations.any_open(time.monotonic()):
                    self._listener = None
                    listener.close()
                    return
            try:
                connection, address = listener.accept()
            except TimeoutError:
                continue
            except OSError:
                return
            if not self._busy.acquire(blocking=False):
                connection.close()
                continue
            threading.Thread(target=self._serve, args=(connection, address[0]), daemon=True).start()

    def _serve(self, connection: socket.socket, host: str) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        show_certificate(context, self._credentials)
        try:
            connection.settimeout(_HANDSHAKE_S)
            with context.wrap_socket(connection, server_side=True) as secure:
                own = self._credentials.certificate.public_bytes(serialization.Encoding.DER)
                with self._lock:
                    proofs = self._invitations.proofs(own, time.monotonic())
                _write(secure, pem(self._credentials.authority) + proofs)
                application = msgspec.msgpack.decode(_read(secure), type=_Application)
                _write(secure, msgspec.msgpack.encode(self._admit(application, host)))
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.info("%s tried to join and broke off: %s", host, error)
        finally:
            connection.close()
            self._busy.release()

    def _admit(self, application: _Application, host: str) -> _Admission:
        now = time.monotonic()
        with self._lock:
            if len(self._tries) == _TRIES and now - self._tries[0] < _TRIES_S:
                return _Admission("too many wrong tokens were tried: wait a minute")
            if not self._invitations.redeem(application.secret, now):
                self._tries.append(now)
                log.warning("%s tried to join with a token that is not open", host)
                return _Admission(
                    "this token was used already, is older than ten minutes or mistyped: edgesdk "
                    "invite prints another one"
                )
        try:
            key = serialization.load_der_public_key(application.public_key)
            name, certificate = self._authority.enroll(application.name, key)
        except (ValueError, UnsupportedAlgorithm, EdgeError) as error:
            return _Admission(str(error))
        log.info("%s joined from %s", name, host)
        self._joined(name)
        return _Admission(
            certificate=certificate,
            authority=pem(self._credentials.authority),
            revoked=pem(self._credentials.revocations.current),
            seeds=self._seeds(),
        )


def join_cluster(token: JoinToken, name: str, bundle: Path) -> list[str]:
    """Joins the cluster that made *token* under *name*; returns the addresses of members.

    Writes this node's credentials to *bundle*, which must not exist. The name may get a number
    behind it, where another member has it. Raises JoinError, which says what was answered and
    what to do.
    """
    where = f"{token.host}:{token.port}"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # it is checked by the token's fingerprint, below
    key = make_key()
    public_key = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    try:
        with (
            socket.create_connection((token.host, token.port), _HANDSHAKE_S) as plain,
            context.wrap_socket(plain) as secure,
        ):
            _check_server(token, secure.getpeercert(binary_form=True) or b"", _read(secure))
            application = _Application(token.secret, name, public_key)
            _write(secure, msgspec.msgpack.encode(application))
            admission = msgspec.msgpack.decode(_read(secure), type=_Admission)
    except ConnectionRefusedError:
        raise JoinError(
            f"nobody answers at {where}: the token was used already, is older than ten minutes or "
            "mistyped, or edgesdk serve does not run there any more; edgesdk invite prints another "
            "one there, for each box its own"
        ) from None
    except TimeoutError:
        raise JoinError(
            f"{where} does not answer: is this machine in the same network, and does a firewall "
            "there let TCP through?"
        ) from None
    except OSError as error:
        if error.errno in _NO_WAY:
            raise JoinError(
                f"no way to {where}: {error.strerror}; is the token mistyped, or this machine in "
                "another network?"
            ) from None
        raise JoinError(f"{where} answers, but not as edgesdk does: {error}") from None
    except msgspec.DecodeError as error:
        raise JoinError(f"{where} answers, but not as edgesdk does: {error}") from None
    if admission.refused:
        raise JoinError(f"{where} refuses: {admission.refused}")
    parts = (admission.certificate, key_pem(key), admission.authority, admission.revoked)
    write_whole(bundle, b"".join(parts))
    try:
        joined = Credentials.load(bundle)
    except BundleError:
        bundle.unlink()
        raise
    if not bytes.fromhex(joined.fingerprint).startswith(token.fingerprint):
        bundle.unlink()
        raise JoinError(f"{where} issued a certificate of another cluster than the token names")
    return admission.seeds


def _check_server(token: JoinToken, certificate: bytes, greeting: bytes) -> None:
    """Raises JoinError unless *certificate*, which the other side proved to own, was signed by the
    authority that the token names, and belongs to the inviter.

    greeting: the authority's certificate in PEM, followed by the inviter's proofs.
    """
    try:
        issuer = x509.load_pem_x509_certificate(greeting)
        found = hashlib.sha256(issuer.public_bytes(serialization.Encoding.DER)).digest()
        x509.load_der_x509_certificate(certificate).verify_directly_issued_by(issuer)
        trusted = hmac.compare_digest(found[:_FINGERPRINT_BYTES], token.fingerprint)
    except (ValueError, TypeError, InvalidSignature):
        trusted = False
    if not trusted:
        raise JoinError(
            f"{token.host}:{token.port} is not the machine that printed this token; nothing was "
            "told to it. If that machine's address has changed, edgesdk invite prints a new token"
        )
    proof = _proof(hashlib.sha256(token.secret).digest(), certificate)
    if _promises_proof(token.secret) and proof not in greeting:
        raise JoinError(
            "this token was used already or is older than ten minutes, or "
            f"{token.host}:{token.port} is not the machine that printed this token; the token was "
            "not sent. edgesdk invite prints another one"
        )


def _write(connection: ssl.SSLSocket, data: bytes) -> None:
    connection.sendall(_LENGTH.pack(len(data)) + data)


def _read(connection: ssl.SSLSocket) -> bytes:
    (length,) = _LENGTH.unpack(_read_exactly(connection, _LENGTH.size))
    if length > _MAX_MESSAGE:
        raise OSError(f"a message of {length} bytes")
    return _read_exactly(connection, length)


def _read_exactly(connection: ssl.SSLSocket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece: Any = connection.recv(count - len(data))
        if not piece:
            raise OSError("the connection was closed")
        data += piece
    return data
