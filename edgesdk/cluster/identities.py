"""Announces the people on this node's cameras to the nodes likely to see them too, or next.

Only embeddings are sent, never images. If the application runs re-identification on both nodes, an
identity expires on the receiver at the same time as on the sender. Other nodes reply that the
application is unknown.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta

from edgesdk.cluster.transport.endpoint import Caller, Peer
from edgesdk.errors import EdgeError, WireError
from edgesdk.graph.identity.directory import Person, PersonSighting, unit
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

_PERIOD_S = 1.0
_PEER_TIMEOUT_S = 2.0
_DISPATCHER_TIMEOUT_S = 1.0
_PEOPLE_PER_MESSAGE = 20
_Camera = Annotated[str, Meta(min_length=1, max_length=128, pattern="^[^/]+$")]
_Seconds = Annotated[float, Meta(ge=0, le=86400)]


class _Departed(msgspec.Struct, frozen=True, array_like=True):
    """A person whom *camera* last saw *seconds* ago. *embeddings* are little-endian float16.

    A report replaces the earlier one with its *key*.
    """

    name: Annotated[str, Meta(pattern="^[0-9a-f]{10}$")]
    camera: _Camera
    seconds: _Seconds
    embeddings: Annotated[list[Annotated[bytes, Meta(max_length=8192)]], Meta(max_length=6)]
    key: Annotated[str, Meta(max_length=32)] = ""
    is_in_view: bool = False


class _Departures(msgspec.Struct, frozen=True, array_like=True):
    application: Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
    departed: Annotated[list[_Departed], Meta(max_length=_PEOPLE_PER_MESSAGE)]


# The camera that a person left, the camera that saw them next, and the time in between.
_Arrivals = Annotated[list[tuple[_Camera, _Camera, _Seconds]], Meta(max_length=100)]


class IdentityExchange:
    """Exchanges departures and arrivals with other nodes once per second, on its own thread.

    call: runs a function on the dispatcher and waits; see ``FrameDispatcher.call``.
    ask: calls a peer with a verb, a body and a timeout in seconds.
    """

    def __init__(
        self,
        identities: Callable[[], NodeIdentities],
        call: Callable[[Callable[[], object], float], bool],
        peers: Callable[[], Sequence[Peer]],
        ask: Callable[[Peer, str, Any, float], Any],
    ) -> None:
        self._identities = identities
        self._call = call
        self._peers = peers
        self._ask = ask
        self._loop = BackgroundLoop("identity exchange", self._send_once_in_use, _PERIOD_S)

    def start(self) -> None:
        """Starts the exchange."""
        self._loop.start()

    def close(self) -> None:
        """Stops the exchange. Idempotent."""
        self._loop.stop()
        if self._loop.is_running:
            self._identities().in_use.set()  # which the thread may be waiting for

    def answer(self, caller: Caller, body: Any) -> Any:
        """Stores *caller*'s departures, and returns which of its people arrived here, and how.

        Returns None if the application does not run re-identification on this node.
        """
        try:
            message = msgspec.convert(body, _Departures)
            people = [
                (person, [_unpack_embedding(data) for data in person.embeddings])
                for person in message.departed
            ]
        except (msgspec.ValidationError, ValueError) as error:
            raise WireError(f"malformed identities: {error}") from None

        arrived: list[tuple[str, str, float]] | None = None
        origin_prefix = f"{caller.node_id}/"

        def record_departures() -> None:
            nonlocal arrived
            directory = self._identities().directories.get(message.application)
            if directory is None:
                return
            arrived = []
            now = time.time_ns()
            for person, embeddings in people:
                seen_ns = now - int(person.seconds * SECOND)
                directory.meet(
                    person.name,
                    embeddings,
                    origin_prefix + person.camera,
                    seen_ns,
                    key=person.key,
                    is_in_view=person.is_in_view,
                )
            arrivals = [
                arrival for arrival in directory.arrived if arrival[0].startswith(origin_prefix)
            ]
            for arrival in arrivals:
                directory.arrived.remove(arrival)
                arrived.append((arrival[0].removeprefix(origin_prefix), *arrival[1:]))

        self._call(record_departures, _DISPATCHER_TIMEOUT_S)
        return arrived

    def send_departures(self) -> None:
        """Sends new and changed sightings to the peers with a known transition from that camera."""
        for key in list(self._identities().directories):
            departures = self._collect_departures(key)
            if departures:
                for peer in self._peers():
                    self._send_in_batches(peer, key, departures)

    def _collect_departures(self, key: str) -> list[tuple[_Departed, set[str] | None]]:
        """Returns each new departure with the nodes to send it to; None means all nodes."""
        departures: list[tuple[_Departed, set[str] | None]] = []

        def collect() -> None:
            identities = self._identities()
            now = time.time_ns()
            travel = identities.directories[key].travel
            for person, sighting in identities.announce(key, now):
                departed = _pack_sighting(person, sighting, now)
                cameras = None if person.is_explored else travel.next_places(departed.camera)
                nodes = None
                if cameras is not None:  # another node's camera is named NODE/CAMERA
                    nodes = {camera.partition("/")[0] for camera in cameras if "/" in camera}
                departures.append((departed, nodes))

        self._call(collect, _DISPATCHER_TIMEOUT_S)
        return departures

    def _send_in_batches(
        self, peer: Peer, key: str, departures: list[tuple[_Departed, set[str] | None]]
    ) -> None:
        people = [person for person, nodes in departures if nodes is None or peer.node_id in nodes]
        # An empty message comes first, so that only peers with re-identification get embeddings.
        if not people or not self._send(peer, key, []):
            return
        for start in range(0, len(people), _PEOPLE_PER_MESSAGE):
            self._send(peer, key, people[start : start + _PEOPLE_PER_MESSAGE])

    def _send(self, peer: Peer, key: str, people: list[_Departed]) -> bool:
        """Sends *people* to *peer*, and returns whether it runs re-identification."""
        try:
            answer = self._ask(
                peer,
                "identity.left",
                msgspec.to_builtins(_Departures(key, people), builtin_types=(bytes,)),
                _PEER_TIMEOUT_S,
            )
            arrived = msgspec.convert(answer, _Arrivals | None)
        except (EdgeError, msgspec.ValidationError) as error:
            log.debug("could not send identities to %s: %s", peer.node_id, error)
            return False

        def learn() -> None:
            travel = self._identities().directories[key].travel
            for camera, target, seconds in arrived or ():
                travel.observe(camera, f"{peer.node_id}/{target}", seconds)

        if arrived:
            self._call(learn, _DISPATCHER_TIMEOUT_S)
        return arrived is not None

    def _send_once_in_use(self) -> None:
        self._identities().in_use.wait()
        if not self._loop.is_stopped:
            self.send_departures()


def _pack_sighting(person: Person, sighting: PersonSighting, now_ns: int) -> _Departed:
    is_in_view = sighting.announced is not None and sighting.announced.is_in_view
    # The next node may not know the person's earlier sightings, so a departure includes them.
    vectors = [unit(np.mean(sighting.embeddings, axis=0))] if is_in_view else person.embeddings
    embeddings = [vector.astype("<f2").tobytes() for vector in vectors]
    seconds = max(0, now_ns - sighting.seen_ns) / SECOND
    return _Departed(person.name, sighting.camera, seconds, embeddings, sighting.key, is_in_view)


def _unpack_embedding(data: bytes) -> Any:
    vector = np.frombuffer(data, "<f2").astype(np.float32)
    if not len(vector) or not np.isfinite(vector).all():
        raise ValueError("an embedding is empty or not finite")
    return vector / max(1e-6, float(np.linalg.norm(vector)))
