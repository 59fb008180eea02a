"""Brings a client's frames from the nodes at which they arrive to the one that runs its camera.

That node keeps one request open at each peer. So no node needs to know who runs which camera, and
after a failover the new owner simply starts to ask.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from edgesdk.capture.client.inlet import ClientFrame
from edgesdk.cluster.transport.endpoint import NodeClient
from edgesdk.cluster.transport.requests import MAX_ANSWER_BYTES
from edgesdk.errors import EdgeError
from edgesdk.integrations.clients.protocol import MAX_MESSAGE_BYTES
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer

log = logging.getLogger(__name__)

_WAIT_S = 1.0
_EXPIRY_S = 2.5  # of a subscription that is not renewed
_RETRY_S = 1.0
_MAX_FRAMES = 64
_MAX_FRAME_BYTES = MAX_ANSWER_BYTES - (1 << 20)  # of all waiting frames together
_MAX_RECORDS = 32
MAX_POLL_BYTES = _MAX_RECORDS * MAX_MESSAGE_BYTES + (1 << 20)

_Name = Annotated[str, Meta(max_length=63)]
_Names = Annotated[frozenset[_Name], Meta(max_length=4096)]
_Record = Annotated[bytes, Meta(max_length=MAX_MESSAGE_BYTES - 1)]


class FramePoll(msgspec.Struct, frozen=True):
    """Asks for the frames of *clients*.

    *connected* are those that the last reply has listed. *measurements* are to be passed on.
    *takes_lists* is false from release 0.10, which needs an image in each frame.
    """

    clients: _Names
    connected: _Names = frozenset()
    measurements: Annotated[list[tuple[_Name, _Record]], Meta(max_length=_MAX_RECORDS)] = []
    takes_lists: bool = False


class RelayedFrames(msgspec.Struct, frozen=True):
    """Answers a poll. The times of the *frames* count from the moment of this reply."""

    connected: _Names
    frames: Annotated[list[ClientFrame], Meta(max_length=_MAX_FRAMES)]


FRAMES = NodeRequest[FramePoll, RelayedFrames](
    "clients.frames",
    RelayedFrames,
    timeout_s=5.0,
    body_type=FramePoll,
    malformed="malformed request for clients' frames",
)


@dataclass(slots=True)
class _Subscription:
    clients: frozenset[str] = frozenset()
    takes_lists: bool = False
    expires_s: float = 0.0
    frames: deque[ClientFrame] = field(default_factory=deque)


class Subscriptions:
    """Keeps the frames that arrive at this node for the peers that ask for them. Thread-safe.

    *connected* returns the clients that are connected to this node.
    """

    def __init__(self, connected: Callable[[], Collection[str]]) -> None:
        self._connected = connected
        self._changed = threading.Condition()
        self._by_node: dict[str, _Subscription] = {}

    def includes(self, client: str, for_lists: bool) -> bool:
        with self._changed:
            return bool(self._of_client(client, for_lists))

    def put(self, frame: ClientFrame) -> bool:
        """Returns whether any peer will get *frame*. One that is behind loses its oldest."""
        with self._changed:
            is_kept = False
            for subscription in self._of_client(frame.client, for_lists=not frame.data):
                frames = subscription.frames
                frames.append(frame)
                while (
                    len(frames) > _MAX_FRAMES
                    or sum(waiting.size_bytes for waiting in frames) > _MAX_FRAME_BYTES
                ):
                    frames.popleft()
                is_kept |= bool(frames)
            self._changed.notify_all()
        return is_kept

    def connections_changed(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def forget(self, node: str) -> None:
        with self._changed:
            self._by_node.pop(node, None)

    def answer(self, node: str, poll: FramePoll) -> RelayedFrames:
        """Replies to *node* once there are frames or other connections, and within a second."""

        def connected() -> frozenset[str]:
            return poll.clients.intersection(self._connected())

        with self._changed:
            subscription = self._by_node.setdefault(node, _Subscription())
            if time.monotonic() > subscription.expires_s:
                subscription.frames.clear()
            subscription.clients = poll.clients
            subscription.takes_lists = poll.takes_lists
            subscription.expires_s = time.monotonic() + _EXPIRY_S
            self._changed.wait_for(
                lambda: subscription.frames or connected() != poll.connected, _WAIT_S
            )

            now_ns = time.monotonic_ns()
            frames = [frame.shifted(-now_ns) for frame in subscription.frames]
            subscription.frames.clear()
            return RelayedFrames(connected(), frames)

    def _of_client(self, client: str, for_lists: bool) -> list[_Subscription]:
        now_s = time.monotonic()
        return [
            subscription
            for subscription in self._by_node.values()
            if client in subscription.clients
            and now_s < subscription.expires_s
            and (subscription.takes_lists or not for_lists)
        ]


class PeerPoller:
    """Polls *peer* for the frames of the clients that *clients* returns, until it is stopped.

    Attributes:
        connected: Those of them that are connected to the peer. *on_connections* follows a change.
    """

    def __init__(
        self,
        member: Member,
        peer: Peer,
        clients: Callable[[], frozenset[str]],
        on_frame: Callable[[ClientFrame], object],
        on_connections: Callable[[], object],
    ) -> None:
        self.peer = peer
        self.connected: frozenset[str] = frozenset()
        self._member = member
        self._clients = clients
        self._on_frame = on_frame
        self._on_connections = on_connections
        self._records: deque[tuple[str, bytes]] = deque(maxlen=_MAX_RECORDS)
        self._connection: NodeClient | None = None
        name = f"client frames from {peer.node_id}"
        self._loop = BackgroundLoop(name, self._poll_or_pause, 0.0, on_stop=self._disconnect)

    def start(self) -> None:
        self._loop.start()

    def pass_on(self, client: str, record: bytes) -> None:
        """Sends a *record* of measurements with the next poll, so within about a second."""
        self._records.append((client, record))

    def stop(self) -> None:
        self._loop.stop()

    def _poll_or_pause(self) -> None:
        node_id = self.peer.node_id
        try:
            self._poll()
        except EdgeError as error:
            log.debug("clients' frames cannot be fetched from %s: %s", node_id, error)
            self._disconnect()
            self._loop.sleep(_RETRY_S)

    def _poll(self) -> None:
        if self._connection is None:
            self._connection = NodeClient(
                self._member.credentials,
                self.peer.address,
                timeout=FRAMES.timeout_s,
                expected=self.peer.node_id,
            )
        records = [self._records.popleft() for _ in range(len(self._records))]
        poll = FramePoll(self._clients(), self.connected, records, takes_lists=True)
        reply = FRAMES.read_reply(self._connection.request(FRAMES.verb, poll))

        now_ns = time.monotonic_ns()
        self._set_connected(reply.connected)
        for frame in reply.frames:
            if frame.capture_ns <= 0:  # one from the future would overtake all others
                self._on_frame(frame.shifted(now_ns))

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._set_connected(frozenset())

    def _set_connected(self, clients: frozenset[str]) -> None:
        if clients != self.connected:
            self.connected = clients
            self._on_connections()
