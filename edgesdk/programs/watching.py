"""Implements ``watch``, the application that a configuration file can set up without code."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Annotated, Any, Literal

from msgspec import Meta

import edgesdk as edge
from edgesdk.graph.model_lists import for_classes
from edgesdk.graph.streams.detections import HIGH_SCORE, START_SCORE, with_weak_detections
from edgesdk.support.model_references import WATCH_FPS

_WEAK_SCORE = 0.1
_DEFAULT_EMBEDDER = "person-reid-large"

Fraction = Annotated[
    float, Meta(ge=0, le=1, description="a fraction of the frame from 0 to 1, not pixels")
]
Point = Annotated[
    tuple[Fraction, Fraction], Meta(description="a point [x, y], such as [0.25, 0.5]")
]
Polygon = Annotated[
    Sequence[Point],
    Meta(min_length=3, max_length=1000, description="3 to 1000 points: [[x, y], [x, y], [x, y]]"),
]
Line = Annotated[tuple[Point, Point], Meta(description="2 points: [[x, y], [x, y]]")]
Ground = Annotated[
    Sequence[tuple[Fraction, Fraction, float, float]],
    Meta(description="4 or more rows of [x, y, metres, metres]"),
]
OutputName = Annotated[
    str,
    Meta(
        pattern=r"^(?!(tracks|objects)\Z)(?=.*\S)[^\x00-\x1f]{1,64}\Z",
        description='a name of 1 to 64 characters other than "tracks" and "objects"',
    ),
]
AreaName = Annotated[
    str, Meta(min_length=1, max_length=64, description="a name of 1 to 64 characters")
]
ClassNames = Annotated[
    Sequence[Annotated[str, Meta(pattern=r"^[^,]*[^,\s][^,]*\Z", description="one class name")]]
    | str,
    Meta(min_length=1, description='a list of class names, such as ["person", "car"]'),
]
ModelList = Annotated[
    Sequence[str],
    Meta(min_length=1, description='models from the best to the cheapest: ["a", "b"]'),
]
Classifier = Annotated[
    str | Mapping[Literal["model", "classes"], str | Sequence[str]],
    Meta(description='a model, or a table such as { model = "helmet", classes = ["person"] }'),
]
Score = Annotated[float, Meta(gt=0, le=1, description="a score above 0 and up to 1")]
Rate = Annotated[float, Meta(gt=0, le=1000, description="frames per second, up to 1000")]


@edge.app(deadline="2s")
def watch(
    camera: edge.Camera,
    *,
    classes: ClassNames = ("person",),
    zones: Mapping[OutputName, Polygon] = MappingProxyType({}),
    lines: Mapping[OutputName, Line] = MappingProxyType({}),
    model: str | ModelList | None = None,
    score: Score = HIGH_SCORE,
    fps: Rate = WATCH_FPS,
    regions: Literal["frame", "tiles", "motion", "auto"] = "auto",
    ignore: Mapping[AreaName, Polygon] = MappingProxyType({}),
    ignore_motion: Mapping[AreaName, Polygon] = MappingProxyType({}),
    moving_camera: bool = False,
    identify: bool | str = False,
    ground: Ground | None = None,
    attributes: Mapping[AreaName, Classifier] = MappingProxyType({}),
) -> dict[str, Any]:
    """Watch: tracks people or other objects, and counts them in zones and across lines."""
    for name in zones.keys() & lines.keys():
        raise ValueError(f"{name!r} is both a zone and a line; rename one")
    names = [classes] if isinstance(classes, str) else classes
    requirements = ", ".join(["detect", *(f"has class {name}" for name in names)])
    if model and not isinstance(model, str):
        model = for_classes(model, names, requirements)

    # The hold lets the tracker confirm an object that stops, and see that one has gone. The
    # periodic frame corrects the counts after a change that was too slow for the gate.
    frames = camera.sample(fps=fps).gate(
        hold="2s",
        every="10s",
        ignore=list(ignore.values()),
        ignore_until_entered=list(ignore_motion.values()),
    )

    low = min(score, _WEAK_SCORE)
    detections = frames.detect(model or requirements, classes=names, score=score, regions=regions)
    # Weak detections start no track, but they continue one through shade or behind a post.
    detections = with_weak_detections(detections, low)
    if ignore:
        detections = detections.filter(ignore=list(ignore.values()))
    start = START_SCORE if score is HIGH_SCORE else score + (1 - score) / 5
    tracks = detections.track(low=low, high=score, start=start, moving_camera=moving_camera)

    outputs: dict[str, Any] = {"tracks": tracks, "objects": tracks.count()}
    for name, classifier in attributes.items():
        settings = {"model": classifier} if isinstance(classifier, str) else classifier
        if not isinstance(settings.get("model"), str):
            raise ValueError(f'attributes.{name} needs one model, such as model = "{name}"')
        reference, wanted = str(settings["model"]), settings.get("classes")
        tracks = tracks.classify(reference, name=name, settle=True, classes=wanted)
        outputs["tracks"] = tracks
    if identify and "person" in map(str.casefold, names):
        # Counters keep the plain tracks, so that neither they nor a recount need the embedder.
        # Each camera usually has an application of its own, hence the group.
        embedder = _DEFAULT_EMBEDDER if identify is True else identify
        outputs["tracks"] = tracks.identify(embedder, classes="person", group="watch")
    for name, polygon in zones.items():
        outputs[name] = tracks.zone_count(polygon=polygon)
    for name, line in lines.items():
        outputs[name] = tracks.line_count(line=line, ground=ground or None)
    return outputs
