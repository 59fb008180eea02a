"""Defines streams of detections and of tracks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, TypeVar, get_args, overload

from edgesdk.graph import parameters as check
from edgesdk.graph.custom import Operator
from edgesdk.graph.events import ATTRIBUTES, MAX_NAME_LENGTH, valid_attributes
from edgesdk.graph.node import SIGNAL, GraphNode, camera_of
from edgesdk.graph.operators import OPERATORS
from edgesdk.graph.operators.frame_rate import is_too_slow, warn_too_slow
from edgesdk.graph.operators.objects.ground import GroundRows, check_ground
from edgesdk.graph.operators.speed import check_scale
from edgesdk.graph.parameters import Model, Points
from edgesdk.graph.place import graph_error
from edgesdk.graph.streams.base import MeasurementStream, Stream
from edgesdk.values import OWN_COLUMNS, Detections, Measurement

if TYPE_CHECKING:
    from typing_extensions import Self

    from edgesdk.graph.custom import Applicable

W = TypeVar("W")
Point = tuple[float, float]
Anchor = Literal["bottom", "centre"]
_ANCHORS = get_args(Anchor)


# A model's card replaces these defaults, but not equal numbers that the user gives. They are
# therefore objects of their own, and compared by identity.
HIGH_SCORE = float("0.5")
START_SCORE = float("0.6")


class DetectionStream(Stream[Detections], output_kind="detections", noun="detections"):
    """Carries the objects detected in each frame."""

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
            """See :meth:`Stream.apply`. On a track stream, returned detections remain tracks."""

    @check.call_checked
    def filter(
        self,
        *,
        classes: Sequence[str] | str | None = None,
        score: float = 0.0,
        zone: Points | None = None,
        min_size: float | Point | None = None,
        max_size: float | Point | None = None,
        anchor: Anchor = "bottom",
        ignore: Sequence[Points] = (),
    ) -> Self:
        """Keeps the detections that meet every condition.

        Args:
            classes: The classes to keep (case-insensitive). None keeps all.
            score: The minimum score.
            zone: A polygon of points (x, y) in [0, 1] that must contain the box's *anchor*.
            min_size: The minimum (width, height), or height, in [0, 1] of the frame.
            max_size: The maximum size, in the same form.
            anchor: ``bottom`` (the middle of the box's lower edge) or ``centre``.
            ignore: Polygons that must not contain the box's *anchor*.

        Examples:
            >>> large_cars = detections.filter(classes="car", min_size=0.2)
        """
        params = {
            "classes": check.names("filter", "classes", classes),
            "score": check.number("filter", "score", score, low=0, high=1),
            "zone": None if zone is None else check.points("filter", "zone", zone, minimum=3),
            "anchor": check.choice("filter", "anchor", anchor, _ANCHORS),
            "min_size": check.size("filter", "min_size", min_size),
            "max_size": check.size("filter", "max_size", max_size),
            **check.polygon_params("filter", ignore=ignore),
        }
        node = self._add("filter", "value", self._node.output_kind, params)
        return type(self)(node, self._selectors)

    @check.call_checked
    def classify(
        self,
        model: Model,
        *,
        top: int = 1,
        name: str = "class",
        pad: float = 0.0,
        settle: bool = False,
        classes: Sequence[str] | str | None = None,
    ) -> Self:
        """Classifies the crop of each detection and adds the result as a column.

        The column holds ``{"label", "label_id", "score"}``, or a list of these if *top* is above 1.
        A model with several heads, such as type and colour, adds one column per head, named after
        the head.

        Args:
            model: A model's name, path or address, ``sha256:...``, or requirements.
            top: The number of highest-scoring classes to keep.
            name: The column name.
            pad: The margin added to each side of the crop, as a fraction of its width and height.
            settle: On tracks, classify only a few crops of each, and settle one final answer. The
                column is None until then. The answer is also the track's attribute *name*, in the
                column ``attributes``, which crossings, entries, stays and events then carry.
            classes: With *settle*, the classes of the tracks to classify; None means all.

        Examples:
            >>> with_colour = detections.classify("./colour.onnx", name="colour")
            >>> settled = tracks.classify("./colour.onnx", name="colour", settle=True)
        """
        class_count = int(check.number("classify", "top", top, low=1, high=1000, integer=True))
        if not isinstance(settle, bool):
            raise check.wrong("classify", "settle", settle, "True or False")
        if settle and class_count != 1:
            raise check.wrong("classify", "top", top, "1, because settle gives one answer")
        if settle:
            return self._settled(model, name, pad, classes)
        if classes is not None:
            raise check.wrong("classify", "classes", classes, "None without settle; use filter")
        return self._on_crops("classify", model, {"top": class_count}, name, pad)

    def _settled(
        self, model: Model, name: str, pad: float, classes: Sequence[str] | str | None
    ) -> Self:
        """Adds three operators: choose the crops, classify them, and settle each track's answer."""
        if not isinstance(self, TrackStream):
            raise graph_error("classify", "settle needs tracks; call .track() first")
        column = _column_name("classify", name)
        if column == ATTRIBUTES or not valid_attributes({column: ""}):
            expected = f"up to {MAX_NAME_LENGTH} printable characters other than {ATTRIBUTES!r}"
            raise check.wrong("classify", "name", name, expected)

        # Several classifiers share their crops, and none waits for another.
        tracks_node = self._node
        while tracks_node.kind in ("attach", "settle"):
            tracks_node = tracks_node.inputs[0]
        params = {"classes": check.names("classify", "classes", classes)}
        sample = self._add("crop_sample", "stateful", "tracks", params, inputs=(tracks_node,))
        answers = self._crop_inference("classify", model, pad, sample)
        inputs = self._node, sample, answers
        node = self._add("settle", "stateful", "tracks", {"name": column}, inputs=inputs)
        return type(self)(node, self._selectors)

    @check.call_checked
    def embed(self, model: Model, *, name: str = "embedding", pad: float = 0.0) -> Self:
        """Computes an embedding of each detection's crop and adds it as the column *name*.

        *pad* is the margin added to each side of the crop, as a fraction of its width and height.

        Examples:
            >>> with_vectors = detections.embed("person-reid-large")
        """
        return self._on_crops("embed", model, {"top": None}, name, pad)

    def _on_crops(
        self, kind: str, model: Model, params: dict[str, Any], name: str, pad: float
    ) -> Self:
        """Runs *model* on the crop of each detection, and attaches its results as the column
        *name*. *params* are further parameters of the ``attach`` operator."""
        column = _column_name(kind, name)

        # Added columns change no box, so skipping them lets equal crops share one inference.
        boxes_node = self._node
        while boxes_node.kind == "attach":
            boxes_node = boxes_node.inputs[0]

        inference = self._crop_inference(kind, model, pad, boxes_node)
        node = self._add(
            "attach",
            "value",
            self._node.output_kind,
            {"name": column, **params},
            inputs=(self._node, inference),
        )
        return type(self)(node, self._selectors)

    def _crop_inference(self, kind: str, model: Model, pad: float, boxes: GraphNode) -> GraphNode:
        """Returns the node that runs *model* on the crop of each of *boxes*."""
        params = {"pad": check.number(kind, "pad", pad, low=0, high=2)}
        reference = check.model(kind, "model", model)
        mocks = self._node.build.mock_classifiers if kind == "classify" else {}
        if mock := mocks.get(reference, mocks.get(None)):
            return mock(boxes, self._selectors)
        inputs = camera_of(self._node), boxes
        return self._add(kind, "inference", f"{kind}-crops", params, inputs=inputs, model=reference)

    @check.call_checked
    def track(
        self,
        *,
        high: float = HIGH_SCORE,
        low: float = 0.1,
        start: float = START_SCORE,
        overlap: float = 0.2,
        lost: float | str = "2s",
        confirm: int = 2,
        moving_camera: bool = False,
    ) -> TrackStream:
        """Assigns a track id to each object, by its position, size and velocity.

        Ids start at 1 in each stream. Detections without a track are removed, and so is the
        weaker of two detections of one object, such as a car and a truck. Among such similar
        classes, a row has the one that its track has mostly had. Rows keep the detector's boxes;
        counters and ``speed`` add the parts that are hidden.

        Args:
            high: Detections with at least this score are matched first. If neither this nor
                *start* is given, they are the thresholds of the detector's card, or 0.5 and 0.6.
            low: Detections with a score from *low* to *high* can only continue a track.
            start: The score that an object needs once to get a track. Its path is followed from 0.7
                times *high*, so a line that it crosses before that counts too.
            overlap: The IoU times score from which a detection continues a track, even if the
                shape of its box has changed abruptly. Other matches need no overlap.
            lost: The capture time for which an undetected track is retained, or three frames if
                that is longer. An object that was stationary for 2 s or more is retained at its
                position for three times as long as it stood, up to 15 times *lost* and at most 30
                s. Only analysed frames count, not those that were held, skipped or dropped.
            confirm: The number of scores from *high* that confirm a new track, with at most one
                miss between two detections. Slightly lower scores count in part, and any score
                counts if the object has travelled its own size. A box within another track needs
                more. With 1, and in the stream's first frame, tracks are confirmed immediately.
            moving_camera: Go on counting while the whole view moves, as for a camera on a vehicle
                or above a conveyor belt. By default, counting is suspended while a camera pans.

        Examples:
            >>> tracks = detections.track(lost="3s")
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
        if not isinstance(moving_camera, bool):
            raise check.wrong("track", "moving_camera", moving_camera, "True or False")
        # Absent by default: the parameters are hashed into ids that key stored values.
        if moving_camera:
            params["moving_camera"] = True

        node = self._add("track", "stateful", "tracks", params)
        if high is HIGH_SCORE and start is START_SCORE:
            node = replace(node, overrides={"high": None, "start": None})
        return TrackStream(node, self._selectors)


class TrackStream(DetectionStream, output_kind="tracks", noun="tracks"):
    """Carries detections with track ids."""

    __slots__ = ()

    def _measure(
        self, kind: str, params: dict[str, Any], when: Stream[Any] | None = None
    ) -> MeasurementStream:
        inputs: tuple[GraphNode, ...] = (self._node,)
        if when is not None:  # absent by default, which keeps the operator's id
            _check_condition(kind, when, self)
            inputs += (when._node,)
            params = {**params, "when": True}
        node = self._add(kind, "stateful", "measurement", params, inputs=inputs)
        return MeasurementStream(node, self._selectors)

    @check.call_checked
    def count(self, *, when: Stream[Any] | None = None) -> MeasurementStream:
        """Counts tracks: ``now`` in the current frame, and their ``total``.

        On an agent's cameras, the totals of all counters continue after a restart.

        Args:
            when: As for :meth:`line_count`, at the moment at which a track appears.

        Examples:
            >>> visitors = tracks.count()
        """
        return self._measure("count", {}, when)

    @check.call_checked
    def line_count(
        self,
        *,
        line: Points,
        margin: float = 0.01,
        anchor: Anchor = "bottom",
        confirm: int = 2,
        ground: Points | None = None,
        when: Stream[Any] | None = None,
    ) -> MeasurementStream:
        """Counts the tracks that cross a line, as ``in`` and ``out``.

        Viewed along the line from its first point, ``in`` is left to right and ``out`` is right to
        left. *margin* and *confirm* keep a box that jitters on the line, or briefly jumps over it,
        from counting. ``crossings`` lists the ``track_id``, ``label``, ``direction`` and ``origin``
        of each crossing in the frame. The origin is the output name of the other line that the
        track crossed last, or None. Below 2 frames per second, or *confirm* + 2 if *confirm* is
        above 2, a warning is logged.

        Args:
            line: Two points (x, y) in [0, 1] of the frame.
            margin: How far beyond the line a track must be, as a fraction of the frame height. A
                twentieth of the box's height is the minimum.
            anchor: The point of the box that must cross: ``bottom`` or ``centre``.
            confirm: The number of consecutive frames in which the track must be beyond the line.
                Up to 2, one frame is enough for a track that travels steadily.
            ground: Four or more rows of (x, y, metres, metres): points of the frame in [0, 1], and
                their places on flat ground. Each crossing then has the ``speed`` of the second
                before it, in metres per second, or None if that cannot be measured. Six or more
                also correct a lens that bends straight lines.
            when: A stream of booleans, or of None for unknown. A track counts only if it was true
                at the moment of the crossing, however much later that is confirmed. ``unknown``
                lists the crossings for which it was unknown, or was just changing.

        Examples:
            >>> crossings = tracks.line_count(line=[(0.5, 0), (0.5, 1)])
        """
        end_points = check.points("line_count", "line", line, minimum=2, exactly=True)
        confirm_frames = check.count("line_count", "confirm", confirm)

        build = self._node.build
        fps = _sampled_fps(self._selectors) / build.pace  # the rate as written, before degradation
        needed_fps = OPERATORS["line_count"].needed_fps({"confirm": confirm_frames})
        if is_too_slow(fps, needed_fps):
            source = f"sample() in application {build.application!r}"
            warn_too_slow("line_count", source, round(fps, 3), needed_fps)

        params = {
            "line": end_points,
            "margin": check.number("line_count", "margin", margin, low=0, high=0.5),
            "anchor": check.choice("line_count", "anchor", anchor, _ANCHORS),
            "confirm": confirm_frames,
        }
        if ground is not None:  # absent by default, which keeps the operator's id
            params["ground"] = _ground_rows("line_count", ground)
        return self._measure("line_count", params, when)

    @check.call_checked
    def zone_count(
        self,
        *,
        polygon: Points,
        anchor: Anchor = "bottom",
        confirm: int = 2,
        when: Stream[Any] | None = None,
    ) -> MeasurementStream:
        """Counts tracks inside a zone: ``now`` in the current frame, and their ``total``.

        ``inside`` lists the ids of the tracks that ``now`` counts. They include one that stands
        still and has been missed in fewer than *confirm* frames. A box that ends at the frame's
        border is inside a polygon that also ends there.

        ``stays`` has the seconds so far for each id in ``inside``. ``exits`` lists the
        ``track_id``, ``label`` and ``seconds`` of each stay that has ended. A stay ends once its
        object has been outside or unseen for 2.5 s, and does not include that time. One whose start
        or end was not in view is in ``unmeasured`` instead, without ``seconds``: the object was
        inside when the counter began on a live camera, or during a reconnection or a pan.

        Args:
            polygon: The zone, as points (x, y) in [0, 1] of the frame.
            anchor: The point of the box that must be inside: ``bottom`` or ``centre``.
            confirm: The number of consecutive frames that confirm an entry or an exit. Up to 2, a
                track also counts if its path leads straight through the zone between frames. It is
                then listed in ``inside`` once, just after it has passed.
            when: As for :meth:`line_count`, at the moment of a track's first entry. A track that
                does not count is never listed as inside.

        Examples:
            >>> queue = tracks.zone_count(polygon=[(0, 0.5), (0.5, 0.5), (0.5, 1), (0, 1)])
        """
        params = {
            "polygon": check.points("zone_count", "polygon", polygon, minimum=3),
            "anchor": check.choice("zone_count", "anchor", anchor, _ANCHORS),
            "confirm": check.count("zone_count", "confirm", confirm),
        }
        return self._measure("zone_count", params, when)

    @check.call_checked
    def dwell(
        self,
        *,
        polygon: Points | None = None,
        anchor: Anchor = "bottom",
        confirm: int = 2,
    ) -> MeasurementStream:
        """Measures how long each track has been in view or in a zone, in seconds of capture time.

        The measurement has ``tracks`` (a list of ``{"track_id", "seconds"}``), ``now``, ``mean``
        and ``max``. The time for which an object is hidden counts, if it keeps its track.

        Args:
            polygon: The zone, as points (x, y) in [0, 1] of the frame. None is the whole frame.
            anchor: The point of the box that must be inside: ``bottom`` or ``centre``.
            confirm: As for :meth:`zone_count`. The time counts from the first of these frames.

        Examples:
            >>> waiting = tracks.dwell(polygon=np.array([[0, 0.5], [0.5, 0.5], [0.5, 1], [0, 1]]))
        """
        corners = None
        if polygon is not None:
            corners = check.points("dwell", "polygon", polygon, minimum=3)
        params = {
            "polygon": corners,
            "anchor": check.choice("dwell", "anchor", anchor, _ANCHORS),
            "confirm": check.count("dwell", "confirm", confirm),
        }
        return self._measure("dwell", params)

    @check.call_checked
    def identify(
        self,
        embedder: Model | Applicable[Any, Any],
        *,
        memory: float | str = "5m",
        similarity: float | None = None,
        everywhere: bool = False,
        name: str = "identity",
        pad: float = 0.0,
        classes: Sequence[str] | str | None = None,
        group: str | None = None,
    ) -> TrackStream:
        """Re-identifies people across the application's cameras.

        Adds a column whose value is equal for all tracks of the same person. It is null in a
        track's first frames. Read docs/applications/re-identification.md about privacy.

        Args:
            embedder: A model that embeds the crop of one person, or a stateless custom operator
                that takes frames and tracks and returns a list with one vector per track. It runs a
                few times per track.
            memory: How long embeddings are retained, in memory only, after a person was last seen.
                A person who returns later gets a new identity.
            similarity: The minimum cosine similarity of two embeddings of one person. None takes
                it from the embedder's card, or learns it if the card has none.
            everywhere: Embed every frame and compare with every identity, as a baseline.
            name: The column name.
            pad: The margin added to each side of the crop, as a fraction of its width and height.
            classes: The classes to identify; None means all. Other tracks have a null identity.
            group: A name under which applications share their identities, if their embedder and
                settings are equal. With None, each application has its own.

        Examples:
            >>> identified = tracks.identify("person-reid-large", memory="2m")
        """
        memory_ns = check.seconds("identify", "memory", memory, high=86400)
        if similarity is not None:
            similarity = check.number("identify", "similarity", similarity, low=-1, high=1)
        params: dict[str, Any] = {
            "memory_ns": memory_ns,
            "similarity": similarity,
            "everywhere": bool(everywhere),
            "name": _column_name("identify", name),
        }
        # These are absent by default, so that they change no operator id.
        if classes is not None:
            params["classes"] = check.names("identify", "classes", classes)
        if group is not None:
            params["group"] = check.text("identify", "group", group, "a name")
        padding = check.number("identify", "pad", pad, low=0, high=2)

        custom = embedder if isinstance(embedder, Operator) else None
        if custom is None:
            expected = "a model's name, or a function decorated with @edge.operator"
            model = check.model("identify", "embedder", embedder, expected)
            # The id must not depend on the folder of a path, which differs between machines.
            reference = model if isinstance(embedder, str) else model.rpartition("/")[2]
            crop_params: dict[str, Any] = {"pad": padding}
        else:
            if custom.stateful:
                raise check.wrong("identify", "embedder", custom, "a stateless operator")
            model = None
            reference = custom.name
            crop_params = custom.bind(["frames", "tracks"], {})

        # Three operators: choose the tracks to embed, embed their crops, and assign identities.
        sample = self._add(
            "track_sample", "stateful", "tracks", {**params, "embedder": reference}, model=model
        )
        embeddings = self._add(
            "appearance",
            "inference" if custom is None else "value",
            "value",
            crop_params,
            inputs=(camera_of(self._node), sample),
            model=model,
            custom=custom,
        )
        node = self._add(
            "identify",
            "stateful",
            "tracks",
            params,
            inputs=(self._node, sample, embeddings),
            model=model,
        )
        return TrackStream(node, self._selectors)

    @check.call_checked
    def speed(
        self,
        *,
        scale: float | Points,
        over: float | str = "1s",
        name: str = "speed",
    ) -> TrackStream:
        """Measures each track's ground speed in metres per second and adds it as a column.

        The speed is that of the whole object's bottom centre. It is null in a track's first frames,
        and while the frame cuts off both sides of the box. With a homography, it is also null while
        an object enters or leaves at the frame's lower edge, and where the view is too flat for it.

        Args:
            scale: Metres per pixel, or a 3x3 homography that maps (x, y, 1) in [0, 1] of the frame
                to metres on the ground. :func:`edgesdk.ground_plane` computes one.
            over: The capture time over which the speed is measured.
            name: The column name.

        Examples:
            >>> with_speed = tracks.speed(scale=0.02)
        """
        params = {
            "scale": check_scale(scale),
            "over_ns": check.seconds("speed", "over", over),
            "name": check.text("speed", "name", name, "a column name"),
        }
        node = self._add("speed", "stateful", "tracks", params)
        return TrackStream(node, self._selectors)

    @check.call_checked
    def on_ground(self, ground: Points, *, over: float | str = "1s") -> TrackStream:
        """Adds the columns ``position``, in metres, and ``velocity``, in metres per second.

        Each is ``(x, y)`` on the axes of *ground*, for the whole object's bottom centre. Both are
        None above the horizon, and the velocity also wherever :meth:`speed` has no value.

        Args:
            ground: Four or more rows of (x, y, metres, metres), as for :meth:`line_count`.
            over: The capture time over which the velocity is measured.

        Examples:
            >>> square = [(0, 0, 0, 0), (1, 0, 16, 0), (1, 1, 16, 9), (0, 1, 0, 9)]
            >>> located = tracks.on_ground(square)
        """
        params = {
            "ground": _ground_rows("on_ground", ground),
            "over_ns": check.seconds("on_ground", "over", over),
        }
        return TrackStream(self._add("on_ground", "stateful", "tracks", params), self._selectors)

    @check.call_checked
    def alive(self) -> Stream[list[int]]:
        """Returns the ids of all tracks that have not ended, also of hidden and filtered ones.

        A track has ended once its id is missing, and that id never returns. An operator learns
        this in its next frame, even if it has missed some.

        Examples:
            >>> @edge.operator(version=1, state=set)
            ... def ended(known: set[int], alive: list[int]) -> list[int]:
            ...     gone = sorted(known.difference(alive))
            ...     known.clear()
            ...     known.update(alive)
            ...     return gone
            >>> endings = tracks.alive().apply(ended)
        """
        return Stream(self._add("alive", "value", "value"), self._selectors)


def _check_condition(operator: str, when: object, tracks: TrackStream) -> None:
    """Raises GraphError unless *when* can have a boolean in each frame of *tracks*."""
    if not isinstance(when, Stream) or when._node.output_kind != "value":
        expected = 'a stream of booleans, such as camera.signal("phase").equals("red")'
        raise check.wrong(operator, "when", when, expected)
    if when._node.build is not tracks._node.build:
        raise graph_error(operator, "when is a stream of another camera or application")
    if when._node.kind == SIGNAL:
        raise graph_error(operator, 'when is a signal, which has texts; add .equals("TEXT")')

    passed = _selections(tracks._selectors)
    if not all(selection in passed for selection in _selections(when._selectors)):
        raise graph_error(
            operator,
            "when has no value in some frames of the tracks, because of its own sample or gate; "
            "build both from the same frames",
        )


def _selections(selectors: Sequence[GraphNode]) -> list[object]:
    """Describes *selectors* and the earlier ones. Equal samples of the same frames are equal."""
    selections: list[object] = []
    for selector in selectors:
        earlier = _selections(selector.selectors)
        selections += earlier
        selections.append((selector.params, earlier) if selector.kind == "sample" else selector)
    return selections


def _ground_rows(operator: str, ground: Points) -> GroundRows:
    try:
        return check_ground(ground).rows
    except ValueError as error:
        raise check.wrong(operator, "ground", ground, str(error)) from None


def with_weak_detections(detections: DetectionStream, score: float) -> DetectionStream:
    """Returns *detections*, a result of ``detect``, with the lower threshold *score*. Its operator
    keeps its id."""
    node = replace(detections._node, overrides={"score": score})
    return DetectionStream(node, detections._selectors)


def _sampled_fps(selectors: Sequence[GraphNode]) -> float:
    """Returns the lowest sampling rate among *selectors* and those before them; inf for none."""
    rates = [node.params["fps"] for node in selectors if node.kind == "sample"]
    rates += [_sampled_fps(node.selectors) for node in selectors]
    return min(rates, default=math.inf)


def _column_name(operator: str, name: str) -> str:
    column = check.text(operator, "name", name, "a column name")
    if column in OWN_COLUMNS:
        raise check.wrong(
            operator, "name", name, "a name that is not a built-in column of detections"
        )
    return column
