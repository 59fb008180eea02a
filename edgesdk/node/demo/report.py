"""Writes the demo's results file and summary image, and sums its counters."""

from __future__ import annotations

from collections import Counter
from itertools import count
from pathlib import Path

import msgspec

from edgesdk.errors import SinkError
from edgesdk.node.demo.cluster import Collector, DemoCluster, node_of
from edgesdk.node.demo.scenes import read_frame
from edgesdk.support.records import (
    ApplicationSummary,
    CameraFrames,
    DemoNode,
    DemoSummary,
    RunSummary,
)

_TILE = (360, 640)  # height and width of one camera's tile in the summary image


def fresh_results(directory: Path) -> Path:
    """Creates ``results.jsonl`` in *directory*, or ``results-2.jsonl`` and so on, so that an
    existing file of unknown origin is never modified.
    """
    path = directory / "results.jsonl"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for number in count(2):
            with path.open("ab") as file:
                if not file.tell():
                    break
            path = directory / f"results-{number}.jsonl"
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def draw_crowds(collector: Collector, cluster: DemoCluster, path: Path) -> Path | None:
    """Draws each camera's frame with the most people, captioned with the node that processed it."""
    if not collector.crowds:
        return None
    import cv2
    import numpy as np

    from edgesdk.node.web.drawing import draw
    from edgesdk.support.snapshot import PreviewFrame
    from edgesdk.values import Detections

    tiles = []
    for agent in cluster.agents:
        name = agent.scene.name
        crowd = collector.crowds.get(name)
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
        height = min(_TILE[0], _TILE[1] * image.shape[0] // image.shape[1])
        width = height * image.shape[1] // image.shape[0]
        left, top = (_TILE[1] - width) // 2, (_TILE[0] - height) // 2
        tile = np.full((_TILE[0] + 40, _TILE[1], 3), 28, np.uint8)
        tile[top : top + height, left : left + width] = cv2.resize(image, (width, height))
        caption = f"{name}: analysed on {node_of(crowd) if crowd else name}"
        place = (12, _TILE[0] + 27)
        cv2.putText(tile, caption, place, cv2.FONT_HERSHEY_SIMPLEX, 0.7, (230,) * 3, 1, cv2.LINE_AA)
        tiles.append(tile)
    rows = [np.hstack(tiles[first : first + 2]) for first in range(0, len(tiles), 2)]
    try:
        path.write_bytes(cv2.imencode(".jpg", np.vstack(rows))[1].tobytes())
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def summarise_demo(
    cluster: DemoCluster, collector: Collector, results: Path, image_file: Path | None
) -> DemoSummary:
    """Sums the summaries that the agents printed on exit."""
    applications: dict[str, dict[str, CameraFrames]] = {}
    inferences: Counter[str] = Counter()
    total = DemoSummary(seconds=0, applications={}, cameras={}, inferences={}, operators={})
    overshoots: list[float] = []
    accounted = collector.duplicates == 0
    for agent in cluster.agents:
        printed = agent.folder / "summary.json"
        lines = printed.read_bytes().splitlines() if printed.exists() else []
        if not lines:  # it was killed, or never ran
            continue
        run = msgspec.json.decode(lines[-1], type=RunSummary, strict=False)
        for app, app_summary in run.applications.items():
            applications.setdefault(app, {}).update(app_summary.cameras)
            if not agent.deaths:
                accounted = accounted and all(map(_adds_up, app_summary.cameras.values()))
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
        accounted=accounted,
    )


def _adds_up(counted: CameraFrames) -> bool:
    f = counted.frames
    return (
        f.captured == f.skipped_sample + f.held + f.passed
        and f.passed == f.ok + f.late + f.dropped + f.failed
    )
