"""Answers the editor's requests for paths, on the node that runs the camera."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.paths.live_trail import counters_of, trail_frame
from edgesdk.node.paths.messages import PathPreview, PathQuery
from edgesdk.runtime.node_views import watch_of
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import NodeRequest, NodeTooOld
from edgesdk.support.redaction import redact
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.node.paths.latest_tracks import LatestTracks
    from edgesdk.runtime import Node
    from edgesdk.runtime.delivery.results import FrameResult

_LINGER_S = 120.0  # after the last request; a hidden tab makes none
_MAX_CAMERAS = 4  # whose tracks are held at once


class _PeerQuery(msgspec.Struct, frozen=True):
    camera: Annotated[str, msgspec.Meta(max_length=64)]
    query: PathQuery


_PATHS = NodeRequest[_PeerQuery, PathPreview](
    "camera.paths", PathPreview, 60.0, body_type=_PeerQuery, malformed="invalid request"
)


class _HeldTracks(NamedTuple):
    """Holds a camera's *tracks*, the id of their operator, and the time of the last request."""

    tracks: LatestTracks
    stream_id: str
    requested_s: float

    def is_of(self, app: str, output: str, stream_id: str) -> bool:
        return (self.tracks.app, self.tracks.output, self.stream_id) == (app, output, stream_id)


class PathPreviews(NodeService):
    """Holds the tracks of the cameras of *node* whose editor is open. Thread-safe.

    *saved_advice* returns the advice on a camera's lines.
    """

    def __init__(
        self, node: Node, member: Member | None, saved_advice: Callable[[str], dict[str, str]]
    ) -> None:
        self._node = node
        self._member = member
        self._saved_advice = saved_advice
        self._lock = threading.Lock()
        self._held: dict[str, _HeldTracks] = {}  # by camera
        self._loop = BackgroundLoop(
            "paths", self._expire, lambda: _LINGER_S if self._held else None
        )
        node.result_store.listeners.append(self._on_result)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: each request checks what runs."""

    def close(self) -> None:
        self._loop.stop()

    def verbs(self) -> Mapping[str, Verb]:
        return _PATHS.serve(self._answer_peer, for_nodes=True)

    def preview(self, camera: str, request: bytes) -> PathPreview:
        """Answers the JSON of a PathQuery for *camera*, which may be ``NAME@NODE`` or shared.
        Raises UsageError if it is invalid."""
        try:
            query = msgspec.json.decode(request, type=PathQuery)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise UsageError(f"invalid request: {error}") from None

        name, _, node = camera.partition("@")
        if shared := None if node else self._node.host.shared_cameras().get(name):
            node = shared.owner
        try:
            if self._member is None or node in ("", self._member.credentials.node_id):
                return self._own_preview(name, query)
            return self._member.peer_requests.ask(node, _PATHS, _PeerQuery(name, query))
        except NodeTooOld:
            return PathPreview(refusal=f"edgesdk on node {node} is too old for paths; upgrade it")
        except EdgeError as error:
            return PathPreview(refusal=redact(str(error)))

    def _answer_peer(self, caller: str, body: _PeerQuery) -> PathPreview:
        # Paths travel only as far as the frames that they describe.
        peers = [] if self._member is None else self._member.peers()
        site = next((peer.site for peer in peers if peer.node_id == caller), None)
        if body.camera in self._node.spec.cameras and not self._node.privacy.allows(
            body.camera, site
        ):
            raise UsageError(
                f"the camera's frames setting keeps its paths on {self._node.name}; open the web "
                "UI of that node"
            )
        return self._own_preview(body.camera, body.query)

    def _own_preview(self, camera: str, query: PathQuery) -> PathPreview:
        tracks = self._tracks_of(camera)
        # The editor's first request only makes the node keep the camera's frames.
        reply = PathPreview() if query == PathQuery() else tracks.preview(query)
        reply.saved_advice = self._saved_advice(camera)
        return reply

    def _tracks_of(self, camera: str) -> LatestTracks:
        from edgesdk.node.paths.latest_tracks import LatestTracks  # it imports the history

        plan = self._node.plan
        app, output, stream_id = self._counted_stream(camera)
        assert plan is not None
        with self._lock:
            held = self._held.get(camera)
            if held is not None and held.is_of(app, output, stream_id):
                tracks = held.tracks
            else:
                tracks = LatestTracks(self._node.config, plan, camera, app, output)
            self._held[camera] = _HeldTracks(tracks, stream_id, loop_time())
            if len(self._held) > _MAX_CAMERAS:
                del self._held[min(self._held, key=lambda name: self._held[name].requested_s)]
        self._loop.wake()
        return tracks

    def _counted_stream(self, camera: str) -> tuple[str, str, str]:
        """Returns application and output of a counter of *camera*, and the id of its tracks. The
        editor's ``watch`` comes first, whose count of all objects outlives any edit of a shape."""
        plan = self._node.plan
        edited_app, _ = watch_of(self._node.spec, camera) or ("", None)
        candidates = []
        for app in plan.applications_on(camera) if plan else ():
            assert plan is not None
            for output, index in plan.outputs[app, camera].items():
                counter = plan.operators[index]
                if counter.counts not in (None, "events"):
                    rank = app != edited_app, counter.counts != "tracks"
                    candidates.append((rank, app, output, plan.operators[counter.inputs[0]].id))
        if not candidates:
            raise EdgeError(f"no application counts objects on camera {camera[:80]!r} at present")
        return min(candidates)[1:]

    def _on_result(self, result: FrameResult) -> None:
        held = self._held.get(result.record.camera)
        if held is None or held.tracks.app != result.record.app:
            return
        if counter := counters_of(result).get(held.tracks.output):
            held.tracks.add_live(trail_frame(result, counter))

    def _expire(self) -> None:
        with self._lock:
            now_s = loop_time()
            self._held = {
                name: one for name, one in self._held.items() if now_s - one.requested_s < _LINGER_S
            }
