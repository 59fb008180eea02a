"""Adds a node to a cluster with a token, which by default works once.

The machine that holds the cluster's CA prints a token with its address, the CA's fingerprint and a
secret. The joining node connects and verifies the CA against the fingerprint. Because every node
has a certificate from that CA, the inviter also proves that it knows the secret with a MAC over its
certificate. Only then does the joining node send the secret and its newly generated public key, for
which it receives a certificate. Private keys never leave either machine.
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
from collections.abc import Callable, Container, Iterator, Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization

from edgesdk.cluster.discovery import browse
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.certificates import make_key
from edgesdk.cluster.pki.credentials import Credentials, key_pem, pem, subject_of, write_whole
from edgesdk.cluster.transport.tls import (
    anonymous_client_context,
    anonymous_server_context,
    read_message,
    write_message,
)
from edgesdk.errors import BundleError, EdgeError, JoinError, UsageError
from edgesdk.support.node_requests import OLDEST_RELEASE, UPGRADE_REMEDY

log = logging.getLogger(__name__)

VALID_S = 600.0
_FINGERPRINT_BYTES = 10
_SECRET_BYTES = 10
_TOKEN = struct.Struct(f"!4sH{_FINGERPRINT_BYTES}s{_SECRET_BYTES}s")
_PREFIX = "EDGE"
_MAX_OPEN = 16
_BROWSE_S = 2.0
_MAX_HOSTS = 4
_OTHER_ADDRESS = "edgesdk invite --address HOST prints a token for another address"
_TOO_OLD = f"runs an edgesdk older than {OLDEST_RELEASE}, and is refused; {UPGRADE_REMEDY}"
_PROOF_PREFIX = b"proof "
_HANDSHAKE_S = 5.0
_ADMISSION_S = 60.0  # the inviter signs for one node at a time
_CANCELLATION_FILE = "cancelled"
_ACCEPT_PAUSE_S = 0.05
_MAX_CONCURRENT = 8
_UNREACHABLE_ERRNOS = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EINVAL)
# Guessing 68 bits of entropy is infeasible anyway. This limit protects the log and the CPU.
_MAX_FAILURES = 10
_FAILURE_WINDOW_S = 60.0


class JoinToken(NamedTuple):
    """The inviter's address, the CA to trust there, and the secret that proves the invitation.

    *fingerprint* is the first ten bytes of the SHA-256 of the CA certificate.
    """

    host: str
    port: int
    fingerprint: bytes
    secret: bytes

    def __str__(self) -> str:
        """Returns the printed form: ``EDGE-7K3F-...``, letters and digits in groups of four."""
        host = ipaddress.IPv4Address(self.host).packed
        packed = _TOKEN.pack(host, self.port, self.fingerprint, self.secret)
        text = base64.b32encode(packed).decode().rstrip("=")
        return "-".join([_PREFIX, *(text[i : i + 4] for i in range(0, len(text), 4))])

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Reads a token, whatever its case and spaces. Raises UsageError."""
        normalised = re.sub(r"[\s-]", "", text).upper()
        try:
            if not normalised.startswith(_PREFIX):
                raise ValueError
            normalised = normalised.removeprefix(_PREFIX)
            packed = base64.b32decode(normalised + "=" * (-len(normalised) % 8))
            host, port, fingerprint, secret = _TOKEN.unpack(packed)
        except (ValueError, struct.error):
            raise UsageError(
                "incomplete join token: copy the whole token that edgesdk serve or edgesdk "
                f"invite printed, starting with {_PREFIX}-"
            ) from None
        return cls(str(ipaddress.IPv4Address(host)), port, fingerprint, secret)


def checked_token_host(address: str | None) -> str | None:
    """Returns the value of ``--address`` as a token holds it. Raises UsageError."""
    try:
        return None if address is None else str(ipaddress.IPv4Address(address))
    except ValueError:
        raise UsageError(
            f"--address {address}: expected an IPv4 address, such as 10.8.0.6"
        ) from None


def cancel_invitations(authority: Path) -> None:
    """Ends the open tokens of the CA in the folder *authority*, whichever processes serve them.

    Raises BundleError.
    """
    mark = secrets.token_hex().encode()
    write_whole(authority / _CANCELLATION_FILE, mark, mode=0o644, replace=True)


class Invitations:
    """The issued secrets, each valid for a number of uses and a limited time.

    Time is passed in, as seconds of a monotonic clock. Not thread-safe.
    """

    def __init__(self) -> None:
        self._open: dict[bytes, tuple[float, int]] = {}  # expiry and uses left, by SHA-256

    def create(self, now: float, uses: int = 1, valid_s: float = VALID_S) -> bytes:
        """Returns a new secret; of more than 16 that are open, the oldest ends."""
        secret = secrets.token_bytes(_SECRET_BYTES)
        while not _promises_proof(secret):
            secret = secrets.token_bytes(_SECRET_BYTES)
        self._expire(now)
        while len(self._open) >= _MAX_OPEN:
            del self._open[next(iter(self._open))]
        self._open[hashlib.sha256(secret).digest()] = now + valid_s, uses
        return secret

    def redeem(self, secret: bytes, now: float, *, dry_run: bool = False) -> bool:
        """Returns whether *secret* is open, and takes one of its uses unless it is a *dry_run*."""
        self._expire(now)
        secret_hash = hashlib.sha256(secret).digest()
        for digest, (expiry, uses) in self._open.items():
            if hmac.compare_digest(digest, secret_hash):
                self._open[digest] = expiry, uses if dry_run else uses - 1
                return True
        return False

    def proofs(self, certificate: bytes, now: float) -> bytes:
        """Returns a line of proof for each open secret.

        It shows the secret's holder that the owner of *certificate* (DER) issued the secret.
        """
        self._expire(now)
        return b"".join(_proof(digest, certificate) for digest in self._open)

    def any_open(self, now: float) -> bool:
        self._expire(now)
        return bool(self._open)

    def _expire(self, now: float) -> None:
        for digest, (expiry, uses) in list(self._open.items()):
            if expiry <= now or uses <= 0:
                del self._open[digest]


def _promises_proof(secret: bytes) -> bool:
    """Returns whether *secret* comes from an inviter that proves itself.

    Release 0.10 demands the proof only for a secret with this mark, which nobody on the network can
    remove. Searching for a secret offline still takes 2**80 hashes.
    """
    return hashlib.sha256(b"edgesdk join mark" + secret).hexdigest().startswith("000")


def _proof(digest: bytes, certificate: bytes) -> bytes:
    """Returns a line that follows the authority's PEM block."""
    mac = hmac.new(digest, b"edgesdk inviter" + certificate, hashlib.sha256)
    return _PROOF_PREFIX + f"{mac.hexdigest()}\n".encode()


class CommonCameraNames(msgspec.Struct, frozen=True, array_like=True):
    """Tells a joining node about those of its cameras' names that the inviter has too.

    Attributes:
        same: The names that mean the same address on both.
        namesakes: The other ones, with the titles of the inviter's cameras.
    """

    same: list[str] = []
    namesakes: dict[str, str] = {}


class _Application(msgspec.Struct, frozen=True, array_like=True):
    """A join request: the secret, the preferred name, the public key in DER, and a digest of the
    address of each of the node's own cameras. Only a too old release omits those."""

    secret: Annotated[bytes, msgspec.Meta(min_length=_SECRET_BYTES, max_length=_SECRET_BYTES)]
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=63)]
    public_key: Annotated[bytes, msgspec.Meta(max_length=512)]
    cameras: dict[str, bytes] | None = None


class _Admission(msgspec.Struct, frozen=True, array_like=True):
    """A join response: certificates and revocation list in PEM and seeds, or a refusal.

    Only a too old release admits a node without *cameras*.
    """

    refused: str = ""
    certificate: bytes = b""
    authority: bytes = b""
    revoked: bytes = b""
    seeds: list[str] = []
    cameras: CommonCameraNames | None = None


def _refusal(reason: str) -> _Admission:
    return _Admission(reason, cameras=CommonCameraNames())  # release 0.10 cannot read None there


class JoinServer:
    """Admits nodes with a valid token. The port is open only while a token is valid.

    Thread-safe.

    authority: signs the certificates.
    credentials: this node's, presented to the joining node.
    host: provides the address at which other machines reach this one.
    bind: the local address to listen on.
    port: 0 selects a free port.
    seeds: the addresses of nodes, as ``HOST:PORT``.
    compare: called with the name of each admitted node, and its cameras as in :func:`enrol`.
    joined: called with its name next, before it gets its certificate.
    answered: called with its name and address afterwards, so the node does not wait for it.
    reserved: returns the free names that a node must not get.
    uses: the number of nodes that each token admits.
    is_restricted: their certificates say that they were invited with ``--no-cameras``.
    """

    def __init__(
        self,
        authority: Authority,
        credentials: Credentials,
        *,
        host: Callable[[], str],
        bind: str = "0.0.0.0",  # noqa: S104
        port: int = 0,
        seeds: Callable[[], list[str]],
        compare: Callable[[str, Mapping[str, bytes]], CommonCameraNames] | None = None,
        joined: Callable[[str], object] = lambda name: None,
        reserved: Callable[[], Container[str]] = tuple,
        answered: Callable[[str, str], object] = lambda name, host: None,
        uses: int = 1,
        is_restricted: bool = False,
    ) -> None:
        self._authority = authority
        self._credentials = credentials
        self._host = host
        self._bind = bind
        self._port = port
        self._seeds = seeds
        self._compare = compare or (lambda name, cameras: CommonCameraNames())
        self._joined = joined
        self._reserved = reserved
        self._answered = answered
        self._uses = uses
        self._is_restricted = is_restricted
        self._invitations = Invitations()
        self._cancellation_mark = b""
        self._admissions_in_progress = 0
        self._lock = threading.Condition()
        self._listener: socket.socket | None = None
        self._max_connections = _MAX_CONCURRENT + uses - 1  # all invited nodes may come at once
        self._busy = threading.BoundedSemaphore(self._max_connections)
        self._failure_times: deque[float] = deque(maxlen=_MAX_FAILURES)

    def invite(self, valid_s: float = VALID_S) -> JoinToken:
        """Makes a token that works for *valid_s*, on another port if ours is taken."""
        with self._lock:
            if self._listener is None:
                self._listen()
            secret = self._open_invitations().create(time.monotonic(), self._uses, valid_s)
        fingerprint = self._credentials.authority.fingerprint(hashes.SHA256())[:_FINGERPRINT_BYTES]
        return JoinToken(self._host(), self._port, fingerprint, secret)

    def close(self) -> None:
        """Stops listening; tokens that are open end. Idempotent."""
        with self._lock:
            listener, self._listener = self._listener, None
            self._invitations = Invitations()
            self._lock.notify_all()
        if listener is not None:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def wait(self) -> None:
        """Returns once no token is open, and the callbacks for all admitted nodes have returned."""
        with self._lock:
            self._lock.wait_for(lambda: self._listener is None and not self._admissions_in_progress)

    def _open_invitations(self) -> Invitations:
        """Returns those that :func:`cancel_invitations` has not ended. Requires the lock."""
        with contextlib.suppress(OSError):
            mark = (self._authority.folder / _CANCELLATION_FILE).read_bytes()
            if mark != self._cancellation_mark:
                self._cancellation_mark = mark
                self._invitations = Invitations()
        return self._invitations

    @contextlib.contextmanager
    def _admitting(self) -> Iterator[None]:
        with self._lock:
            self._admissions_in_progress += 1
        try:
            yield
        finally:
            with self._lock:
                self._admissions_in_progress -= 1
                self._lock.notify_all()

    def _listen(self) -> None:
        """Opens the port, and accepts connections on a new thread. Requires the lock."""
        try:
            listener = socket.create_server((self._bind, self._port), backlog=self._max_connections)
        except OSError:
            listener = socket.create_server((self._bind, 0), backlog=self._max_connections)
            free_port = listener.getsockname()[1]  # the token names it
            log.warning("port %d is in use: nodes join on port %d instead", self._port, free_port)
        self._port = listener.getsockname()[1]
        listener.settimeout(1.0)
        self._listener = listener
        threading.Thread(target=self._accept, args=(listener,), name="join", daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            with self._lock:
                if self._listener is not listener:
                    return
                if not self._open_invitations().any_open(time.monotonic()):
                    self._listener = None
                    listener.close()
                    self._lock.notify_all()
                    return
            try:
                connection, address = listener.accept()
            except TimeoutError:
                continue
            except OSError as error:
                # The listener was closed, or the error passes, as a lack of descriptors does.
                log.debug("a join attempt was not accepted: %s", error)
                time.sleep(_ACCEPT_PAUSE_S)
                continue
            self._start_serving(connection, address[0])

    def _start_serving(self, connection: socket.socket, host: str) -> None:
        if not self._busy.acquire(blocking=False):
            connection.close()
            return
        try:
            threading.Thread(target=self._serve, args=(connection, host), daemon=True).start()
        except RuntimeError as error:
            log.warning("join attempt from %s was refused: %s", host, error)
            connection.close()
            self._busy.release()

    def _serve(self, connection: socket.socket, host: str) -> None:
        context = anonymous_server_context(self._credentials)
        try:
            connection.settimeout(_HANDSHAKE_S)
            with context.wrap_socket(connection, server_side=True) as secure:
                own_certificate = self._credentials.certificate.public_bytes(
                    serialization.Encoding.DER
                )
                with self._lock:
                    proofs = self._open_invitations().proofs(own_certificate, time.monotonic())
                write_message(secure, pem(self._credentials.authority) + proofs)
                application = msgspec.msgpack.decode(read_message(secure), type=_Application)
                with self._admitting():
                    self._answer(secure, self._admit(application, host), host)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.info("join attempt from %s was aborted: %s", host, error)
        finally:
            connection.close()
            self._busy.release()

    def _answer(self, secure: ssl.SSLSocket, admission: _Admission, host: str) -> None:
        try:
            write_message(secure, msgspec.msgpack.encode(admission))
        finally:  # the owner must learn of every certificate, also if its node has hung up
            if admission.certificate:
                certificate = x509.load_pem_x509_certificate(admission.certificate)
                self._answered(subject_of(certificate).node_id, host)

    def _admit(self, application: _Application, host: str) -> _Admission:
        now = time.monotonic()
        with self._lock:
            if (
                len(self._failure_times) == _MAX_FAILURES
                and now - self._failure_times[0] < _FAILURE_WINDOW_S
            ):
                return _refusal("too many attempts with a wrong token: wait a minute")
            is_too_old = application.cameras is None
            if not self._open_invitations().redeem(application.secret, now, dry_run=is_too_old):
                self._failure_times.append(now)
                log.warning("%s tried to join with an invalid token", host)
                return _refusal(
                    "this token was already used, has expired, was cancelled or is mistyped: run "
                    "edgesdk invite to create a new one"
                )
        if application.cameras is None:
            log.warning("%r at %s cannot join: it %s", application.name, host, _TOO_OLD)
            return _refusal(f"this machine {_TOO_OLD}")
        try:
            key = serialization.load_der_public_key(application.public_key)
            name, certificate = self._authority.enroll(
                application.name, key, reserved=self._reserved(), is_restricted=self._is_restricted
            )
            cameras = self._compare(name, application.cameras)
        except (ValueError, UnsupportedAlgorithm, EdgeError) as error:
            return _refusal(str(error))
        log.info("%s joined from %s", name, host)
        self._joined(name)
        return _Admission(
            certificate=certificate,
            authority=pem(self._credentials.authority),
            revoked=pem(self._credentials.revocations.current),
            seeds=self._seeds(),
            cameras=cameras,
        )


class Enrolment(NamedTuple):
    """Holds the new *node*'s name, that of its *inviter*, the addresses of *seeds*, and how its
    *cameras* compare with the inviter's."""

    node: str
    inviter: str
    seeds: list[str]
    cameras: CommonCameraNames = CommonCameraNames()


def join_cluster(token: JoinToken, name: str, bundle: Path) -> list[str]:
    """Joins as :func:`enrol` does, and returns the addresses of the cluster's nodes."""
    return enrol(token, name, bundle).seeds


def enrol(
    token: JoinToken, name: str, bundle: Path, cameras: Mapping[str, bytes] = {}
) -> Enrolment:
    """Joins the cluster that issued *token* as *name*.

    Writes this node's credentials to *bundle*, which must not exist. A number is appended to the
    name if it is taken. *cameras* has a digest of each own camera's address, by name. Raises
    JoinError with the cause and the remedy.
    """
    try:
        return _join(token, name, bundle, cameras)
    except _Unreached as error:
        # The token has room for one address, which may be on a network that this machine is not in.
        for host in _alternative_hosts(token):
            with contextlib.suppress(_Unreached):
                return _join(token._replace(host=host), name, bundle, cameras)
        raise JoinError(str(error)) from None


def _alternative_hosts(token: JoinToken) -> list[str]:
    """Discovers other addresses in the token's cluster, those of the CA's node first."""
    cluster = token.fingerprint.hex()[:16]
    _, foreign_nodes = browse(None, _BROWSE_S)
    nodes = [node for node in foreign_nodes if node.cluster == cluster]
    nodes.sort(key=lambda node: not node.has_authority)

    hosts: list[str] = []
    for node in nodes:
        hosts += [address for address in node.addresses if address != token.host]
    return list(dict.fromkeys(hosts))[:_MAX_HOSTS]


class _Unreached(JoinError):
    """The inviter is not at that address, and the secret was not sent."""


def _join(token: JoinToken, name: str, bundle: Path, cameras: Mapping[str, bytes]) -> Enrolment:
    where = f"{token.host}:{token.port}"
    context = anonymous_client_context()  # the server is checked by the token's fingerprint
    key = make_key()
    public_key = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )

    try:
        with (
            socket.create_connection((token.host, token.port), _HANDSHAKE_S) as tcp_socket,
            context.wrap_socket(tcp_socket) as secure,
        ):
            certificate = secure.getpeercert(binary_form=True) or b""
            _check_server(token, certificate, read_message(secure))
            inviter = subject_of(x509.load_der_x509_certificate(certificate)).node_id

            secure.settimeout(_ADMISSION_S)
            application = _Application(token.secret, name, public_key, dict(cameras))
            write_message(secure, msgspec.msgpack.encode(application))
            admission = msgspec.msgpack.decode(read_message(secure), type=_Admission)
    except ConnectionRefusedError:
        raise _Unreached(
            f"connection to {where} refused: the token was already used, has expired, was "
            "cancelled or is mistyped, or edgesdk serve is no longer running there; run edgesdk "
            "invite there to create a new token for each node"
        ) from None
    except TimeoutError:
        raise _Unreached(
            f"no response from {where}: check that both machines are in the same network and that "
            f"no firewall blocks the TCP port; {_OTHER_ADDRESS}"
        ) from None
    except OSError as error:
        if error.errno in _UNREACHABLE_ERRNOS:
            raise _Unreached(
                f"cannot reach {where}: {error.strerror}; check the token for typos and that both "
                f"machines are in the same network; {_OTHER_ADDRESS}"
            ) from None
        raise JoinError(f"{where} did not respond with the edgesdk protocol: {error}") from None
    except msgspec.DecodeError as error:
        raise JoinError(f"{where} did not respond with the edgesdk protocol: {error}") from None

    if admission.refused:
        raise JoinError(f"{where} refused the request: {admission.refused}")
    if admission.cameras is None:
        raise JoinError(
            f"the inviter {inviter} {_TOO_OLD}. It has already registered this machine, so run "
            "edgesdk cluster remove there before you invite it again"
        )
    parts = (admission.certificate, key_pem(key), admission.authority, admission.revoked)
    write_whole(bundle, b"".join(parts))
    try:
        joined = Credentials.read(bundle)  # a wrong clock must not waste the token
    except BundleError:
        bundle.unlink()
        raise
    if not joined.authority.fingerprint(hashes.SHA256()).startswith(token.fingerprint):
        bundle.unlink()
        raise JoinError(
            f"{where} issued a certificate for a different cluster than the one in the token"
        )

    # The address that has just worked, in case the inviter names one that this node cannot reach.
    reached = [f"{token.host}:{seed.rpartition(':')[2]}" for seed in admission.seeds[:1]]
    seeds = list(dict.fromkeys([*reached, *admission.seeds]))
    return Enrolment(joined.node_id, inviter, seeds, admission.cameras)


def _check_server(token: JoinToken, certificate: bytes, greeting: bytes) -> None:
    """Raises JoinError unless *certificate* is the inviter's, signed by the token's authority.

    The other side has proved that it owns *certificate*.

    greeting: the authority's certificate in PEM, followed by the inviter's proofs.
    """
    try:
        issuer = x509.load_pem_x509_certificate(greeting)
        issuer_hash = hashlib.sha256(issuer.public_bytes(serialization.Encoding.DER)).digest()
        x509.load_der_x509_certificate(certificate).verify_directly_issued_by(issuer)
        is_trusted = hmac.compare_digest(issuer_hash[:_FINGERPRINT_BYTES], token.fingerprint)
    except (ValueError, TypeError, InvalidSignature):
        is_trusted = False
    if not is_trusted:
        raise _Unreached(
            f"{token.host}:{token.port} is not the machine that printed this token; the token was "
            "not sent. If that machine's address has changed, run edgesdk invite to create a new "
            "token"
        )
    if _PROOF_PREFIX not in greeting and not _promises_proof(token.secret):
        raise JoinError(f"the inviter at {token.host}:{token.port} {_TOO_OLD}")
    if _proof(hashlib.sha256(token.secret).digest(), certificate) not in greeting:
        raise JoinError(
            "this token was already used, has expired or was cancelled, or "
            f"{token.host}:{token.port} is not the machine that printed this token; the token was "
            "not sent. Run edgesdk invite to create a new one"
        )
