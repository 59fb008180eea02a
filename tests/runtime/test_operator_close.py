"""Stateful operators are constructed once and closed once, after their last step."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import Config, parse_config
from edgesdk.errors import Cancelled, GraphError
from edgesdk.graph import FrameInfo, FrameView
from edgesdk.graph.custom import CustomStep
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline import operator_lifetimes
from edgesdk.runtime.pipeline.operator_state import export_states, states_of
from tests.waiting import wait_for

both_isolations = pytest.mark.parametrize("isolation", ["thread", "process"])
INFO = FrameInfo(1, 1, 0, 0, 8, 8)

CODE = """
import pathlib, threading, time
import edgesdk as edge

def note(name, event):
    with open(pathlib.Path(__file__).with_name(name + ".log"), "a") as file:
        print(event, file=file)

@edge.operator(version=1, stateful=True)
class Write:
    def __init__(self, name, fault="", size=1):
        if fault == "constructor":
            raise ValueError("no such folder")
        self.name, self.fault, self.steps, self.thread = name, fault, 0, None
        note(name, "open")

    def step(self, frame) -> edge.Measurement:
        if self.thread is None:
            self.thread = threading.get_ident()
            note(self.name, f"step {self.steps + 1}" if self.steps else "step")
        self.steps += 1
        return edge.Measurement("written", {"steps": self.steps})

    def export_state(self):
        note(self.name, "export")
        return self.steps

    def import_state(self, steps):
        if self.fault == "import":
            raise ValueError("another format")
        self.steps = steps

    def close(self):
        if self.fault == "raise":
            raise OSError("the disk is full")
        if self.fault == "hang":
            time.sleep(30)
        is_same_thread = self.thread in (None, threading.get_ident())
        note(self.name, "close" if is_same_thread else "close elsewhere")
"""


def write_app(folder: Path, file: str = "app", **operators: str) -> None:
    """Writes an application with one ``Write`` for each name, with these further arguments."""
    outputs = ", ".join(
        f"{name!r}: camera.apply(Write, name={name!r}, {more})" for name, more in operators.items()
    )
    app = f'\n@edge.app(deadline="20s")\ndef app(camera):\n    return {{{outputs}}}\n'
    (folder / f"{file}.py").write_text(CODE + app)


def config_of(folder: Path, isolation: str, *files: str, camera: str = "door") -> Config:
    text = f'[cameras.{camera}]\nuri = "synthetic:?width=64&height=64&fps=50"\n'
    for file in files:
        text += f'[apps.{file}]\napp = "{file}.py:app"\nisolation = "{isolation}"\n'
    return parse_config(text, directory=folder)


def events(folder: Path, name: str) -> list[str]:
    log = folder / f"{name}.log"
    return log.read_text().splitlines() if log.exists() else []


def wait_for_steps(folder: Path, name: str, instances: int = 1) -> None:
    wait_for(
        lambda: sum(event.startswith("step") for event in events(folder, name)) >= instances,
        f"a step of {name}",
    )


@pytest.mark.slow
@both_isolations
def test_closes_when_the_stream_ends(tmp_path: Path, isolation: str) -> None:
    write_app(tmp_path, a="")
    with Node(config=config_of(tmp_path, isolation, "app"), frames=3) as node:
        assert node.wait(60)
        assert events(tmp_path, "a") == ["open", "step", "close"]
    assert events(tmp_path, "a") == ["open", "step", "close"]
    assert node.close_errors == ()


@pytest.mark.slow
@both_isolations
def test_a_reload_closes_only_what_it_drops(tmp_path: Path, isolation: str) -> None:
    write_app(tmp_path, "stays", a="")
    write_app(tmp_path, "comes", b="")
    write_app(tmp_path, "broken", c="", d="fault='constructor'")
    with Node(config=config_of(tmp_path, isolation, "stays"), standing=True) as node:
        wait_for_steps(tmp_path, "a")
        node.apply(config_of(tmp_path, isolation, "stays", "comes"))
        wait_for_steps(tmp_path, "b")
        with pytest.raises(GraphError, match="no such folder"):
            node.apply(config_of(tmp_path, isolation, "stays", "broken"))
        assert events(tmp_path, "c") == ["open", "close"]
        node.apply(config_of(tmp_path, isolation, "stays"))
        assert events(tmp_path, "b") == ["open", "step", "close"]
        assert events(tmp_path, "a") == ["open", "step"]
        node.apply(config_of(tmp_path, isolation, "stays", camera="yard"))
        assert events(tmp_path, "a").count("close") == 1
        wait_for_steps(tmp_path, "a", 2)
    assert events(tmp_path, "a").count("open") == events(tmp_path, "a").count("close") == 2
    assert node.close_errors == ()


@pytest.mark.slow
@both_isolations
def test_a_replaced_instance_closes_before_its_successor_steps(
    tmp_path: Path, isolation: str
) -> None:
    write_app(tmp_path, a="")
    with Node(config=config_of(tmp_path, isolation, "app"), standing=True) as node:
        wait_for_steps(tmp_path, "a")
        write_app(tmp_path, a="size=20")
        node.apply(config_of(tmp_path, isolation, "app"))
        wait_for_steps(tmp_path, "a", 2)
    assert [event for event in events(tmp_path, "a") if event != "open"] == ["step", "close"] * 2


@pytest.mark.slow
def test_a_new_worker_continues_after_the_old_instance_is_closed(tmp_path: Path) -> None:
    write_app(tmp_path, a="")
    with Node(config=config_of(tmp_path, "process", "app"), standing=True) as node:
        wait_for_steps(tmp_path, "a")
        write_app(tmp_path, a="", b="")
        node.apply(config_of(tmp_path, "process", "app"))
        wait_for_steps(tmp_path, "a", 2)
    *before, continued, last = events(tmp_path, "a")
    assert before == ["open", "step", "export", "close", "open"]
    assert int(continued.removeprefix("step ")) > 1
    assert last == "close"


@pytest.mark.slow
def test_migration_exports_first_and_closes_an_instance_that_rejects_it(tmp_path: Path) -> None:
    write_app(tmp_path, a="fault='import'")
    config = config_of(tmp_path, "thread", "app")
    with Node(config=config, standing=True) as node:
        wait_for_steps(tmp_path, "a")
        graphs, runner = [node.feeds["door"].pipeline.graph], node.inference.operator_runner
        bundle = export_states(graphs, [("app", "door")], node.dispatcher, runner, 60)
        node.apply(config_of(tmp_path, "thread"))
        assert events(tmp_path, "a") == ["open", "step", "export", "close"]
        node.apply(config, states=states_of(bundle, bundle.taken_ns))
        wait_for_steps(tmp_path, "a", 2)
    assert events(tmp_path, "a")[4:] == ["open", "close", "open", "step", "close"]


@pytest.mark.slow
def test_a_failed_start_closes_what_it_constructed(tmp_path: Path) -> None:
    write_app(tmp_path, a="", b="fault='constructor'")
    with pytest.raises(GraphError, match="no such folder"):
        Node(config=config_of(tmp_path, "thread", "app")).start()
    assert events(tmp_path, "a") == ["open", "close"]


@pytest.mark.slow
@both_isolations
def test_a_failing_close_does_not_stop_the_others(
    tmp_path: Path, isolation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operator_lifetimes, "CLOSE_S", 2.0)
    write_app(tmp_path, a="fault='raise'", b="fault='hang'", c="")
    with Node(config=config_of(tmp_path, isolation, "app"), frames=2) as node:
        assert node.wait(60)
    raised, hung = node.close_errors
    assert "closing Write" in raised
    assert "on camera door" in raised
    assert "OSError: the disk is full" in raised
    assert "did not return within 2 s" in hung
    assert events(tmp_path, "c")[-1].startswith("close")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("isolation", "number"), [("thread", signal.SIGINT), ("process", signal.SIGTERM)]
)
def test_a_signal_closes_and_a_failure_sets_the_exit_code(
    tmp_path: Path, isolation: str, number: int
) -> None:
    write_app(tmp_path, a="", b="fault='raise'")
    (tmp_path / "node.toml").write_text(
        f'[cameras.door]\nuri = "synthetic:"\n[apps.app]\napp = "app.py:app"\n'
        f'isolation = "{isolation}"\n'
    )
    command = [sys.executable, "-m", "edgesdk", "run", "--config", "node.toml"]
    with subprocess.Popen(
        command, cwd=tmp_path, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            wait_for_steps(tmp_path, "b")
        finally:
            os.killpg(process.pid, number)  # as a terminal or timeout(1) does
        errors = process.communicate(timeout=60)[1]
    assert events(tmp_path, "a") == ["open", "step", "close"]
    assert process.returncode == 1
    assert "error: closing Write" in errors
    assert "Traceback" not in errors


def test_close_waits_for_a_running_step_and_ends_the_instance() -> None:
    calls: list[str] = []
    stepping, proceed = threading.Event(), threading.Event()

    class Recorder:
        def close(self) -> None:
            calls.append("close")

    @edge.operator(version=1, state=Recorder)
    def record(state: Recorder, value: int) -> None:
        stepping.set()
        proceed.wait(60)
        calls.append("step")

    step = CustomStep(record, {})
    threads = [threading.Thread(target=step.step, args=(1, INFO))]
    threads += [threading.Thread(target=step.close) for _ in range(2)]
    for thread in threads:
        thread.start()
        assert stepping.wait(60)
    proceed.set()
    for thread in threads:
        thread.join(60)
    assert calls == ["step", "close"]
    with pytest.raises(Cancelled, match="record is closed"):
        step.step(1, INFO)


def test_a_method_named_close_that_takes_arguments_is_not_called() -> None:
    @edge.operator(version=1)
    class Visits:
        def step(self, value: int) -> None: ...
        def close(self, track: int) -> None: ...

    assert not CustomStep(Visits, {}).retire()


def assign(frame: Any) -> None:
    frame[:2] = 0


def add(frame: Any) -> None:
    frame += 1


@pytest.mark.parametrize("colour", ["BGR", "RGB"])
@pytest.mark.parametrize(
    "draw",
    [
        assign,
        add,
        lambda frame: frame.fill(0),
        lambda frame: cv2.rectangle(frame, (0, 0), (4, 4), (0, 0, 255)),
        lambda frame: cv2.putText(frame, "a", (0, 4), cv2.FONT_HERSHEY_PLAIN, 1, (0, 0, 255)),
    ],
)
def test_drawing_on_the_frame_names_the_remedy(draw: Callable[[Any], Any], colour: Any) -> None:
    @edge.operator(version=1)
    def paint(frame: Any, copies: bool) -> None:
        draw(frame.copy() if copies else frame)

    image = np.zeros((8, 8, 3), np.uint8)
    image.flags.writeable = False
    with pytest.raises(GraphError, match=r"paint: its input is read-only.*frame\.copy\(\)"):
        CustomStep(paint, {"copies": False}).step(FrameView(image, colour), INFO)
    CustomStep(paint, {"copies": True}).step(FrameView(image, colour), INFO)


@pytest.mark.slow
@both_isolations
def test_the_remedy_reaches_the_record(tmp_path: Path, isolation: str) -> None:
    (tmp_path / "app.py").write_text(
        "import cv2, edgesdk as edge\n"
        "@edge.operator(version=1)\n"
        "def paint(frame):\n    cv2.circle(frame, (9, 9), 5, (0, 0, 255))\n"
        "@edge.app(deadline='20s')\n"
        "def app(camera):\n    return camera.apply(paint)\n"
    )
    records: list[dict[str, Any]] = []
    config = config_of(tmp_path, isolation, "app")
    with Node(config=config, frames=5, on_result=records.append) as node:
        assert node.wait(60)
    assert "frame.copy()" in records[0]["reason"]
