"""Compares all pairs of a site's cameras, and reports which overlap."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence

import msgspec
import numpy as np

from edgesdk.errors import EdgeError
from edgesdk.history.overlaps.evidence import find_overlap, has_enough_traffic
from edgesdk.history.overlaps.labels import suggested_labels
from edgesdk.history.overlaps.messages import TrackedCamera, TracksRequest
from edgesdk.history.overlaps.sampling import MAX_HOURS, CameraPair, TrafficSample
from edgesdk.history.overlaps.steps import POINT

PointReader = Callable[[TracksRequest], bytes]
_Progress = Callable[[str, float], None]
_Sources = Mapping[str, Sequence[TrackedCamera]]  # what each node has stored, by camera


class ViewOverlap(msgspec.Struct):
    """Names two *cameras*, with the fields of their OverlapEvidence."""

    cameras: CameraPair
    tracks: int
    share: float
    offset_s: float


class PlaceSuggestion(msgspec.Struct):
    """Holds the label of *camera* for the file of *node*, which is empty for an unknown editor."""

    node: str
    camera: str
    place: str
    is_new: bool


class OverlapReport(msgspec.Struct):
    """Holds the result of a survey. Namesakes are called ``CAMERA@NODE``, except in *places*.

    Attributes:
        undecided: The pairs with too little traffic at the same time.
        too_little_traffic: The cameras all of whose pairs are undecided.
        absent: Why each node gave no answer.
    """

    cameras: list[str] = []
    overlaps: list[ViewOverlap] = []
    places: list[PlaceSuggestion] = []
    undecided: list[CameraPair] = []
    too_little_traffic: list[str] = []
    absent: dict[str, str] = {}
    notes: list[str] = []


def survey_overlaps(
    cameras: Sequence[TrackedCamera], read: PointReader, editor: str, progress: _Progress
) -> OverlapReport:
    """Compares *cameras*. *editor* is the node whose file has the shared ones."""
    report = OverlapReport()
    sources = {}
    for name, stored in _by_camera(cameras).items():
        refusals = [f"camera {name}: {source.refusal}" for source in stored if source.refusal]
        report.notes += refusals
        if not refusals or any(source.hours for source in stored):
            sources[name] = stored
    report.cameras = list(sources)

    sample = _read_sample(sources, read, progress, report.notes)
    for index, pair in enumerate(sample.pairs):
        progress("Comparing pairs of cameras", index / len(sample.pairs))
        steps = sample.steps(pair)
        if steps and (evidence := find_overlap(*steps)):
            report.overlaps.append(ViewOverlap(pair, *evidence))
        elif not steps or not has_enough_traffic(*steps):
            report.undecided.append(pair)
    report.overlaps.sort(key=lambda overlap: -overlap.tracks)

    undecided = Counter(name for pair in report.undecided for name in pair)
    report.too_little_traffic = [name for name in undecided if undecided[name] == len(sources) - 1]
    _suggest_places(report, sources, editor)
    return report


def _by_camera(cameras: Sequence[TrackedCamera]) -> _Sources:
    name_counts = Counter(camera.name for camera in cameras)
    sources = defaultdict(list)
    for camera in cameras:
        is_unique = camera.is_shared or name_counts[camera.name] == 1
        sources[camera.name if is_unique else f"{camera.name}@{camera.node}"].append(camera)
    return dict(sorted(sources.items()))


def _read_sample(
    sources: _Sources, read: PointReader, progress: _Progress, notes: list[str]
) -> TrafficSample:
    # A shared camera's hour is read from one node only, so that its times are of one clock.
    traffic: dict[str, dict[int, float]] = {name: {} for name in sources}
    requests = {}
    for name, stored in sources.items():
        for source in stored:
            for hour, tracks in source.hours:
                if tracks > traffic[name].get(hour, 0):
                    traffic[name][hour] = tracks
                    requests[name, hour] = TracksRequest(source.node, source.folder, hour)

    sample = TrafficSample(traffic)
    max_reads = sum(min(len(hours), MAX_HOURS) for hours in traffic.values())
    reads = 0
    while choice := sample.next_hour():
        hour, names = choice
        points = {}
        for name in names:
            progress("Reading stored tracks", reads / max_reads)
            reads += 1
            try:
                data = read(requests[name, hour])
            except EdgeError as error:
                data = b""
                if (note := f"camera {name}: some tracks were not read: {error}") not in notes:
                    notes.append(note)
            points[name] = np.frombuffer(data, POINT, len(data) // POINT.itemsize)
        sample.add(hour, points)
    return sample


def _suggest_places(report: OverlapReport, sources: _Sources, editor: str) -> None:
    labels = {name: stored[0].place for name, stored in sources.items()}
    pairs = [overlap.cameras for overlap in report.overlaps]
    places = suggested_labels(labels, pairs)
    for name, place in sorted(places.items()):
        camera = sources[name][0]
        node = editor if camera.is_shared else camera.node
        report.places.append(PlaceSuggestion(node, camera.name, place, is_new=not camera.place))

    for first, second in pairs:
        if places[first] != places[second]:
            report.notes.append(
                f"{first} and {second} overlap, but are in the places {places[first]!r} and "
                f"{places[second]!r}; give them one label if that is the same place"
            )
