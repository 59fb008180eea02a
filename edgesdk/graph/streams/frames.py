"""Defines frame streams: sampling, motion gating, cropping and inference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph import parameters as check
from edgesdk.graph.node import CAMERA_DETECTIONS, SIGNAL, GraphNode, box_of
from edgesdk.graph.parameters import Model, Points
from edgesdk.graph.regions import MODES, keeps_state
from edgesdk.graph.streams.base import ClassificationStream, EmbeddingStream, RawStream, Stream
from edgesdk.graph.streams.detections import DetectionStream
from edgesdk.support.model_references import CAMERA_MODEL

# The lowest score that an inference keeps. The steps are fixed so that a detector's output depends
# on its own application only, and so that all thresholds from 0.05 up share one inference.
_SCORE_FLOORS = (0.05, 0.01, 0.001, 0.0)


class Frames(Stream[NDArray[np.uint8]], output_kind="frames", noun="frames"):
    """Carries the frames of one camera, or a region of each frame."""

    __slots__ = ()

    @check.call_checked
    def sample(self, *, fps: float, keyframes: bool = False) -> Frames:
        """Limits the stream to *fps* frames per second.

        Keeps the first frame at or after each k/*fps* seconds of capture time, so equal rates
        select the same frames. A timestamp may be early by up to a twentieth of the period. If the
        camera reports a rate of at most *fps*, every frame is kept.

        With *keyframes*, it keeps the first keyframe of each period instead, as long as the
        camera's keyframes are at most one period apart. If all applications on the camera allow
        this, other frames are not decoded.

        Examples:
            >>> frames = camera.sample(fps=5)
        """
        rate = check.number("sample", "fps", fps, low=0, high=1000, above=True)
        if not isinstance(keyframes, bool):
            raise check.wrong("sample", "keyframes", keyframes, "True or False")

        build = self._node.build
        build.rates.append(rate)
        params: dict[str, Any] = {"fps": rate * build.pace}
        build.samples.append({"fps": rate, "keyframes": keyframes})
        # Absent by default: the parameters are hashed into ids that key stored values.
        if keyframes or build.keyframes:
            params["keyframes"] = True
        return self._select("sample", params)

    @check.call_checked
    def gate(
        self,
        *,
        threshold: float = 0.004,
        hold: float | str = "400ms",
        sensitivity: float = 10,
        adapt: float | str = "5s",
        every: float | str | None = None,
        zone: Points | None = None,
        ignore: Sequence[Points] = (),
        ignore_until_entered: Sequence[Points] = (),
    ) -> Frames:
        """Passes frames that contain motion and holds the rest (a motion gate).

        The first frame always passes. Lighting changes, noise, rain, snow and screens do not count
        as motion. With ``detect("camera")``, each of the camera's detections does.

        Args:
            threshold: The fraction of the frame that a moving object must change, which is twice
                the object's size. At the default or below, frames larger than 1024 pixels need no
                larger an object than a 768x576 frame does, so that distant people pass.
            hold: How long frames keep passing after the last motion.
            sensitivity: The number of grey levels (of 255) by which a pixel must differ from its
                value half a second earlier.
            adapt: How long an object must be stationary before it becomes background.
            every: Pass a frame at least this often, with or without motion. The first frame then
                also starts the *hold*.
            zone: A polygon outside which motion is ignored.
            ignore: Polygons in which motion is ignored, also by a following detector's regions.
            ignore_until_entered: Polygons in which motion counts only after an object has entered
                from outside: until it leaves, or for 30 s at most.

        Examples:
            >>> moving = camera.sample(fps=10).gate(every="10s")
        """
        params = {
            "threshold": check.number("gate", "threshold", threshold, low=0, high=1),
            "hold_ns": check.seconds("gate", "hold", hold, zero=True),
            "sensitivity": check.number("gate", "sensitivity", sensitivity, low=1, high=255),
            "adapt_ns": check.seconds("gate", "adapt", adapt),
            "every_ns": None if every is None else check.seconds("gate", "every", every),
            "zone": None if zone is None else check.points("gate", "zone", zone, minimum=3),
            **check.polygon_params(
                "gate", ignore=ignore, ignore_until_entered=ignore_until_entered
            ),
        }
        if self._node.build.has_camera_detections:
            params["passes_detections"] = True
        return self._select("gate", params)

    def _select(self, kind: str, params: dict[str, Any]) -> Frames:
        node = self._add(kind, "selector", "selection", params)
        return Frames(self._node, (node,))

    @check.call_checked
    def crop(self, *, box: Sequence[float] | NDArray[Any]) -> Frames:
        """Crops each frame to *box*: ``(x1, y1, x2, y2)`` in [0, 1] of the whole frame.

        Examples:
            >>> left_half = camera.crop(box=(0, 0, 0.5, 1))
        """
        return self._region_stream("crop", "box", box, check.box("crop", "box", box))

    @check.call_checked
    def zone(self, *, polygon: Points) -> Frames:
        """Masks everything outside *polygon* with grey. Points are (x, y) in [0, 1].

        Examples:
            >>> driveway = camera.zone(polygon=[(0.2, 0.4), (0.8, 0.4), (1, 1), (0, 1)])
        """
        corners = check.points("zone", "polygon", polygon, minimum=3)
        return self._region_stream("zone", "polygon", polygon, corners)

    def _region_stream(
        self, kind: str, parameter: str, argument: object, value: tuple[Any, ...]
    ) -> Frames:
        """Adds a crop or a zone. *argument* is the user's value of *parameter*, for the error
        message, and *value* is its canonical form."""
        node = self._add(kind, "value", "frames", {parameter: value})
        if box_of(node) is None:
            raise check.wrong(
                kind, parameter, argument, "a region that overlaps the stream's current region"
            )
        return Frames(node, self._selectors)

    @check.call_checked
    def detect(
        self,
        model: Model | Sequence[Model],
        *,
        classes: Sequence[str] | str | None = None,
        score: float = 0.25,
        iou: float | None = None,
        regions: Literal["frame", "tiles", "motion", "auto"] | None = None,
    ) -> DetectionStream:
        """Detects objects in each frame.

        *classes* and *score* are applied after inference, so applications with different thresholds
        share one inference.

        Args:
            model: A model's name, the path of its file or card (``"./hardhat.onnx"``), an ``hf://``
                or HTTPS address, ``sha256:...``, or requirements such as ``"detect, has class
                person"``. A list names detectors from the best to the cheapest. Each frame then
                gets the best one for which this node or a peer has spare capacity, and its result
                has the classes and the score scale of the last one. ``"camera"`` takes the
                detections that firmware sends with its frames, and ignores *iou* and *regions*.
                The application then gets only the frames that the camera has analysed.
            classes: The classes to keep (case-insensitive). None keeps all.
            score: The minimum score.
            iou: The IoU threshold for non-maximum suppression. None uses the model card's.
            regions: Where the model runs. ``"frame"`` scales the whole frame to the model's
                input, which loses small objects in large frames. ``"tiles"`` covers the frame with
                overlapping tiles. ``"motion"`` crops around motion. ``"auto"`` packs the objects
                that move into few inputs, and slowly sweeps the whole frame, so it also finds
                stationary objects. None means ``"auto"`` if a tracker follows, and otherwise
                ``"frame"``, as it does for exact applications, backbones and moving cameras.

        Examples:
            >>> persons = camera.detect("yolox-nano", classes=["person"], score=0.5)
        """
        threshold = check.number("detect", "score", score, low=0, high=1)
        class_names = check.names("detect", "classes", classes)
        params: dict[str, Any] = {
            "score": next(floor for floor in _SCORE_FLOORS if floor <= threshold),
            "iou": None if iou is None else check.number("detect", "iou", iou, low=0, high=1),
        }
        # Absent by default: the parameters are hashed into ids that key stored values.
        if regions is not None and check.choice("detect", "regions", regions, MODES) != "frame":
            params["regions"] = regions

        *better_models, last_model = check.models("detect", "model", model)
        inference = self._infer("detect", "detections", last_model, params)
        inference = replace(
            inference, better_models=tuple(better_models), needs_whole_frame=regions == "frame"
        )
        if keeps_state(params):
            inference = replace(inference, selectors=self._selectors)

        build = self._node.build
        build.detectors += [*better_models, last_model]
        if CAMERA_MODEL in (*better_models, last_model):
            inference = self._camera_inference(inference, model)
        for reference in (None, *better_models, last_model):
            inference = build.mock_detectors.get(reference, inference)

        filter_params = {
            "classes": class_names,
            "score": threshold,
            "zone": None,
            "anchor": "bottom",
            "min_size": None,
            "max_size": None,
        }
        node = self._add(
            "filter", "value", "detections", filter_params, inputs=(inference,), written="detect"
        )
        return DetectionStream(node, self._selectors)

    def _camera_inference(self, inference: GraphNode, argument: object) -> GraphNode:
        """Returns what replaces a detector's *inference* whose model *argument* is the camera."""
        if inference.better_models:
            reason = 'a list without "camera", or "camera" alone: the node cannot choose which '
            raise check.wrong("detect", "model", argument, reason + "frames a camera analyses")
        if self._node.role != "source":
            reason = "a model, because the camera's detections are of the whole frame; in place of "
            raise check.wrong("detect", "model", argument, reason + "a crop, use filter(zone=)")

        build = self._node.build
        if build.mock_detectors.keys().isdisjoint([None, CAMERA_MODEL]):
            build.asks_for_camera_detections = True
        if not build.has_camera_detections:
            return inference
        return self._add(CAMERA_DETECTIONS, "inference", "detections", written="detect")

    def _infer(
        self, kind: str, output_kind: str, model: Model, params: dict[str, Any]
    ) -> GraphNode:
        reference = check.model(kind, "model", model)
        return self._add(kind, "inference", output_kind, params, model=reference)

    @check.call_checked
    def classify(self, model: Model, *, top: int = 1) -> ClassificationStream:
        """Classifies each frame with *model* and keeps the *top* highest-scoring classes.

        Examples:
            >>> scenes = camera.classify("hf://microsoft/resnet-50", top=3)
        """
        params = {"top": int(check.number("classify", "top", top, low=1, high=1000, integer=True))}
        inference = self._infer("classify", "classification", model, {})
        node = self._add("top", "value", "classification", params, inputs=(inference,))
        return ClassificationStream(node, self._selectors)

    @check.call_checked
    def embed(self, model: Model) -> EmbeddingStream:
        """Computes an embedding of each frame with *model*.

        Examples:
            >>> vectors = camera.embed("./scenes.toml")
        """
        return EmbeddingStream(self._infer("embed", "embedding", model, {}), self._selectors)

    @check.call_checked
    def infer(self, model: Model) -> RawStream:
        """Returns the undecoded outputs of a model whose task is ``raw``.

        Examples:
            >>> depth_maps = camera.infer("./depth.toml")
        """
        return RawStream(self._infer("infer", "raw", model, {}), self._selectors)


class Camera(Frames):
    """Carries all frames of one camera. An application's function receives it as its argument."""

    __slots__ = ()

    @property
    def name(self) -> str:
        """Returns the camera's name, as in ``--camera NAME=URI``."""
        return self._node.build.camera

    @check.call_checked
    def signal(self, name: str) -> Stream[str | None]:
        """Returns the text that the camera's signal *name* had at each frame's capture time.

        The camera's configuration feeds it from an MQTT topic. It is None while it is unknown. A
        run over recordings gets the stored values. If the application samples at one rate, the
        stream has only those frames.

        Examples:
            >>> is_red = camera.signal("phase").equals("red")
        """
        params = {"name": check.text("signal", "name", name)}
        build = self._node.build
        build.asks_for_signals = True
        frames = self if build.signal_sample is None else self.sample(**build.signal_sample)
        node = build.mock_signals.get(name) or self._add(
            SIGNAL, "value", "value", params, inputs=()
        )
        return Stream(node, frames._selectors)
