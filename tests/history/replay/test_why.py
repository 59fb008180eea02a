"""Whoever asks why a thing was missed is told which operator lost it, whatever the cascade."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture.readers.recordings import SELECTED_ROW, frame_of
from edgesdk.capture.recording.recorder import hour_folder
from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.diagnosis import explain
from edgesdk.history.replay.evaluation import evaluate
from edgesdk.history.store.values import KeptValue, write_values
from edgesdk.models import ModelRegistry
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.values import Classification, Detections
from tests.conftest import Cards

WIDTH, HEIGHT, FRAMES = 1000, 800, 12
BEGIN = 1_797_521_160 * 10**9
Truth = list[tuple[str, list[float]]]


@edge.operator(version=1)
def near(found: edge.Detections, info: edge.FrameInfo, share: float) -> edge.Detections:
    heights = found.boxes[:, 3] - found.boxes[:, 1]
    return found.select(heights > share * info.height)


FAULTS = (
    *("threshold", "classes", "zone", "size", "start", "own", "model", "unsure", "gate", "crop"),
    "second zone",
)
BOTH = ("threshold", "unsure", "start")  # scores alone cannot tell
NAMED = {
    "threshold": "filter",
    "classes": "filter",
    "zone": "filter",
    "size": "filter",
    "second zone": "filter",
    "start": "track",
    "own": "near",
    "model": "detect",
    "unsure": "detect",
    "gate": "gate",
    "crop": "crop",
}


def cascade(card: str, colours: str, fault: str, dice: random.Random) -> edge.Application[Any]:
    """A cascade of random length, whose operators keep a person in the middle but for *fault*."""
    crop, second, own, late = (dice.random() < 0.5 for _ in range(4))

    @edge.app(deadline="2s", name="people")
    def people(camera: edge.Camera) -> dict[str, object]:
        frames: Any = camera.sample(fps=10)
        if fault == "gate" or dice.random() < 0.5:
            frames = frames.gate()
        if fault == "crop":
            frames = frames.crop(box=(0.0, 0.0, 0.3, 1.0))
        elif crop:
            frames = frames.crop(box=(0.05, 0.0, 1.0, 1.0))
        found = frames.detect(card, score=0.95 if fault == "threshold" else 0.4)
        others = found.filter(classes=["car"])
        found = found.filter(classes=["car" if fault == "classes" else "person"])
        if fault == "zone" or second:
            far = fault == "zone"
            right = 0.2 if far else 1.0
            found = found.filter(zone=[(0, 0), (right, 0), (right, 1), (0, 1)])
        if fault == "size":
            found = found.filter(min_size=0.9)
        if fault == "own" or own:
            found = found.apply(near, share=0.9 if fault == "own" else 0.05)
        found = found.track(start=0.97 if fault == "start" else 0.5)
        if fault == "second zone":
            found = found.filter(zone=[(0.8, 0), (1, 0), (1, 1), (0.8, 1)])
        if late:
            found = found.classify(colours, name="colour")
        outputs = {"people": found, "count": found.count()}
        return {**outputs, "cars": others.track()} if dice.random() < 0.4 else outputs

    return people


def seen(truth: Truth, fault: str, dice: random.Random) -> Detections:
    """What a usual detector gives: all things, not quite in place, and some noise."""
    rows = []
    for number, (label, box) in enumerate(truth):
        score = dice.uniform(0.62, 0.9)
        if number == 0 and fault == "model":
            continue
        if number == 0 and fault == "unsure":
            score = dice.uniform(0.08, 0.3)
        rows.append(([v + dice.uniform(-4, 4) for v in box], score, label))
    for _ in range(dice.randrange(4)):
        x, y = dice.uniform(0, 900), dice.uniform(0, 700)
        rows.append(([x, y, x + 60, y + 80], dice.uniform(0.05, 0.12), "person"))
    if not rows:
        return Detections.empty()
    boxes, scores, labels = zip(*rows, strict=True)
    ids = [1 + (label == "car") for label in labels]
    return Detections(
        np.array(boxes, np.float32), np.array(scores, np.float32), np.array(ids, np.int32), labels
    )


def played(plan: ExecutionPlan, folder: Path, truth: Truth, fault: str, dice: random.Random) -> Any:
    """Stores what a run over some frames would have stored; returns their rows."""
    rows = np.zeros(FRAMES, SELECTED_ROW)
    rows["sequence"], rows["incarnation"] = np.arange(1, FRAMES + 1), 1
    rows["width"], rows["height"], rows["rate"] = WIDTH, HEIGHT, 10
    rows["utc_ns"] = BEGIN + np.arange(FRAMES) * 10**8
    rows["mono_ns"] = rows["utc_ns"]
    graph = StageGraph(plan, "door")
    held = fault == "gate"
    kept: list[KeptValue] = []

    class Gates:
        def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
            passes = not (held and info.sequence > 3)
            frame = info.capture_utc_ns, info.incarnation, info.sequence
            kept.append(KeptValue("door", *frame, operator, passes))
            return passes

    for row in rows:
        info = FrameInfo(**frame_of(row))
        gates: Any = Gates()
        active, _ = graph.select(info, FrameView(np.zeros((1, 1, 3), np.uint8)), gates)
        values: dict[int, Any] = {}
        for stage in active.stages:
            if stage.planned.role == "inference":
                if stage.crops:
                    red = Classification((0,), ("red",), (1.0,))
                    found: list[Any] = [red] * len(values[stage.inputs[-1]])
                else:
                    found = [seen(truth[1:] if fault == "crop" else truth, fault, dice)]
                values[stage.index] = stage.gathered(found)
                frame = info.capture_utc_ns, info.incarnation, info.sequence
                kept.append(KeptValue("door", *frame, stage.planned.id, (found, [])))
            elif not stage.takes_frames:
                values[stage.index] = stage.run([values[i] for i in stage.inputs], info)
    write_values(hour_folder(folder, BEGIN), kept)
    return rows


@pytest.fixture(scope="module")
def resolve(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Any]:
    return ModelRegistry(tmp_path_factory.mktemp("cache")).resolve


@pytest.fixture(scope="module")
def card(cards: Cards, tmp_path_factory: pytest.TempPathFactory) -> str:
    """A detector of persons and cars."""
    folder = tmp_path_factory.mktemp("card")
    model = Path(cards.cells)
    (folder / "cells.onnx").write_bytes(model.with_suffix(".onnx").read_bytes())
    labels = model.read_text().replace('{ 1 = "bright" }', '{ 1 = "person", 2 = "car" }')
    (folder / "people.toml").write_text(labels)
    return str(folder / "people.toml")


@pytest.mark.slow
def test_a_planted_fault_is_named_in_95_of_100_cascades(
    card: str, cards: Cards, resolve: Callable[[str], Any], tmp_path: Path
) -> None:
    wrong = []
    for case in range(100):
        dice = random.Random(case)
        fault = FAULTS[case % len(FAULTS)]
        app = cascade(card, cards.colours, fault, dice)
        plan = compile_applications([(app, "door")], resolve)
        others = [("car", [60.0, 500, 260, 620]), ("person", [700.0, 300, 780, 560])]
        truth = [("person", [450.0, 300, 550, 600]), *others[: dice.randrange(3)]]
        folder = tmp_path / f"{case}" / "door"
        rows = played(plan, folder, truth, fault, dice)
        frame = evaluate(plan, "door", folder, rows, BEGIN + (FRAMES - 1) * 10**8)
        found = explain(plan, frame, (0.5, 0.55))
        blamed = [finding.operator for finding in found if finding.passed is not True]
        if NAMED[fault] not in blamed or len(blamed) > (2 if fault in BOTH else 1):
            wrong.append((case, fault, blamed))
    assert len(wrong) <= 5, wrong


def test_both_causes_are_suspected_when_scores_are_ambiguous(
    card: str, cards: Cards, resolve: Callable[[str], Any], tmp_path: Path
) -> None:
    dice = random.Random(1)
    app = cascade(card, cards.colours, "threshold", dice)
    plan = compile_applications([(app, "door")], resolve)
    rows = played(plan, tmp_path / "door", [("person", [450.0, 300, 550, 600])], "threshold", dice)
    frame = evaluate(plan, "door", tmp_path / "door", rows, BEGIN)
    found = explain(plan, frame, (0.5, 0.55))
    assert [(f.operator, f.passed) for f in found] == [
        ("detect", True),
        ("filter", False),
        ("detect", None),
    ]
