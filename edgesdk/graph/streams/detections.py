"""Defines streams of detections and of tracks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from edgesdk.graph import parameters as check
from edgesdk.graph.custom import Operator
from edgesdk.graph.node import GraphNode, camera_of
from edgesdk.graph.operators.frame_rate import is_too_slow, warn_too_slow
from edgesdk.graph.operators.speed import plane_of
from edgesdk.graph.streams.base import MeasurementStream, Stream
from edgesdk.values import OWN_COLUMNS, Detections, Measurement

if TYPE_CHECKING:
    from typing_extensions import Self

    from edgesdk.graph.custom import Applicable

W = TypeVar("W")
Point = tuple[float, float]
_ANCHORS = ("bottom", "centre")


class DetectionStream(Stream[Detections], gives="detections", what="detections"):
    """Carries detections: objects found in a frame."""

    __slots__ = ()

    if TYPE_CHECKING:

        @overload  # type: ignore[override]
        def apply(
            self,
            function: Applicable[Detections, Detections],
            /,
            *others: Stream[Any],
            **params: Any,
        ) -> Self: ...
        @overload
        def apply(
            self,
            function: Applicable[Detections, Measurement],
            /,
            *others: Stream[Any],
            **params: Any,
        ) -> MeasurementStream: ...
        @overload
        def apply(
            self, function: Applicable[Detections, W], /, *others: Stream[Any], **params: Any
        ) -> Stream[W]: ...
        def apply(self, function: Any, /, *others: Stream[Any], **params: Any) -> Any:
            """See :meth:`Stream.apply`; detections from tracks are tracks."""

    @check.call_checked
    def filter(
        self,
        *,
        classes: Sequence[str] | str | None = None,
        score: float = 0.0,
        zone: Sequence[Point] | None = None,
        min_size: float | Point | None = None,
        max_size: float | Point | None = None,
        anchor: str = "bottom",
    ) -> Self:
        """Keeps the detections that meet every condition.

        zone: a polygon, points (x, y) in [0, 1], that must contain the box's *anchor*, ``bottom``
        (the middle of its lower edge: feet) or ``centre``. min_size, max_size: (width, height), or
        a height, in [0, 1] of the frame.
        """
        params = {
            "classes": check.names("filter", "classes", classes),
            "score": check.number("filter", "score", score, low=0, high=1),
            "zone": None if zone is None else check.points("filter", "zone", zone, least=3),
            "anchor": check.choice("filter", "anchor", anchor, _ANCHORS),
            "min_size": check.size("filter", "min_size", min_size),
            "max_size": check.size("filter", "max_size", max_size),
        }
        node = self._add("filter", "value", self._node.gives, params)
        return type(self)(node, self._selectors)

    @check.call_checked
    def classify(self, model: str, *, top: int = 1, name: str = "class", pad: float = 0.0) -> Self:
        """Classifies each detection's crop with *model*; the result is column *name*.

        The column holds ``{"label", "label_id", "score"}``, or a list of *top* such where that is
        above 1. A model with several heads, such as type and colour, gives a column for each, by
        the head's name. pad: by how much of its width and height the crop is wider on each side.
        """
        best = int(check.number("classify", "top", top, low=1, high=1000, whole=True))
        return self._on_crops("classify", model, {"top": best}, name, pad)

    @check.call_checked
    def embed(self, model: str, *, name: str = "embedding", pad: float = 0.0) -> Self:
        """Computes *model*'s embedding of each detection's crop, as column *name*."""
        return self._on_crops("embed", model, {"top": None}, name, pad)

    def _on_crops(
        self, kind: str, model: str, params: dict[str, Any], name: str, pad: float
    ) -> Self:
        column = _column_name(kind, name)
        wider = check.number(kind, "pad", pad, low=0, high=2)
        reference = check.text(kind, "model", model, "a model's name, sha256:..., or requirements")
        whole = camera_of(self._node)
        boxes = self._node
        while boxes.kind == "attach":  # a further column changes no box: all look at equal crops
            boxes = boxes.inputs[0]
        crops = self._add(
            kind,
            "inference",
            f"{kind}-crops",
            {"pad": wider},
            inputs=(whole, boxes),
            model=reference,
        )
        node = self._add(
            "attach",
            "value",
            self._node.gives,
            {"name": column, **params},
            inputs=(self._node, crops),
        )
        return type(self)(node, self._selectors)

    @check.call_checked
    def track(
        self,
        *,
        high: float = 0.5,
        low: float = 0.1,
        start: float = 0.6,
        overlap: float = 0.2,
        lost: float | str = "2s",
        confirm: int = 2,
    ) -> TrackStream:
        """Tracks objects with ByteTrack (Zhang et al., ECCV 2022): an object's detections get one
        track id.

        high: score from which a detection is matched first; those from *low* to *high* may only
        continue a track. start: score from which one begins a track. overlap: least IoU of a match
        of the first kind. lost: capture time for which an unseen track is remembered, or three
        frames if that is longer. An object that has stood still for 2 s or more is expected at its
        place for three times as long as it stood, up to 15 times *lost* and at most 30 s. confirm:
        frames in a row before a new track counts (those of the first frame count at once). Ids
        begin at 1 in each stream. Detections without a track are left out.
        """
        params = {
            "high": check.number("track", "high", high, low=0, high=1),
            "low": check.number("track", "low", low, low=0, high=1),
            "start": check.number("track", "start", start, low=0, high=1),
            "overlap": check.number("track", "overlap", overlap, low=0, high=1),
            "lost_ns": check.seconds("track", "lost", lost, zero=True),
            "confirm": check.count("track", "confirm", confirm),
        }
        if params["low"] > params["high"]:
            raise check.wrong("track", "low", low, f"at most high, which is {high:g}")
        return TrackStream(self._add("track", "stateful", "tracks", params), self._selectors)


class TrackStream(DetectionStream, gives="tracks", what="tracks"):
    """Carries detections with track ids."""

    __slots__ = ()

    def _measure(self, kind: str, params: dict[str, Any]) -> MeasurementStream:
        node = self._add(kind, "stateful", "measurement", params)
        return MeasurementStream(node, self._selectors)

    @check.call_checked
    def count(self) -> MeasurementStream:
        """Counts tracks: ``now`` in this frame; ``total`` since the start."""
        return self._measure("count", {})

    @check.call_checked
    def line_count(
        self,
        *,
        line: Sequence[Point],
        margin: float = 0.01,
        anchor: str = "bottom",
        confirm: int = 2,
    ) -> MeasurementStream:
        """Crossings of *line*, from (x1, y1) to (x2, y2): ``in`` and ``out``.

        Seen along the line, ``in`` is from its left to its right; ``out`` back. A track counts once
        it was beyond the line in *confirm* frames in a row, by *margin* of the frame's height and a
        twentieth of its own: a box that trembles on the line, or jumps over it, does not count.
        Below *confirm* + 2 frames per second crossings are missed, and a warning is logged.
        """
        ends = check.points("line_count", "line", line, least=2, exactly=True)
        frames = check.count("line_count", "confirm", confirm)
        build = self._node.build
        fps = _sampled_fps(self._selectors) / build.pace  # as written, not as a ladder reduces it
        if is_too_slow(fps, frames):
            warn_too_slow(f"sample() in application {build.application!r}", round(fps, 3), frames)
        return self._measure(
            "line_count",
            {
                "line": ends,
                "margin": check.number("line_count", "margin", margin, low=0, high=0.5),
                "anchor": check.choice("line_count", "anchor", anchor, _ANCHORS),
                "confirm": frames,
            },
        )

    @check.call_checked
    def zone_count(
        self, *, polygon: Sequence[Point], anchor: str = "bottom", confirm: int = 2
    ) -> MeasurementStream:
        """Counts tracks inside *polygon*: ``now`` in this frame; ``total`` since the start.

        confirm: frames in a row that must show a track inside before it is, and outside before it
        has left. A box that ends at the frame's border is inside a polygon that ends there.
        """
        params = {
            "polygon": check.points("zone_count", "polygon", polygon, least=3),
            "anchor": check.choice("zone_count", "anchor", anchor, _ANCHORS),
            "confirm": check.count("zone_count", "confirm", confirm),
        }
        return self._measure("zone_count", params)

    @check.call_checked
    def dwell(
        self,
        *,
        polygon: Sequence[Point] | None = None,
        anchor: str = "bottom",
        confirm: int = 2,
    ) -> MeasurementStream:
        """Measures how long each track has been in view, or inside *polygon*: seconds of capture
        time.

        Gives ``tracks`` (a list of ``{"track_id", "seconds"}``), ``now``, ``mean`` and ``max``.
        confirm: as for :meth:`zone_count`; its time counts from the first of these frames.
        """
        corners = None
        if polygon is not None:
            corners = check.points("dwell", "polygon", polygon, least=3)
        params = {
            "polygon": corners,
            "anchor": check.choice("dwell", "anchor", anchor, _ANCHORS),
            "confirm": check.count("dwell", "confirm", confirm),
        }
        return self._measure("dwell", params)

    @check.call_checked
    def identify(
        self,
        embedder: str | Applicable[Any, Any],
        *,
        memory: float | str = "5m",
        similarity: float | None = None,
        everywhere: bool = False,
        name: str = "identity",
        pad: float = 0.0,
    ) -> TrackStream:
        """Tells who was seen before, on this camera or on another of the application's: column
        *name* is equal wherever the same person is; null in a track's first moments.

        embedder: a model that embeds pictures of one person, or an operator of your own that takes
        frames and tracks and gives a list with a vector for each track. It sees each track a few
        times. memory: how long embeddings are kept after somebody was seen last, in memory only;
        who comes later is somebody new. similarity: cosine from which two embeddings are one
        person's; None: learnt. everywhere: look at every frame for everybody, to compare with. Read
        what it means for the people in the pictures: docs/identify.md.
        """
        params = {
            "memory_ns": check.seconds("identify", "memory", memory, high=86400),
            "similarity": None
            if similarity is None
            else check.number("identify", "similarity", similarity, low=-1, high=1),
            "everywhere": bool(everywhere),
            "name": _column_name("identify", name),
        }
        wider = check.number("identify", "pad", pad, low=0, high=2)
        whole = camera_of(self._node)
        custom = embedder if isinstance(embedder, Operator) else None
        if custom is None:
            expected = "a model's name, or a function decorated with @edge.operator"
            model = reference = check.text("identify", "embedder", embedder, expected)
            of: dict[str, Any] = {"pad": wider}
        else:
            if custom.stateful:
                raise check.wrong("identify", "embedder", custom, "an operator without state")
            model, reference = None, custom.name
            of = custom.bind(["frames", "tracks"], {})
        sample = self._add("track_sample", "stateful", "tracks", {**params, "embedder": reference})
        embeddings = self._add(
            "appearance",
            "inference" if custom is None else "value",
            "value",
            of,
            inputs=(whole, sample),
            model=model,
            custom=custom,
        )
        node = self._add(
            "identify", "stateful", "tracks", params, inputs=(self._node, sample, embeddings)
        )
        return TrackStream(node, self._selectors)

    @check.call_checked
    def speed(
        self,
        *,
        scale: float | Sequence[Sequence[float]],
        over: float | str = "1s",
        name: str = "speed",
    ) -> TrackStream:
        """Measures each track's speed on the ground, metres a second, as column *name* (null at
        first).

        scale: metres a pixel; or a homography, 3 rows of 3 numbers, that takes (x, y, 1) in [0, 1]
        of the frame to metres on the ground (:func:`edgesdk.ground_plane` makes one). over: the
        capture time over which a speed is taken. The box's lower middle is what moves.
        """
        params = {
            "scale": plane_of(scale),
            "over_ns": check.seconds("speed", "over", over),
            "name": check.text("speed", "name", name, "a column's name"),
        }
        node = self._add("speed", "stateful", "tracks", params)
        return TrackStream(node, self._selectors)


def _sampled_fps(selectors: Sequence[GraphNode]) -> float:
    """Returns the lowest sampling rate among *selectors* and those before them; inf for none."""
    rates = [node.params["fps"] for node in selectors if node.kind == "sample"]
    return min([math.inf, *rates, *(_sampled_fps(node.selectors) for node in selectors)])


def _column_name(operator: str, name: str) -> str:
    column = check.text(operator, "name", name, "a column's name")
    if column in OWN_COLUMNS:
        raise check.wrong(operator, "name", name, "a name that detections do not use themselves")
    return column
