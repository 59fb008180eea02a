"""Writes the demo's results file and summary image, and sums its counters."""

from __future__ import annotations

from collections import Counter
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgesdk.errors import SinkError
from edgesdk.node.demo.cluster import Collector, DemoAgent, DemoCluster, node_of
from edgesdk.node.demo.scenes import read_frame
from edgesdk.node.demo.summary import DemoNode, DemoSummary
from edgesdk.support.records import ApplicationSummary, CameraFrames, ResultRecord, RunSummary

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

# One camera's tile in the summary image, in pixels. The caption is below the frame.
_TILE_WIDTH = 640
_TILE_HEIGHT = 360
_CAPTION_HEIGHT = 40
_BACKGROUND_GREY = 28


def fresh_results(directory: Path, name: str = "results.jsonl") -> Path:
    """Creates the file *name* in *directory*, or a numbered one such as ``results-2.jsonl``.

    An existing file with content is never modified.
    """
    path = directory / name
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for number in count(2):
            with path.open("ab") as file:
                if not file.tell():
                    break
            path = path.with_stem(f"{Path(name).stem}-{number}")
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def draw_crowds(collector: Collector, cluster: DemoCluster, path: Path) -> Path | None:
    """Draws each camera's frame with the most people, captioned with the node that processed it."""
    if not collector.crowds:
        return None
    import cv2
    import numpy as np

    tiles = [_draw_tile(agent, collector.crowds.get(agent.scene.name)) for agent in cluster.agents]
    rows = [np.hstack(tiles[first : first + 2]) for first in range(0, len(tiles), 2)]
    try:
        path.write_bytes(cv2.imencode(".jpg", np.vstack(rows))[1].tobytes())
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def _draw_tile(agent: DemoAgent, crowd: ResultRecord | None) -> NDArray[np.uint8]:
    """Draws the frame of the record *crowd* with its tracks; without a record, the first frame."""
    import cv2
    import numpy as np

    from edgesdk.node.web.drawing import draw
    from edgesdk.support.images.preview import PreviewFrame
    from edgesdk.values import Detections

    items = crowd.outputs["tracks"]["items"] if crowd and crowd.outputs else []
    detections = Detections(
        np.array([item["box"] for item in items], np.float32).reshape(-1, 4),
        np.array([item["score"] for item in items], np.float32),
        np.array([item["label_id"] for item in items], np.int32),
        tuple(item["label"] for item in items),
        np.array([item["track_id"] for item in items], np.int64),
    )
    sequence = crowd.sequence if crowd else 1
    pixels = read_frame(agent.folder / "scene.mp4", sequence - 1)
    jpeg = draw(PreviewFrame(0, sequence, 0, pixels, {"people.tracks": detections}))
    image = np.asarray(cv2.imdecode(np.frombuffer(jpeg, np.uint8), cv2.IMREAD_COLOR))

    image_height, image_width = image.shape[:2]
    height = min(_TILE_HEIGHT, _TILE_WIDTH * image_height // image_width)
    width = height * image_width // image_height
    left = (_TILE_WIDTH - width) // 2
    top = (_TILE_HEIGHT - height) // 2
    tile = np.full((_TILE_HEIGHT + _CAPTION_HEIGHT, _TILE_WIDTH, 3), _BACKGROUND_GREY, np.uint8)
    tile[top : top + height, left : left + width] = cv2.resize(image, (width, height))

    name = agent.scene.name
    caption = f"{name}: analysed on {node_of(crowd) if crowd else name}"
    origin = (12, _TILE_HEIGHT + 27)
    cv2.putText(tile, caption, origin, cv2.FONT_HERSHEY_SIMPLEX, 0.7, (230,) * 3, 1, cv2.LINE_AA)
    return tile


def summarise_demo(
    cluster: DemoCluster, collector: Collector, results: Path, image_file: Path | None
) -> DemoSummary:
    """Sums the summaries that the agents printed on exit."""
    applications: dict[str, dict[str, CameraFrames]] = {}
    inferences: Counter[str] = Counter()
    total = DemoSummary(seconds=0, applications={}, cameras={}, inferences={}, operators={})
    overshoots: list[float] = []
    is_accounted = collector.duplicates == 0
    for agent in cluster.agents:
        summary_file = agent.folder / "summary.json"
        lines = summary_file.read_bytes().splitlines() if summary_file.exists() else []
        if not lines:  # it was killed, or never ran
            continue

        run = msgspec.json.decode(lines[-1], type=RunSummary, strict=False)
        for app, app_summary in run.applications.items():
            applications.setdefault(app, {}).update(app_summary.cameras)
            if not agent.deaths:
                is_accounted = is_accounted and all(map(_adds_up, app_summary.cameras.values()))

        total = msgspec.structs.replace(
            total,
            seconds=max(total.seconds, run.seconds),
            cameras=total.cameras | run.cameras,
            operators=run.operators | total.operators,
            sinks=total.sinks | {f"{agent.scene.name}/{n}": s for n, s in run.sinks.items()},
        )
        inferences.update(run.inferences)
        if run.emulated is not None and run.emulated.overshoot_p99_ms is not None:
            overshoots.append(run.emulated.overshoot_p99_ms)

    nodes = {}
    for agent in cluster.agents:
        status = cluster.newest.get(agent.scene.name)
        groups = {} if status is None else msgspec.structs.asdict(status.groups)
        counts = {name: groups[name] for name in DemoNode.__struct_fields__ if name in groups}
        nodes[agent.scene.name] = DemoNode(**counts, deaths=agent.deaths)

    people = [record.outputs["tracks"]["items"] for record in collector.crowds.values()]  # type: ignore[index]
    return msgspec.structs.replace(
        total,
        applications={name: ApplicationSummary(cameras=c) for name, c in applications.items()},
        inferences=dict(inferences),
        results=str(results),
        picture=str(image_file) if image_file else None,
        people=sum(map(len, people)),
        accelerators="real" if cluster.real_devices else "emulated",
        overshoot_ms=max(overshoots, default=None),
        nodes=nodes,
        with_cluster=collector.half(0),
        without_cluster=collector.half(1),
        accounted=is_accounted,
    )


def _adds_up(camera_frames: CameraFrames) -> bool:
    counts = camera_frames.frames
    return (
        counts.captured == counts.skipped_sample + counts.held + counts.passed
        and counts.passed == counts.ok + counts.late + counts.dropped + counts.failed
    )
