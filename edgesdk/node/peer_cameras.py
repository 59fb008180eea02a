"""Shows the cameras that peers run on this node's Live page, and this node's on theirs."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Mapping
from concurrent import futures
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from msgspec import Meta

from edgesdk.cluster.pki.restriction import REFUSAL
from edgesdk.cluster.transport.endpoint import NodeClient
from edgesdk.errors import EdgeError
from edgesdk.runtime.service import NodeService
from edgesdk.support.images.preview import PeerImage, PreviewStyle
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.records import CameraFrames
from edgesdk.support.snapshot import AbsentNode, CameraView
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.node.web.preview import PreviewHub
    from edgesdk.runtime import Node

_MAX_CAMERAS = 256
_REUSE_S = 0.8  # the list is cached, so the number of open pages does not affect the peers' load
_REUSE_PER_PEER_S = 0.1
_LINGER_S = 3.0
# The pause between two requests for a peer's images.
_MIN_PAUSE_S = 0.04
_MAX_PAUSE_S = 2.0  # the peer closes a preview that nobody has requested for three seconds
_PAUSE_GROWTH = 1.5
_PAUSE_DECAY = 0.75
_PAUSE_PER_FETCHER_AND_PEER_S = 0.003  # about ten requests per second in all, with 32 nodes
_TIMEOUT_S = 3.0
_PRIVATE = "its frames may not leave their node or site; open the web UI of {node} to see them"


class PeerCamera(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a camera that *node* runs, as ``/cameras`` does there, but without its address.

    *key* names it in ``/previews``: ``NAME@NODE``, or its name if this node shares it. The frames
    of a camera that *is_private* may not be sent to this node.
    """

    key: str = ""
    node: str = ""
    name: str
    camera: CameraView
    applications: dict[str, CameraFrames] = {}
    is_private: bool = False


class PeerCameraList(msgspec.Struct, frozen=True, kw_only=True):
    """The response of ``/cluster/cameras``. *absent* names the nodes that did not answer.

    *absent_nodes* has their last known cameras. *omitted* counts the cameras beyond the limit.
    *note* says why this node gets no cameras from its peers.
    """

    schema: Literal[1] = 1
    cameras: list[PeerCamera] = []
    absent: dict[str, str] = {}
    absent_nodes: list[AbsentNode] = []
    omitted: int = 0
    note: str = ""


class _ImagesRequest(msgspec.Struct, frozen=True):
    cameras: Annotated[list[str], Meta(max_length=4096)]
    style: PreviewStyle
    cursor: str = ""


class _Images(msgspec.Struct, frozen=True):
    """Holds the JPEG and its age of each camera that has a new one since the request's cursor."""

    images: dict[str, tuple[bytes, Annotated[int, Meta(ge=0, lt=1 << 60)] | None]]
    cursor: Annotated[str, Meta(max_length=64)]


_CAMERAS = NodeRequest[None, list[PeerCamera]]("cameras.live", list[PeerCamera], timeout_s=2.0)
_IMAGES = NodeRequest[_ImagesRequest, _Images](
    "cameras.images",
    _Images,
    _TIMEOUT_S,
    body_type=_ImagesRequest,
    malformed="malformed message from a peer",
)


class PeerCameras(NodeService):
    """Implements :class:`~edgesdk.support.web.views.PeerCameraView` for *node*. Thread-safe."""

    def __init__(self, node: Node, member: Member) -> None:
        self._node = node
        self._member = member
        self._name = member.credentials.node_id
        self._collecting = threading.Lock()
        self._list = PeerCameraList()
        self._expires_s = 0.0
        self._lock = threading.Lock()
        self._fetchers: dict[tuple[str, PreviewStyle], _ImageFetcher] = {}
        self._drawing: tuple[PreviewHub, asyncio.AbstractEventLoop] | None = None

    def start(self) -> None:
        """Does nothing: it works on demand."""

    def reload(self) -> None:
        """Does nothing: it has no settings."""

    def close(self) -> None:
        with self._lock:
            if self._drawing is not None:
                hub, loop = self._drawing
                for step in (hub.end, hub.close, loop.stop):
                    loop.call_soon_threadsafe(step)

    def verbs(self) -> Mapping[str, Verb]:
        return {
            **_CAMERAS.serve(self._own_cameras, for_nodes=True),
            **_IMAGES.serve(self._own_images, for_nodes=True),
        }

    def cameras(self) -> PeerCameraList:
        with self._collecting:
            if time.monotonic() >= self._expires_s:
                self._list = self._collect()
                reuse_s = max(_REUSE_S, _REUSE_PER_PEER_S * len(self._member.peers()))
                self._expires_s = time.monotonic() + reuse_s
            return self._list

    def preview_keys(self) -> list[str]:
        return [camera.key for camera in self._list.cameras]

    def node_of(self, key: str) -> str:
        if "@" in key:
            return key.partition("@")[2] if key in self.preview_keys() else ""
        shared = self._node.host.shared_cameras().get(key)
        return "" if shared is None or shared.owner == self._name else shared.owner

    def image(self, key: str, style: PreviewStyle) -> PeerImage | None:
        node = self.node_of(key)
        with self._lock:
            fetcher = self._fetchers.get((node, style))
            if fetcher is None or not fetcher.is_alive():
                fetcher = _ImageFetcher(self._member, node, style, self._tile_pause_s)
                self._fetchers[node, style] = fetcher
                fetcher.start()
        return fetcher.latest(key.partition("@")[0])

    def _tile_pause_s(self) -> float:
        """Returns the pause that limits the fetchers' total traffic. Small sites need none."""
        with self._lock:
            fetcher_count = sum(fetcher.is_alive() for fetcher in self._fetchers.values())
        pause_s = _PAUSE_PER_FETCHER_AND_PEER_S * fetcher_count * len(self._member.peers())
        return min(pause_s, _MAX_PAUSE_S)

    def _collect(self) -> PeerCameraList:
        if self._member.credentials.is_restricted:
            return PeerCameraList(note=f"{REFUSAL.capitalize()}.")

        answers, absent = self._member.peer_requests.ask_all(_CAMERAS, None)
        shared = self._node.host.shared_cameras()
        own_cameras = []
        other_cameras = []
        for node, cameras in answers.items():
            for camera in cameras:
                if camera.name not in shared or not camera.camera.nodes:
                    key = f"{camera.name}@{node}"
                    other_cameras.append(msgspec.structs.replace(camera, node=node, key=key))
                elif shared[camera.name].owner == node:
                    own_cameras.append(msgspec.structs.replace(camera, node=node, key=camera.name))

        return PeerCameraList(
            cameras=own_cameras + other_cameras[:_MAX_CAMERAS],
            absent=absent,
            absent_nodes=self._node.host.absent_nodes(absent),
            omitted=len(other_cameras[_MAX_CAMERAS:]),
        )

    def _may_see(self, caller: str, camera: str) -> bool:
        sites = {peer.node_id: peer.site for peer in self._member.peers()}
        return self._node.privacy.allows(camera, sites.get(caller))

    def _own_cameras(self, caller: str, body: None) -> list[PeerCamera]:
        """Returns the cameras that this node runs, or reports on while nobody does."""
        snapshot = self._node.snapshot()
        shared = self._node.host.shared_cameras()
        cameras = []
        for name, view in snapshot.cameras.items():
            if name in shared and not shared[name].is_reporter:
                continue
            is_private = not self._may_see(caller, name)
            reason = _PRIVATE.format(node=self._name) if is_private else view.reason
            camera = msgspec.structs.replace(view, uri="", reason=reason)
            frames = snapshot.frames_of(name)
            cameras.append(
                PeerCamera(name=name, camera=camera, applications=frames, is_private=is_private)
            )
        return cameras

    def _own_images(self, caller: str, request: _ImagesRequest) -> _Images:
        cameras = [name for name in set(request.cameras) if self._may_see(caller, name)]

        hub, loop = self._hub_and_loop()
        drawing = asyncio.run_coroutine_threadsafe(
            hub.update(cameras, request.style, request.cursor), loop
        )
        if not futures.wait([drawing], _TIMEOUT_S).done:
            raise EdgeError(f"{self._name} is too busy to draw its cameras")
        update = drawing.result()

        images = {}
        for name in update.new:
            jpeg, _, capture_utc_ns = update.images[name]
            age_ns = None if capture_utc_ns is None else max(0, time.time_ns() - capture_utc_ns)
            images[name] = jpeg, age_ns
        return _Images(images, update.cursor)

    def _hub_and_loop(self) -> tuple[PreviewHub, asyncio.AbstractEventLoop]:
        """Returns a hub for peers, which this node has even without a web UI of its own."""
        from edgesdk.node.web.preview import PreviewHub

        with self._lock:
            if self._drawing is None:
                loop = asyncio.new_event_loop()
                threading.Thread(
                    target=_run_loop, args=(loop,), name="peer-previews", daemon=True
                ).start()
                self._drawing = PreviewHub(self._node), loop
            return self._drawing


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    loop.close()


def _next_pause_s(pause_s: float, *, has_new_image: bool) -> float:
    """Adapts the pause between requests to the cameras' frame rate."""
    factor = _PAUSE_DECAY if has_new_image else _PAUSE_GROWTH
    return min(max(pause_s * factor, _MIN_PAUSE_S), _MAX_PAUSE_S)


class _ImageFetcher(threading.Thread):
    """Fetches images of the peer *node* over one connection, while a viewer asks for them.

    It ends when none has for a while, or after an error.
    """

    def __init__(
        self, member: Member, node: str, style: PreviewStyle, tile_pause_s: Callable[[], float]
    ) -> None:
        super().__init__(name="peer-images", daemon=True)
        self._member = member
        self._node = node
        self._style = style
        self._tile_pause_s = tile_pause_s
        self._asked_s: dict[str, float] = {}
        self._asked = threading.Event()
        self._images: dict[str, PeerImage] = {}

    def latest(self, camera: str) -> PeerImage | None:
        """Returns the newest image so far, and has the next one fetched. Never blocks."""
        self._asked_s[camera] = time.monotonic()
        self._asked.set()
        return self._images.get(camera)

    def run(self) -> None:
        addresses = {peer.node_id: peer.address for peer in self._member.peers()}
        if self._node not in addresses:
            return
        credentials = self._member.credentials
        address = addresses[self._node]
        with (
            suppress(EdgeError),  # the images age, and the list of cameras names the node
            NodeClient(credentials, address, timeout=_TIMEOUT_S, expected=self._node) as client,
        ):
            self._fetch_while_asked(client)

    def _fetch_while_asked(self, client: NodeClient) -> None:
        cursor = ""
        previous_cameras: set[str] = set()
        pause_s = _MIN_PAUSE_S
        while self._asked.wait(_LINGER_S):
            self._asked.clear()
            since_s = time.monotonic() - _LINGER_S
            cameras = [name for name, asked_s in self._asked_s.copy().items() if asked_s > since_s]
            if not previous_cameras.issuperset(cameras):
                cursor = ""  # it would hide the still image of a camera that has come into view
                pause_s = _MIN_PAUSE_S
            previous_cameras = set(cameras)

            requested_s = time.monotonic()
            request = _ImagesRequest(cameras, self._style, cursor)
            reply = _IMAGES.read_reply(client.request(_IMAGES.verb, request))

            cursor = reply.cursor
            for name in reply.images.keys() & cameras:
                jpeg, age_ns = reply.images[name]
                capture_utc_ns = None if age_ns is None else time.time_ns() - age_ns
                self._images[name] = PeerImage(jpeg, capture_utc_ns)

            pause_s = _next_pause_s(pause_s, has_new_image=bool(reply.images))
            is_urgent = self._style.large or not self._images
            due_s = requested_s + max(pause_s, 0.0 if is_urgent else self._tile_pause_s())
            time.sleep(max(0.0, due_s - time.monotonic()))
