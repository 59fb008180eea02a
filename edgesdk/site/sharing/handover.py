"""Moves a running camera's operator states and totals to its successor, between two frames.

On both nodes, the camera's lease must have expired, so that no frame enters its pipeline.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Annotated

import msgspec

from edgesdk.config import Name
from edgesdk.runtime.accounting.totals import Total
from edgesdk.runtime.pipeline.operator_state import StateBundle, export_states, restore, states_of
from edgesdk.support.node_requests import NodeRequest

if TYPE_CHECKING:
    from edgesdk.runtime import Node
    from edgesdk.runtime.pipeline.camera import CameraFeed

log = logging.getLogger(__name__)

# The camera has no results meanwhile, and the whole gap should stay below a second.
_IN_FLIGHT_S = 0.6
_EXPORT_S = 1.0
_POLL_S = 0.005


class CameraHandover(msgspec.Struct, frozen=True):
    """Holds what the successor needs in order to continue with *camera*.

    Attributes:
        last_frame_age_ns: How long ago the last frame that the owner reports was captured.
        is_leaving: The owner is stopping, as opposed to spreading its load.
    """

    camera: Name
    states: StateBundle = StateBundle()
    totals: list[Total] = []
    last_frame_age_ns: Annotated[int, msgspec.Meta(ge=0)] | None = None
    is_leaving: bool = False


HANDOVER = NodeRequest[CameraHandover, None](
    "camera.handover", None, timeout_s=3.0, body_type=CameraHandover, malformed="malformed handover"
)


def export_camera(node: Node, camera: str, *, is_leaving: bool) -> CameraHandover:
    """Finishes the frames of *camera* that are in flight on *node*, and returns its state."""
    feed = node.feeds.get(camera)
    if feed is None:  # it is only recorded
        return CameraHandover(camera, is_leaving=is_leaving)
    _finish_frames(node, feed)

    streams = [pair for pair in node.spec.pairs if pair[1] == camera]
    runner = node.inference.operator_runner
    states = export_states([feed.pipeline.graph], streams, node.dispatcher, runner, _EXPORT_S)
    for operator in states.anew:
        log.info("camera %s: %s moves without its state: %s", camera, operator.name, operator.why)

    totals = [t for t in node.pipeline_manager.totals.totals() if t.name.camera == camera]
    age_ns = max(0, time.monotonic_ns() - feed.analysed_until_ns)
    return CameraHandover(camera, states, totals, age_ns, is_leaving)


def import_camera(node: Node, handover: CameraHandover) -> None:
    """Gives the state in *handover* to the camera, which *node* has opened but not analysed."""
    now_ns = time.monotonic_ns()
    camera = handover.camera
    for total in handover.totals:
        if total.name.camera == camera:
            node.pipeline_manager.totals.merge(total, is_current=True)
    if handover.last_frame_age_ns is not None:
        node.pipeline_manager.lease(camera).after_ns = now_ns - handover.last_frame_age_ns

    feed = node.feeds.get(camera)
    if feed is not None:
        feed.has_predecessor = True
        restore(feed.pipeline.graph, states_of(handover.states, now_ns))
        for stage in feed.pipeline.graph.stages.values():
            # A counter's own totals date from its last frame, and may have been reset since.
            stage.has_imported_state = False


def _finish_frames(node: Node, feed: CameraFeed) -> None:
    deadline = time.monotonic() + _IN_FLIGHT_S
    node.dispatcher.call(lambda: None, _IN_FLIGHT_S)  # it may be taking a frame right now
    while feed.pipeline.open_tasks and time.monotonic() < deadline:
        time.sleep(_POLL_S)  # a pipeline does not signal that it is empty
    node.dispatcher.call(feed.pipeline.abandon, _IN_FLIGHT_S)
