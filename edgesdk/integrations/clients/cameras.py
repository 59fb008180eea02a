"""Connects clients to the cameras whose URI names them: frames in, and measurements out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from edgesdk.capture.client.inlet import ClientFrame, FrameInlet
from edgesdk.errors import UsageError
from edgesdk.integrations.clients import protocol
from edgesdk.integrations.clients.relay import (
    FRAMES,
    MAX_POLL_BYTES,
    FramePoll,
    PeerPoller,
    RelayedFrames,
    Subscriptions,
)
from edgesdk.runtime.delivery.results import FrameResult
from edgesdk.runtime.delivery.results_ring import measurements_of
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.integrations.clients.session import ClientSession
    from edgesdk.runtime import Node

_CHECK_S = 2.0  # no event reports that a client has fallen silent


class ClientCameras:
    """Feeds the ``client:`` cameras of *node*, and those of the peers of *member*. Thread-safe.

    *sessions* returns the connections of clients to this node, and must not block.
    """

    def __init__(
        self, node: Node, member: Member, sessions: Callable[[], Sequence[ClientSession]]
    ) -> None:
        self._node = node
        self._member = member
        self._sessions = sessions
        self._subscriptions = Subscriptions(self._connected_here)
        self._inlets: Mapping[str, FrameInlet] = {}  # by camera, as the thread has last seen them
        self._pollers: Mapping[str, PeerPoller] = {}  # by node; replaced, never mutated
        self._loop = BackgroundLoop(
            "client cameras",
            self._follow_connections,
            lambda: _CHECK_S if self._inlets else None,
            on_stop=lambda: self._poll(()),
        )

    def start(self) -> None:
        self._node.dispatcher.listeners.append(self._notice_new_cameras)
        self._node.result_store.listeners.append(self._send_measurements)
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()

    def verbs(self) -> Mapping[str, Verb]:
        return FRAMES.serve(
            self._answer_poll, for_nodes=True, max_bytes=MAX_POLL_BYTES, check_caller=_check_is_node
        )

    def connections_changed(self) -> None:
        """Is called when a client or a peer has connected or disconnected. Never blocks."""
        self._loop.wake()
        self._subscriptions.connections_changed()

    def peer_left(self, peer: Peer) -> None:
        self._subscriptions.forget(peer.node_id)
        self._loop.wake()

    def has_camera(self, client: str, *, for_lists: bool = False) -> bool:
        """Returns whether any node runs a camera of *client*; *for_lists*, one that knows lists."""
        return bool(self._inlets_of(client)) or self._subscriptions.includes(client, for_lists)

    def feed(self, frame: ClientFrame) -> bool:
        """Returns whether a camera has taken *frame*, or a peer will get it."""
        is_relayed = self._subscriptions.put(frame)
        return self._feed_here(frame) or is_relayed

    def _feed_here(self, frame: ClientFrame) -> bool:
        are_taken = [inlet.put(frame) for inlet in self._inlets_of(frame.client)]
        return any(are_taken)

    def _inlets_of(self, client: str) -> list[FrameInlet]:
        return [inlet for inlet in self._node.supervisor.inlets.values() if inlet.client == client]

    def _clients_with_cameras(self) -> frozenset[str]:
        return frozenset(inlet.client for inlet in self._node.supervisor.inlets.values())

    def _connected_here(self) -> set[str]:
        return {session.client for session in self._sessions() if session.is_responsive}

    def _notice_new_cameras(self) -> None:
        if self._node.supervisor.inlets is not self._inlets:
            self._loop.wake()

    def _follow_connections(self) -> None:
        self._inlets = self._node.supervisor.inlets
        self._poll(self._member.peers() if self._inlets else ())

        connected = self._connected_here()
        for poller in self._pollers.values():
            connected |= poller.connected
        self._node.supervisor.set_connected_clients(connected)

    def _poll(self, peers: Sequence[Peer]) -> None:
        """Keeps one poller running for each of *peers*, and no others."""
        previous = dict(self._pollers)
        pollers = {}
        for peer in peers:
            poller = previous.get(peer.node_id)
            if poller is not None and poller.peer.address == peer.address:
                del previous[peer.node_id]
            else:
                poller = PeerPoller(
                    self._member, peer, self._clients_with_cameras, self._feed_here, self._loop.wake
                )
                poller.start()
            pollers[peer.node_id] = poller

        self._pollers = pollers
        for poller in previous.values():
            poller.stop()

    def _answer_poll(self, caller: str, poll: FramePoll) -> RelayedFrames:
        for client, record in poll.measurements:
            self._send_here(client, record)
        return self._subscriptions.answer(caller, poll)

    def _send_measurements(self, result: FrameResult) -> None:
        """Sends the measurements in *result* to the client of its camera, on the dispatcher."""
        record = result.record
        inlet = self._node.supervisor.inlets.get(record.camera)
        client_time_ns = 0 if inlet is None else inlet.client_time_ns(record.captured.mono_ns)
        if inlet is None or not client_time_ns:  # a client of release 0.4 could not read them
            return
        measurements = measurements_of(result)
        if not measurements:
            return

        fields = protocol.pack_measurements(record, client_time_ns, measurements)
        if self._send_here(inlet.client, fields):
            return
        for poller in self._pollers.values():
            if inlet.client in poller.connected:
                poller.pass_on(inlet.client, fields)
                return

    def _send_here(self, client: str, fields: bytes) -> bool:
        """Returns whether *client* has a connection to this node."""
        sessions = [
            session
            for session in self._sessions()
            if session.client == client and session.is_responsive
        ]
        for session in sessions:
            session.send_measurements(fields)
        return bool(sessions)


def _check_is_node(caller: str) -> None:
    if not caller:
        raise UsageError("only a node can ask for the frames of clients")
