"""What less exact results cost on a camera, measured on its own pictures."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, patch

import av
import numpy as np
import pytest
from typer.testing import CliRunner

import edgesdk as edge
from edgesdk.cli.main import subcommand
from edgesdk.config import ApplicationConfig, Config, NodeConfig
from edgesdk.errors import UsageError
from edgesdk.graph.ladders import Ladder, MeasuredRung, SceneSummary
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.tuning.ladder import (
    LadderSearch,
    _f1,
    _ladder_from_similar_camera,
    _pareto_front,
    _repeated_results,
)
from edgesdk.models import ModelRegistry
from edgesdk.models.score_head import ScoreHead
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline.ladders import read_ladders, write_ladders
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, read_heads, write_heads
from edgesdk.support import child
from tests.conftest import Cards
from tests.waiting import PATIENCE, wait_for

NEVER = 1 << 62
APP = """
import edgesdk as edge

@edge.app(accuracy=0.8)
def bright(camera):
    return camera.detect({card!r}, score=0.3).to_jsonl("sink.jsonl")
"""


def things(*boxes: tuple[float, float, float, float], label: str = "person") -> edge.Detections:
    n = len(boxes)
    return edge.Detections(
        np.array(boxes, np.float32).reshape(n, 4),
        np.ones(n, np.float32),
        np.ones(n, np.int32),
        (label,) * n,
    )


def test_accuracy_is_the_f1_against_the_best() -> None:
    one, other = (0, 0, 10, 10), (50, 50, 60, 60)
    assert _f1([things(one, other)], [things(one, other)]) == 1
    assert _f1([things(one, other)], [things(one)]) == pytest.approx(2 / 3)
    assert _f1([things(one)], [things(one, one)]) == pytest.approx(2 / 3)
    assert _f1([things(one)], [things((0, 0, 10, 30))]) == 0
    assert _f1([things(one)], [things(one, label="dog")]) == 0
    assert _f1([things()], [things()]) == 0


def test_frames_that_are_left_out_have_the_result_before_them() -> None:
    values: Any = list("abcdefg")
    begins = [True, False, False, False, True, False, False]
    assert _repeated_results(values, 0.5, begins) == list("aacceeg")
    assert _repeated_results(values, 1.0, begins) == values


def test_ways_that_another_beats_are_left_out() -> None:
    def rung(accuracy: float, work_ms: float) -> MeasuredRung:
        return MeasuredRung(model="m", accuracy=accuracy, work_ms=work_ms)

    best, good, dear, cheap = rung(1, 40), rung(0.9, 20), rung(0.85, 30), rung(0.6, 5)
    assert _pareto_front([best, cheap, dear, good]) == (best, good, cheap)


def test_a_ladder_is_learnt_from_the_camera_whose_scene_is_most_alike() -> None:
    def measured(size: float, small: float) -> Ladder:
        scene = SceneSummary(labels={"person": 1.0}, size=size, sizes=0.2, slope=0.0, light=0.5)
        rungs = (MeasuredRung(model="large", accuracy=1, work_ms=40),
                 MeasuredRung(model="small", accuracy=small, work_ms=9))  # fmt: skip
        return Ladder(rungs=rungs, pictures=600, things=900, scene=scene)

    known = {"near": measured(-0.7, 0.95), "far": measured(-2.3, 0.6)}
    learnt = _ladder_from_similar_camera(measured(-2.0, 0.64), known)
    assert learnt is not None
    assert learnt.learnt_from == "far"
    assert learnt.rungs[1].accuracy == 0.64
    assert _ladder_from_similar_camera(measured(-2.0, 0.9), known) is None, (
        "the pictures do not confirm it"
    )


def test_a_missing_ladder_is_retried_if_too_few_frames_had_objects(
    tmp_path: Path,
) -> None:
    @contextmanager
    def nothing_is_seen(compared: object) -> Iterator[Node]:
        raise UsageError("only 3 objects were detected")
        yield

    @edge.app
    def look(camera: edge.Camera) -> object:
        return camera.detect("person-ssdlite")

    machine = NodeConfig(state=str(tmp_path))
    assert not LadderSearch(look, "yard", nothing_is_seen, machine, 600).is_done()
    rungs = (MeasuredRung(model="m", accuracy=1, work_ms=1),)
    write_ladders(tmp_path, "yard", {"operator": Ladder(rungs=rungs, pictures=9, things=99)})
    assert LadderSearch(look, "yard", nothing_is_seen, machine, 600).is_done()


def test_progress_names_each_step_of_a_search(tmp_path: Path) -> None:
    @contextmanager
    def mock_node(compared: object) -> Iterator[Mock]:
        node = MagicMock()
        node.wait.side_effect = [False, UsageError("only 3 objects were detected")]
        node.snapshot().cameras["yard"].frames = 1
        yield node

    @edge.app
    def look(camera: edge.Camera) -> object:
        return camera.detect("person-ssdlite")

    scene = SceneSummary(labels={"cat": 1}, size=-2, sizes=0.3, slope=0.1, light=0.6)
    rungs = (MeasuredRung(model="person-ssdlite", accuracy=1, work_ms=1),)
    ladder = Ladder(rungs=rungs, pictures=9, things=99, scene=scene)
    write_ladders(tmp_path, "door", {"operator": ladder})
    machine = NodeConfig(state=str(tmp_path), cache=str(tmp_path / "cache"))
    progress = Mock()
    search = LadderSearch(look, "yard", mock_node, machine, 600, progress)

    with patch("edgesdk.history.tuning.ladder.LadderMeasurement"):
        search.is_done()
        with pytest.raises(UsageError, match="only 3"):
            search.run()

    assert [call.args[0] for call in progress.call_args_list] == [
        "checking the scene of yard",
        "comparing ladders from other cameras on yard",
        "searching for faster models",
        "comparing them on yard",
    ]


@pytest.mark.slow
def test_a_camera_is_measured_by_command_and_a_node_learns_the_next_one_from_it_by_itself(
    cards: Cards, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(os, "nice", lambda more: more)  # it is for the whole process
    # Idle work leaves the processor to whoever else wants it: on a busy machine it would not end.
    setup = "import os, time; os.sched_setscheduler = lambda *args: None"
    # Played at full speed, the film's pictures have times ahead of the clock.
    setup += "; now = time.time_ns; time.time_ns = lambda: now() + 10**10"
    python_command = child.python_command

    def with_setup(code, *arguments, **options):
        prefix = f"{setup}; " if "idle" in arguments else ""
        return python_command(prefix + code, *arguments, **options)

    monkeypatch.setattr(child, "python_command", with_setup)
    monkeypatch.chdir(tmp_path)
    ModelRegistry().add(cards.cells)
    (tmp_path / "app.py").write_text(APP.format(card=cards.slow_cells))
    film = tmp_path / "film.mp4"
    with av.open(str(film), "w") as output:
        stream = output.add_stream("libx264", rate=10, options={"g": "10"})
        stream.codec_context.width = 320
        stream.codec_context.height = 320
        stream.codec_context.pix_fmt = "yuv420p"
        for number in range(60):
            picture = np.zeros((320, 320, 3), np.uint8)
            picture[80:160, number * 4 : number * 4 + 80] = 255
            picture[200:280, 240 - number * 4 : 320 - number * 4] = 255
            output.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
        output.mux(stream.encode())

    @edge.app(name="quick", deadline="5s")
    def quick(camera: edge.Camera) -> object:
        return camera.detect(cards.cells)

    cameras = dict.fromkeys(("yard", "gate"), f"{film}?pace=fast")
    bright = ApplicationConfig(app=f"{tmp_path}/app.py:bright", cameras=("gate",))
    now = [0.0]
    history = LiveHistory(
        tmp_path / "past",
        dict.fromkeys(cameras, NEVER),
        NEVER,
        0,
        Config(apps={"bright": bright}),
        lambda: now[0],
    )
    with Node([quick], cameras, history=history) as node:
        assert node.wait(PATIENCE)
        past = str(tmp_path / "past")
        words = ("app.py:bright", "--history", past, "--json", "--to", "2100-01-01", "--camera")
        done = CliRunner().invoke(subcommand("ladder"), [*words, "yard"])
        assert done.exit_code == 0, done.output
        document = json.loads(done.stdout)
        (ladder,) = document["ladders"].values()
        assert ladder["pictures"] == 60
        assert ladder["interval_ns"] == pytest.approx(10**8, rel=0.1)
        again = CliRunner().invoke(subcommand("ladder"), [*words, "yard"])
        assert '"learnt_from":""' in again.stdout, "no camera learns from itself"
        best, second, *others = ladder["rungs"]
        assert (best["model"], best["accuracy"]) == ("slow-cells", 1.0)
        assert (second["model"], second["accuracy"]) == ("cells", 1.0), "it does the same"
        assert all(rung["frames"] < 1 and rung["accuracy"] < 1 for rung in others)
        assert not (tmp_path / "sink.jsonl").exists()

        state = tmp_path / "state" / "edgesdk"
        useless = ScoreHead(seen_ns=0, mean=(0.0,) * 400, spread=(1.0,) * 400, weights={})
        write_heads(state, "yard", "digest", AdaptedModel(name=cards.cells, trial=useless))

        def later(done: Callable[[], object]) -> bool:
            now[0] += 3601
            return bool(done())

        # It was no better.
        wait_for(lambda: later(lambda: read_heads(state, "yard")["digest"].trial is None))
        wait_for(lambda: later((state / "ladders" / "gate.json").exists))
    (learnt,) = (one for (camera, _), one in read_ladders(state).items() if camera == "gate")
    assert learnt.learnt_from == "yard"
    assert learnt.pictures == 12, "of all 60, spread over the whole film"
    assert {rung.model for rung in learnt.rungs} == {rung["model"] for rung in ladder["rungs"]}
