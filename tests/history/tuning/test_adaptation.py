"""A detector learns a camera's scene from what people say, and forgets what does not help."""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
from typer.testing import CliRunner

import edgesdk as edge
from edgesdk.cli.models import app as models
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict, keep_verdict
from edgesdk.history.tuning.adaptation import examine, video_samples
from edgesdk.models.score_head import LabelledFrame, brightened, gain_of
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline.score_heads import AdaptedModel
from tests.conftest import Cards, records_of
from tests.history.conftest import NEVER
from tests.waiting import PATIENCE

LAMP = (0.0, 0.0, 0.25, 0.25)


@pytest.fixture(autouse=True)
def fewer_resamples(monkeypatch: pytest.MonkeyPatch) -> None:
    """The heads here win or lose clearly, and the bootstrap would take most of the time."""
    monkeypatch.setattr("edgesdk.history.tuning.adaptation._BOOTSTRAP_SAMPLES", 40)


def walker(number: int) -> tuple[float, float, float, float]:
    """Where the walker is: a cell of the lower half, another one in each picture."""
    x, y = number * 7 % 4 / 4, 0.5 + number * 3 % 2 / 4
    return x, y, x + 0.25, y + 0.25


def picture(number: int) -> np.ndarray[Any, Any]:
    """A lamp, which is the brightest, and a walker with stripes."""
    image = np.zeros((320, 320, 3), np.uint8)
    image[:80, :80] = 230
    x1, y1, x2, y2 = (round(side * 320) for side in walker(number))
    image[y1:y2, x1:x2] = 170
    image[y1:y2:8, x1:x2] = 90
    return image


def labelled(
    number: int, chance: np.random.Generator, *, mistaken: float = 0.0, apart: bool = True
) -> LabelledFrame:
    """A picture with a lamp and a walker that a detector takes for the same, and what is said of
    them; a share of it is *mistaken*. Where they are not *apart*, nothing tells them from one
    another."""
    boxes = np.array([LAMP, walker(number)], np.float32) * 320
    found = edge.Detections(
        boxes, chance.uniform(0.4, 0.6, 2).astype(np.float32), np.ones(2, np.int32), ("bright",) * 2
    )
    right = np.array([0.0, 1.0]) if apart else chance.permutation([0.0, 1.0])
    wrong = chance.random(2) < mistaken
    image = picture(number) if apart else np.zeros((320, 320, 3), np.uint8)
    return LabelledFrame.from_image(number, found, image, np.where(wrong, 1 - right, right), ())


@pytest.mark.slow
def test_a_head_that_is_better_on_held_out_frames_is_accepted() -> None:
    chance = np.random.default_rng(1)
    done = examine(AdaptedModel(name="m"), [labelled(n, chance) for n in range(120)])
    assert done.outcome == "accepted"
    assert done.judgement is not None
    assert done.judgement.after > done.judgement.before + 0.2
    assert done.model.undo().head is None


@pytest.mark.slow
def test_verdicts_that_are_partly_wrong_do_not_hurt() -> None:
    chance = np.random.default_rng(2)
    said = [labelled(n, chance, mistaken=0.2) for n in range(120)]
    head = examine(AdaptedModel(name="m"), said).model.head
    assert head is not None
    for truth in (labelled(n, chance) for n in range(200, 220)):
        lamp, walking = head.likely(truth.detections, truth.features)
        assert walking > lamp


@pytest.mark.slow
def test_brightened_frames_are_used_if_the_detector_finds_more_in_them() -> None:
    chance = np.random.default_rng(4)
    bright = [labelled(n, chance)._replace(bright=True) for n in range(120)]
    # In the dark it sees the lamp alone.
    dark = [one._replace(detections=one.detections.select(np.array([0])), features=one.features[:1],
                         right=one.right[:1], missed=("bright",), bright=False)
            for one in bright]  # fmt: skip
    done = examine(AdaptedModel(name="m"), [*dark, *bright])
    assert done.outcome == "accepted"
    assert done.model.head is not None
    assert done.model.head.bright
    night = np.full((320, 320, 3), 40, np.uint8)
    assert brightened(night, gain_of(night)).max() == 255
    assert gain_of(picture(0)) == 1


@pytest.mark.slow
def test_a_trial_is_decided_on_later_frames() -> None:
    chance = np.random.default_rng(3)
    learnt = examine(AdaptedModel(name="m"), [labelled(n, chance) for n in range(120)]).model.head
    trial = AdaptedModel(name="m", trial=learnt)
    assert sum(trial.chosen(frame) is learnt for frame in range(0, 10_000, 5)) == pytest.approx(
        200, rel=0.1
    ), "it serves a tenth, whatever an application samples"
    old = [labelled(n, chance) for n in range(120)]
    assert examine(trial, old).model == trial, "nothing new was seen"
    later = [labelled(n, chance) for n in range(120, 180)]
    assert examine(trial, later).model.head == learnt
    useless = [labelled(n, chance, apart=False) for n in range(120, 180)]
    assert examine(trial, useless).model == AdaptedModel(name="m")


@pytest.mark.slow
def test_annotations_of_recorded_frames_change_scores_until_they_are_undone(
    cards: Cards, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(os, "nice", lambda more: more)  # it is for the whole process
    film, past = tmp_path / "film.mp4", tmp_path / "past"
    with av.open(str(film), "w") as output:
        stream = output.add_stream("libx264", rate=10, options={"g": "10", "preset": "veryfast"})
        stream.codec_context.width = 320
        stream.codec_context.height = 320
        stream.codec_context.pix_fmt = "yuv420p"
        for number in range(120):
            output.mux(stream.encode(av.VideoFrame.from_ndarray(picture(number), "bgr24")))
        output.mux(stream.encode())

    @edge.app(name="look", deadline="60s")
    def look(camera: edge.Camera) -> object:
        return camera.detect(cards.cells, score=0.05)

    def run(**more: Any) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = []
        with Node([look], {"yard": f"{film}?pace=fast"}, on_result=found.append, **more) as node:
            assert node.wait(PATIENCE)
        return found

    def lamps_win(found: list[dict[str, Any]]) -> int:
        best = (max(r["outputs"]["output"]["items"], key=by_score) for r in found)
        return sum(item["box"][1] < 80 for item in best)

    by_score: Callable[[Any], float] = lambda item: item["score"]  # noqa: E731
    assert lamps_win(run(history=LiveHistory(past, {"yard": NEVER}, NEVER, 0))) == 120
    for number, row in enumerate(Archive(past).frame_rows("yard", 0, NEVER)):
        frame = int(row["utc_ns"]), int(row["incarnation"]), int(row["sequence"])
        for box, verdict in ((LAMP, "wrong"), (walker(number), "right")):
            keep_verdict(past, Verdict(camera="yard", utc_ns=frame[0], incarnation=frame[1],
                sequence=frame[2], verdict=verdict, label="bright", box=box))  # type: ignore[arg-type]  # fmt: skip

    def adapt(*more: str) -> dict[str, Any]:
        words = ["adapt", cards.cells, "--camera", "yard", "--history", str(past), "--json", *more]
        done = CliRunner().invoke(models, words, catch_exceptions=False)
        document: dict[str, Any] = json.loads(done.stdout)
        return document

    # Played at full speed, the film's pictures have times ahead of the clock.
    learnt = adapt("--teacher", "none", "--to", "2100-01-01")
    assert learnt["outcome"] == "accepted"
    assert learnt["after"] > learnt["before"] + 0.05
    adapted = run()
    assert lamps_win(adapted) == 0
    assert adapted[0]["provenance"][0]["card"] == f"cells+{learnt['head']}"

    # An exact application never takes adapted detections from the history.
    later = tmp_path / "later"
    run(history=LiveHistory(later, {"yard": NEVER}, NEVER, 0))
    exact = edge.app(name="look", deadline="60s", exact=True)(look.function)
    for app, lamps, inferences in ((exact, 120, 120), (exact, 120, 0), (look, 0, 0)):
        out = tmp_path / f"again-{lamps}-{inferences}.jsonl"
        with replay_node(Archive(later), [app], ["yard"], 0, NEVER, out=out) as node, node:
            assert node.wait(PATIENCE)
        assert lamps_win(records_of(out)) == lamps
        assert sum(node.summary().inferences.values()) == inferences

    assert adapt("--undo")["head"] is None
    assert lamps_win(run()) == 120


def test_the_frames_of_a_rotated_video_are_upright(tmp_path: Path) -> None:
    file = tmp_path / "portrait.mp4"
    with av.open(str(file), "w") as container:
        stream = container.add_stream("mpeg4", rate=5, width=64, height=32)
        frame = av.VideoFrame.from_ndarray(np.zeros((32, 64, 3), np.uint8), format="bgr24")
        container.mux([*stream.encode(frame), *stream.encode(None)])
    # The track header's matrix, which follows the movie header's: a quarter turn.
    identity = struct.pack(">9i", 1 << 16, 0, 0, 0, 1 << 16, 0, 0, 0, 1 << 30)
    quarter_turn = struct.pack(">9i", 0, 1 << 16, 0, -1 << 16, 0, 0, 0, 0, 1 << 30)
    before, _, after = file.read_bytes().rpartition(identity)
    file.write_bytes(before + quarter_turn + after)

    (sample,) = video_samples(str(file), 1)
    assert sample.image.shape == (64, 32, 3)
