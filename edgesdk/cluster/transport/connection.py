"""TLS connections between nodes.

The listening side sends its hello first. In TLS 1.3 a client completes its handshake before the
server has validated its certificate, so the client's first read returns either the hello or the
rejection. A hello is a msgpack array with a two-byte length prefix, to which newer versions
may append elements.
"""

from __future__ import annotations

import socket
import ssl
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Annotated

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.pki.releases import OldNode, OldRelease, is_supported
from edgesdk.cluster.transport.tls import TlsContexts, authenticated, explain
from edgesdk.errors import MalformedMessage, PeerError

Address = tuple[str, int]

PROTOCOL = 1
MESSAGES = 1
CALLS = 2
"""The purpose of a connection: the *kind* in the client's hello."""

PING, PONG, BYE, CANCEL, REVOCATIONS, DUPLICATE = range(0x80, 0x86)
"""The transport's own kinds of message."""

RENEWAL = b"R"
"""Precedes the TLS handshake of a certificate renewal. No TLS record starts with this byte."""

HANDSHAKE_SECONDS = 15.0
"""Generous, because a second attempt would cost a slow link or a busy CPU the same again."""
IDLE_SECONDS = 60.0
"""How long a client may leave a call connection unused, unless it ``keeps_idle`` ones."""
STUCK_RETRANSMITS = 2
"""After this many retransmissions of one segment, a connection counts as stuck."""
MAX_MESSAGE = 4096
"""The maximum size of a message, in bytes."""
RECORD_BYTES = 16384
"""The maximum size of a TLS record, in bytes."""

_MAX_HELLO = 1024
_SOCKET_BUFFER_BYTES = 1 << 16
_RECORDS_PER_READ = 64
# Fields of Linux's struct tcp_info: bytes received, segments out and in, bytes sent. A segment has
# 52 bytes of headers (IPv4, and TCP with timestamps).
_TCP_INFO = struct.Struct("=128x Q II 56x Q")
_SEGMENT_BYTES = 52
# Options of linux/tcp.h that Python does not name, and the range of the second.
_TCP_THIN_LINEAR_TIMEOUTS = 16
_TCP_RTO_MAX_MS = 44
_MIN_RTO_LIMIT_MS = 1000
_MAX_RTO_LIMIT_MS = 120_000
_LENGTH = struct.Struct("!H")

# How long a refused peer may take to read the reason before the socket is closed under it.
_LINGER_SECONDS = 0.25
_LOST_RETRANSMITS = 3  # of one segment; fewer happen on any link
_RECV_BYTES = 1 << 16
_KEEPALIVE_OPTIONS = {socket.TCP_KEEPIDLE: 120, socket.TCP_KEEPINTVL: 20, socket.TCP_KEEPCNT: 6}

_U63 = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Text = Annotated[str, msgspec.Meta(max_length=64)]


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The first message from each side of a connection.

    kind: :data:`MESSAGES` or :data:`CALLS`.
    incarnation: a random number per process, which reveals a restart.
    revocations: the number of the sender's revocation list.
    port: the sender's listening port, or 0.
    version: the sender's release. It is empty on a connection that only carries requests.
    calls: how many frame groups may be in flight to the sender on one connection.
    keeps_idle: whether the sender leaves it to a node to close its unused call connections.
    """

    protocol: Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
    kind: Annotated[int, msgspec.Meta(ge=0, le=255)]
    incarnation: _U63
    revocations: _U63
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    site: _Text = ""
    version: _Text = ""
    calls: Annotated[int, msgspec.Meta(ge=1)] = 1
    keeps_idle: bool = False


_hellos = msgspec.msgpack.Decoder(Hello)


class HandshakeLost(PeerError):
    """Reports that TCP has connected, but could not deliver the larger packets of TLS."""


def _retransmits(sock: socket.socket) -> int:
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]  # tcpi_retransmits
    except OSError:
        return 0


def _raise_if_lost(sock: socket.socket, error: BaseException) -> None:
    """Raises HandshakeLost if that explains the *error*. A frozen node's kernel acknowledges."""
    if isinstance(error, OSError) and _retransmits(sock) >= _LOST_RETRANSMITS:
        message = "no response to the handshake: the network loses its packets; check the MTU"
        raise HandshakeLost(message, cause="silent") from None


@contextmanager
def explained(address: Address) -> Iterator[None]:
    """Converts connection errors to a PeerError that names *address* and the cause."""
    where = f"{address[0]}:{address[1]}"
    try:
        yield
    except OldRelease:
        raise
    except PeerError as error:
        error_type = HandshakeLost if isinstance(error, HandshakeLost) else PeerError
        raise error_type(f"{where}: {error}", cause=error.cause) from None
    except MalformedMessage as error:
        raise PeerError(f"{where}: {error}", cause="protocol") from None
    except OSError as error:
        raise explain(error, where) from None


class SecureConnection:
    """A TLS connection to an authenticated node of the cluster.

    Use it from one thread at a time, as OpenSSL requires. Any thread may call :meth:`abort`.
    Deadlines are ``time.monotonic()`` values. Reads and writes raise OSError, including
    TimeoutError.
    """

    __slots__ = ("_expires_s", "address", "certificate", "hello", "sock", "subject", "used")

    def __init__(
        self, sock: ssl.SSLSocket, address: Address, credentials: Credentials, hello: Hello
    ) -> None:
        """Raises PeerError if the other end of *sock* is no member of the same cluster."""
        self.sock = sock
        self.address = address
        self.subject, self.certificate = authenticated(sock, credentials)
        self.hello = hello
        self.used = time.monotonic()  # the time of the last read or write
        self._expires_s = min(self.certificate.not_valid_after_utc, credentials.expires).timestamp()

    @property
    def has_expired(self) -> bool:
        """Returns whether the certificate with which either end connected has expired since."""
        return time.time() > self._expires_s

    @classmethod
    def connect(
        cls,
        contexts: TlsContexts,
        address: Address,
        hello: Hello,
        *,
        deadline: float,
        expected: str | None = None,
        source: Address | None = None,
        handshake_s: float = 0.0,
    ) -> SecureConnection:
        """Connects to the member that listens at *address*.

        expected: the node id that must answer there.
        handshake_s: the least time for the handshake once TCP has connected, even past *deadline*.

        Raises PeerError, which names the cause.
        """
        with explained(address):
            try:
                remaining_s = max(0.001, deadline - time.monotonic())
                tcp_socket = socket.create_connection(address, remaining_s, source)
            except socket.gaierror as error:
                raise PeerError(
                    f"cannot resolve the host name ({error.strerror})", cause="unreachable"
                ) from None
            except TimeoutError:
                raise PeerError(
                    "no response: the machine is off or not on this network, or a firewall drops "
                    "TCP",
                    cause="unreachable",
                ) from None
        deadline = max(deadline, time.monotonic() + handshake_s)
        return cls.greet(contexts, tcp_socket, address, hello, deadline=deadline, expected=expected)

    @classmethod
    def greet(
        cls,
        contexts: TlsContexts,
        tcp_socket: socket.socket,
        address: Address,
        hello: Hello,
        *,
        deadline: float,
        expected: str | None = None,
    ) -> SecureConnection:
        """Performs the client handshake on a connected socket, and takes ownership of it."""
        sock = tcp_socket
        with explained(address):
            try:
                tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                tcp_socket.settimeout(max(0.001, deadline - time.monotonic()))
                # The server name lets a proxy in front of several nodes route the connection.
                name = _server_name(expected)
                sock = secure = contexts.client().wrap_socket(
                    tcp_socket, server_hostname=name, do_handshake_on_connect=False
                )
                secure.do_handshake()
                connection = cls(secure, address, contexts.credentials, hello)
                actual_id = connection.subject.node_id
                if expected is not None and actual_id != expected:
                    raise PeerError(
                        f"connected to {actual_id}, but expected {expected}", cause="identity"
                    )
                connection.hello = connection._read_hello(deadline)
                if refusal := connection.release_refusal(address[1]):
                    raise refusal
                connection._write_hello(hello, deadline)
                return connection
            except BaseException as error:
                with closing(sock):
                    _raise_if_lost(sock, error)
                raise

    @classmethod
    def accept(
        cls, contexts: TlsContexts, sock: ssl.SSLSocket, address: Address, hello: Hello
    ) -> SecureConnection:
        """Performs the server handshake, and closes *sock* on failure.

        *address* is where the client connects from. A certificate with the role ``client`` gets no
        hello, because it uses another protocol. Raises PeerError, which names the cause.
        """
        deadline = time.monotonic() + HANDSHAKE_SECONDS
        with explained(address):
            try:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.settimeout(HANDSHAKE_SECONDS)
                sock.do_handshake()
                connection = cls(sock, address, contexts.credentials, hello)
                if connection.subject.role != "client":
                    connection._write_hello(hello, deadline)
                    connection.hello = connection._read_hello(deadline)
                return connection
            except BaseException as error:
                try:
                    _raise_if_lost(sock, error)
                finally:
                    _close_gently(sock)
                raise

    def release_refusal(self, port: int) -> OldRelease | None:
        """Returns an error if the hello is that of a too old node, which listens at *port*."""
        version = self.hello.version
        if is_supported(version):
            return None
        subject = self.subject
        address = f"{self.address[0]}:{port}"
        node = OldNode(
            node=subject.node_id, number=subject.number, address=address, version=version
        )
        return OldRelease(node, self.certificate.serial_number)

    def ignore(self, seconds: float) -> None:
        """Discards all input until the other end closes or *seconds* have passed, and closes."""
        deadline = time.monotonic() + seconds
        with closing(self), suppress(OSError):
            while True:
                self.read(RECORD_BYTES, deadline)

    def read(self, count: int, deadline: float) -> bytes:
        """Reads exactly *count* bytes, allocating memory only as they arrive."""
        pieces = []
        while count:
            self._set_timeout(deadline)
            piece = self.sock.recv(min(count, _RECV_BYTES))
            if not piece:
                raise ConnectionResetError("the peer closed the connection")
            pieces.append(piece)
            count -= len(piece)
        self.used = time.monotonic()
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def write(self, data: bytes | memoryview, deadline: float) -> None:
        self._set_timeout(deadline)
        self.sock.sendall(data)
        self.used = time.monotonic()

    def retransmits(self) -> int:
        """Returns how often TCP has retransmitted the oldest unacknowledged segment."""
        return _retransmits(self.sock)

    def reset(self) -> None:
        """Closes the connection, and discards what TCP has not delivered yet."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def keep_alive(self) -> None:
        """Lets TCP find a dead end of an unused connection, and keep it open in firewalls."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE_OPTIONS.items():
            self.sock.setsockopt(socket.IPPROTO_TCP, option, value)

    def limit_backoff(self, interval_s: float) -> None:
        """Asks TCP to retransmit about every *interval_s* at the latest, so that after a silence
        this connection recovers as soon as a new one would. TCP gives up after 15 intervals."""
        interval_ms = min(max(round(interval_s * 1000), _MIN_RTO_LIMIT_MS), _MAX_RTO_LIMIT_MS)
        with suppress(OSError):  # the second option needs Linux 6.15, and BBR ignores the first
            self.sock.setsockopt(socket.IPPROTO_TCP, _TCP_THIN_LINEAR_TIMEOUTS, 1)
            self.sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, interval_ms)

    def abort(self) -> None:
        """Breaks the connection from any thread. The thread that uses it then closes it."""
        # SSLSocket.shutdown would take the TLS object from that thread.
        with suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self) -> None:
        self.sock.close()

    def close_gently(self) -> None:
        """Closes the connection after giving the peer a moment to read the last data."""
        _close_gently(self.sock)

    def _set_timeout(self, deadline: float) -> None:
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("the deadline has passed")
        self.sock.settimeout(remaining_s)

    def _write_hello(self, hello: Hello, deadline: float) -> None:
        data = msgspec.msgpack.encode(hello)
        self.write(_LENGTH.pack(len(data)) + data, deadline)

    def _read_hello(self, deadline: float) -> Hello:
        (length,) = _LENGTH.unpack(self.read(_LENGTH.size, deadline))
        if length > _MAX_HELLO:
            raise MalformedMessage(f"a hello of {length} bytes exceeds the limit of {_MAX_HELLO}")
        try:
            return _hellos.decode(self.read(length, deadline))
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedMessage(f"malformed hello: {error}") from None


class MessageLink:
    """Carries messages over a connection.

    Any thread may write, and the transport's loop reads. A lock keeps OpenSSL to one thread at a
    time.
    """

    def __init__(self, connection: SecureConnection, now_ns: int) -> None:
        self.connection = connection
        self.sock = connection.sock
        self.sock.setblocking(False)
        # The kernel would keep megabytes of outdated messages for a peer that is frozen.
        for buffer in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            self.sock.setsockopt(socket.SOL_SOCKET, buffer, _SOCKET_BUFFER_BYTES)
        self.opened_ns = now_ns
        self.sent_ns = 0
        self._messages_in = 0
        self._messages_out = 0
        self._lost = 0
        self._lock = threading.Lock()
        self._open = True
        self._received = b""
        # Unsent data. OpenSSL requires a retry with the same bytes.
        self._unsent = b""

    def write(self, data: bytes) -> bool:
        """Sends a message without blocking. It is lost if the socket is full.

        Returns False if the loop must call :meth:`flush` when the socket is writable.
        """
        with self._lock:
            if not self._open:
                return True
            if self._unsent and not self._push():
                self._lost += 1
                return True
            self._unsent = _LENGTH.pack(len(data)) + data
            self._messages_out += 1
            self.sent_ns = time.monotonic_ns()
            return self._push()

    def flush(self) -> bool:
        """Sends the buffered data, and returns whether all of it was sent."""
        with self._lock:
            return not self._unsent or not self._open or self._push()

    def read(self) -> tuple[list[bytes], bool]:
        """Returns the messages that are there, and whether the connection has ended.

        Raises MalformedMessage for one that is too long.
        """
        messages: list[bytes] = []
        with self._lock:
            for _ in range(_RECORDS_PER_READ):
                try:
                    data = self.sock.recv(RECORD_BYTES)
                except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    break
                except OSError:
                    return messages, True
                if not data:
                    return messages, True
                self._split_messages(self._received + data, messages)
        return messages, False

    def close(self) -> None:
        with self._lock:
            self._open = False
            self.sock.close()

    def _push(self) -> bool:
        try:
            self.sock.send(self._unsent)
        except (ssl.SSLWantWriteError, ssl.SSLWantReadError):
            return False
        except OSError:
            pass  # the loop detects the error on its next read
        self._unsent = b""
        return True

    def _split_messages(self, data: bytes, messages: list[bytes]) -> None:
        """Appends the complete messages in *data* to *messages*, and keeps the rest for later."""
        offset = 0
        while len(data) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(data, offset)
            end = offset + _LENGTH.size + length
            if length > MAX_MESSAGE:
                raise MalformedMessage(
                    f"a message of {end - offset} bytes exceeds the limit of {MAX_MESSAGE}"
                )
            if len(data) < end:
                break
            messages.append(data[offset + _LENGTH.size : end])
            self._messages_in += 1
            offset = end
        self._received = data[offset:]

    def counts(self) -> dict[str, int]:
        """Returns cumulative counts of messages, lost messages and wire bytes.

        The bytes include headers, acknowledgements and the handshake, and are unavailable after
        close.
        """
        try:
            info = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            padded = info.ljust(_TCP_INFO.size, b"\0")  # older kernels return fewer fields
            bytes_in, segments_out, segments_in, bytes_out = _TCP_INFO.unpack(padded)
        except OSError:
            bytes_in = 0
            segments_out = 0
            segments_in = 0
            bytes_out = 0
        return {
            "messages_sent": self._messages_out,
            "bytes_sent": bytes_out + _SEGMENT_BYTES * segments_out,
            "messages_received": self._messages_in,
            "bytes_received": bytes_in + _SEGMENT_BYTES * segments_in,
            "lost": self._lost,
        }


def _server_name(node_id: str | None) -> str | None:
    """Returns *node_id* if it is a valid TLS server name: no IP address, and no empty label."""
    if node_id is None or not all(node_id.split(".")) or node_id.replace(".", "").isdigit():
        return None
    return node_id


def _close_gently(sock: ssl.SSLSocket) -> None:
    """Closes the socket after the peer has read the last data.

    Closing a socket with unread input sends a reset, which could overtake the error message.
    """
    with suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_WR)
        deadline = time.monotonic() + _LINGER_SECONDS
        while (remaining_s := deadline - time.monotonic()) > 0:
            sock.settimeout(remaining_s)
            if not socket.socket.recv(sock, _RECV_BYTES):
                break
    sock.close()
