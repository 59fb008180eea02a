"""Isolated applications: their code runs in workers, and their faults stay their own."""

from __future__ import annotations

import os
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from edgesdk import load_application
from edgesdk.config import ApplicationConfig, Config, parse_config
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import GraphError
from edgesdk.graph import FrameInfo, FrameView, compile_applications
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.isolation.proxies import WorkerStep
from edgesdk.runtime.pipeline.operator_state import export_states
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

HEAD = """
import ctypes, dataclasses, datetime, logging, os, pathlib, resource, threading, time
import numpy as np
import edgesdk as edge
import edgesdk.sinks
HERE = pathlib.Path(__file__).parent
resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
"""
APP = """
@edge.app(deadline="1s")
def app(camera):
    return camera.apply(work)
"""
GOOD = """
@edge.operator(version=1)
def work(frame) -> edge.Measurement:
    return edge.Measurement("m", {"pid": os.getpid(), "mean": frame.mean()})
"""
COUNTER = """
@edge.operator(version=1)
class work:
    def __init__(self):
        self.calls = 0
    def step(self, frame) -> edge.Measurement:
        self.calls += 1
        return edge.Measurement("m", {"calls": self.calls, "pid": os.getpid()})
"""


def faulty(fault: str) -> str:
    """Returns an operator that commits *fault* once for each time that ``arm`` is called."""
    return f"""
kept = []
@edge.operator(version=1)
def work(frame) -> edge.Measurement:
    if (HERE / "armed").exists():
        (HERE / "armed").unlink()
{textwrap.indent(textwrap.dedent(fault), " " * 8)}
    return edge.Measurement("m", {{"pid": os.getpid()}})
"""


class Bench:
    """Runs a standing node with one camera, and keeps its records."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.records: list[dict[str, Any]] = []
        self.node = Node(config=self.config(), on_result=self.records.append, standing=True)

    def config(self, settings: str = 'isolation = "process"', **codes: str) -> Config:
        text = '[node]\nstate = "state"\n[cameras.door]\n'
        text += 'uri = "synthetic:?width=160&height=120&fps=20"\n'
        for name, code in codes.items():
            code += "" if "@edge.app" in code else APP
            (self.folder / f"{name}.py").write_text(HEAD + code)
            own = settings.partition("\n")[0] if name == "good" else settings  # without the limits
            text += f'[apps.{name}]\napp = "{name}.py:app"\n{own}\n'
        return parse_config(text, directory=self.folder)

    def run(self, settings: str = 'isolation = "process"', **codes: str) -> Config:
        config = self.config(settings, **codes)
        self.node.apply(config)
        return config

    def next(self, app: str, state: str = "ok late", count: int = 1) -> dict[str, Any]:
        """Waits for *count* more records of *app* in one of the states, and returns the last."""
        seen = len(self.records)

        def found() -> list[dict[str, Any]]:
            new = self.records[seen:]
            return [r for r in new if r["app"] == app and r["state"] in state][count - 1 :]

        return wait_for(found, f"a record of {app} that is {state}")[0]

    def arm(self) -> None:
        (self.folder / "armed").touch()

    def failures(self, app: str) -> list[str]:
        return [r["reason"] for r in self.records if r["app"] == app and r["state"] == "failed"]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    made = Bench(tmp_path)
    with made.node:
        yield made


def output(record: dict[str, Any]) -> Any:
    return record["outputs"]["output"]


def is_gone(pid: int) -> Callable[[], bool]:
    return lambda: not psutil.pid_exists(pid)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("ctypes.string_at(0)", "SIGSEGV"),
        ("os._exit(7)", "exited with code 7"),
        ("ctypes.PyDLL(None).sleep(600)", "did not return within 2 s"),
        ("os.fork() or kept.append(b'x' * 300_000_000); time.sleep(600)", "memory limit"),
        ("[os.write(n, b'\\xff' * 9) for n in range(4, 30) if is_socket(n)]", "malformed"),
    ],
)
def test_a_fault_fails_only_its_application(bench: Bench, fault: str, cause: str) -> None:
    limit = 'timeout = "2s"' if "return" in cause else 'timeout = "10m"'
    helper = "def is_socket(n): return 'socket' in os.path.realpath(f'/proc/self/fd/{n}')\n"
    settings = f'isolation = "process"\nmemory = "250MB"\n{limit}'
    bench.run(settings, good=GOOD, bad=helper + faulty(fault))
    good, before = output(bench.next("good"))["pid"], output(bench.next("bad", count=2))["pid"]
    assert len({good, before, os.getpid()}) == 3
    bench.arm()
    reason = wait_for(lambda: bench.failures("bad"))[0]
    assert "work (" in reason
    assert cause in reason
    assert output(bench.next("bad", count=2))["pid"] != before
    wait_for(is_gone(before))
    health = bench.node.snapshot().health["bad"]
    assert health.restarts == 1
    assert health.operator.startswith("work (")
    assert output(bench.next("good"))["pid"] == good
    assert not bench.failures("good")


def test_a_worker_that_ends_between_calls_fails_one_frame(bench: Bench) -> None:
    bench.run(counter=COUNTER)
    psutil.Process(output(bench.next("counter"))["pid"]).kill()
    wait_for(lambda: bench.failures("counter"))
    bench.next("counter")
    (reason,) = bench.failures("counter")
    assert "SIGKILL" in reason


def test_an_operator_that_reads_random_data_runs_after_a_restart(bench: Bench) -> None:
    code = "COLOURS = np.random.default_rng().random(3)\n" + faulty("os._exit(len(COLOURS))")
    bench.run(bad=code)
    first = output(bench.next("bad"))["pid"]
    bench.arm()
    wait_for(lambda: output(bench.next("bad"))["pid"] != first, "a result of the next worker")


def test_forked_children_neither_answer_nor_outlive_the_node(bench: Bench) -> None:
    fork = """
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            (HERE / "daemon").write_text(str(os.getpid()))
            time.sleep(600)
        return edge.Measurement("m", {"pid": -1})
    """
    bench.run(bad=faulty(fork))
    bench.arm()
    file = bench.folder / "daemon"
    daemon = int(wait_for(lambda: file.exists() and file.read_text()))
    worker = output(bench.next("bad", count=3))["pid"]
    assert {output(r)["pid"] for r in bench.records if r["outputs"]} == {worker}
    assert not bench.failures("bad")
    bench.node.stop()
    wait_for(is_gone(daemon))
    wait_for(is_gone(worker))


def test_quarantine_lasts_until_a_reload(bench: Bench) -> None:
    bench.arm()
    config = bench.run(bad=faulty("(HERE / 'armed').touch(); os._exit(1)"))
    wait_for(lambda: bench.node.health()["bad"].state == "quarantined")
    (bench.folder / "armed").unlink()
    bench.node.apply(config, keep_quarantine=True)
    assert "quarantined" in bench.next("bad", "failed", count=8)["reason"]
    assert bench.node.health()["bad"].pid == 0
    bench.node.apply(config)
    bench.next("bad")


@pytest.mark.parametrize(
    ("code", "cause"),
    [("ctypes.string_at(0)", "SIGSEGV"), ("time.sleep(600)", "start_timeout"), ("1 / 0", "Zero")],
)
def test_a_faulty_import_is_rejected(bench: Bench, code: str, cause: str) -> None:
    limit = 'start_timeout = "1s"' if "sleep" in code else ""
    with pytest.raises(GraphError, match=cause):
        bench.run(f'isolation = "process"\n{limit}', bad=f"{code}\n{GOOD}")
    assert bench.node.health() == {}


@pytest.mark.cold_start
def test_values_sinks_and_output_cross_the_boundary(
    bench: Bench, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    bench.run(
        mixed="""
@dataclasses.dataclass
class Size:
    width: int

@edge.operator(version=1)
def first(frame):
    return {"lock": threading.Lock(), "frame": frame, "copy": frame.copy()}

@edge.operator(version=1)
def small(frame):
    return frame[:4, :4].astype(np.float32)

@edge.operator(version=1, state=list)
def second(kept, held, array) -> edge.Measurement:
    kept.append(held)
    print("printed by second")
    logging.getLogger("mine").warning("logged by %s", "second")
    intact = all((one["frame"] == one["copy"]).all() for one in kept[:3])
    fields = {"intact": intact, "locked": held["lock"].locked(), "dtype": str(array.dtype)}
    more = {"day": datetime.date(2020, 1, 2), "image": edge.Picture.encode(held["copy"])}
    return edge.Measurement("m", fields | more)

@edge.operator(version=1)
def size(frame):
    return Size(frame.shape[1])

class Lines(edge.sinks.RecordWriter):
    kind, target = "lines", "lines"
    def encode(self, record):
        return f"{record.app} {os.getpid()}".encode()
    def deliver(self, entries):
        (HERE / "sink").write_bytes(entries[0].payload)

@edge.app
def app(camera):
    found = camera.apply(first).apply(second, camera.apply(small)).to_sink(Lines())
    found.to_callback(lambda record: (HERE / f"callback-{os.getpid()}").touch())
    return {"output": found, "size": camera.apply(size)}
"""
    )
    record = bench.next("mixed", count=6)
    assert output(record).pop("image")["width"] == 160
    expected = {"intact": True, "locked": False, "dtype": "float32", "day": "2020-01-02"}
    assert record["outputs"] == {"output": {"type": "m", **expected}, "size": {"width": 160}}
    pid, sink = bench.node.health()["mixed"].pid, bench.folder / "sink"
    wait_for((bench.folder / f"callback-{pid}").exists)
    wait_for(lambda: sink.exists() and sink.read_text() == f"mixed {pid}")
    wait_for(lambda: ("mine", 30, "logged by second") in caplog.record_tuples)
    assert "printed by second" in capfd.readouterr().out


def test_state_survives_an_edit_of_the_file_and_can_be_exported(bench: Bench) -> None:
    exports = "    def export_state(self): return {'calls': self.calls}\n"
    exports += "    def import_state(self, state): self.calls = state['calls']\n"
    bench.run(plain=COUNTER, moving=COUNTER + exports)
    before = {app: output(bench.next(app, count=3))["pid"] for app in ("plain", "moving")}
    bench.run(plain=f"# edited{COUNTER}", moving=f"# edited{COUNTER}{exports}")
    for app, pid in before.items():
        assert output(bench.next(app, count=10))["pid"] != pid
        calls = [
            output(r)["calls"] for r in list(bench.records) if r["app"] == app and r["outputs"]
        ]
        assert calls == sorted(set(calls))
        wait_for(is_gone(pid))
    node = bench.node
    graphs, runner = [node.feeds["door"].pipeline.graph], node.inference.operator_runner
    bundle = export_states(graphs, [("moving", "door")], node.dispatcher, runner, 60)
    assert bundle.states[0].state["calls"] > 10


def test_a_reload_waits_for_a_state_that_a_frame_is_fetching(bench: Bench, monkeypatch) -> None:
    is_fetching = threading.Event()
    has_reloaded = threading.Event()
    hand_over = WorkerStep._hand_over
    finish_succession = WorkerStep.finish_succession

    def hand_over_slowly(step):
        is_fetching.set()
        has_reloaded.wait(1)  # only a reload that does not wait for the state ends this early
        return hand_over(step)

    def finish_after_the_frame(step):
        assert is_fetching.wait(PATIENCE)
        finish_succession(step)

    bench.run(plain=COUNTER)
    calls = output(bench.next("plain", count=3))["calls"]
    monkeypatch.setattr(WorkerStep, "_hand_over", hand_over_slowly)
    monkeypatch.setattr(WorkerStep, "finish_succession", finish_after_the_frame)
    bench.run(plain=f"# edited{COUNTER}")
    has_reloaded.set()
    assert output(bench.next("plain"))["calls"] > calls


def test_ids_are_those_of_the_imported_application(tmp_path: Path) -> None:
    (tmp_path / "full.py").write_text(
        HEAD
        + """
@edge.operator(version=2)
def near(found: edge.Detections, limits=(1, {"a": 2.0})) -> edge.Detections:
    return found

@edge.app
def app(camera):
    frames = camera.sample(fps=4).gate().crop(box=(0, 0, 0.5, 1))
    tracks = frames.detect("detect, has class person", regions="motion").track()
    counted = tracks.apply(near).line_count(line=((0, 0.5), (1, 0.5)))
    return {"counted": counted, "most": counted.window(seconds=5, field="in")}
"""
    )
    text = '[apps.one]\napp = "full.py:app"\nisolation = "process"'
    entry = parse_config(text, directory=tmp_path).apps["one"]
    registry = ModelRegistry(tmp_path)
    card = next(card for card in registry.cards() if card.task == "detect")

    def planned(*apps: Any) -> Any:
        return compile_applications([(app.at_rate(2), "door") for app in apps], lambda _: card)

    modules = set(sys.modules)
    with ApplicationWorkers() as workers:
        one, two = workers.load("one", entry), workers.load("two", entry)
        alone, both = planned(one).operators, planned(one, two).operators
    assert not [name for name in set(sys.modules) - modules if name.startswith("edgesdk_app_")]
    imported = planned(load_application(entry.app)).operators
    assert [(o.id, o.params, o.places) for o in alone] == [
        (o.id, o.params, o.places) for o in imported
    ]
    assert {o.name for o in both if len(o.applications) == 1} == {"near", "line_count", "window"}


def test_an_application_without_custom_code_keeps_no_process(bench: Bench) -> None:
    before = {child.pid for child in psutil.Process().children()}
    code = "@edge.app(cameras='yard')\ndef app(camera):\n    return camera.detect('x')\n"
    bench.run(idle=code)
    assert bench.node.health()["idle"].pid == 0
    assert {child.pid for child in psutil.Process().children()} == before


@pytest.mark.parametrize("stateful", [False, True])
def test_a_hung_thread_holds_few_frames_and_is_named(bench: Bench, stateful: bool) -> None:
    code = f"""
@edge.operator(version=1{", state=list" if stateful else ""})
def work({"state, " if stateful else ""}frame) -> edge.Measurement:
    while not (HERE / "released").exists():
        time.sleep(0.1)
    return edge.Measurement("m", {{}})
"""
    preview = bench.node.preview("door")
    try:
        bench.run("", good=GOOD, bad=code)
        assert bench.next("bad", "dropped", count=20)["reason"] == "backlog"
        bench.next("good", count=5)
        counts = bench.node.summary().applications["bad"].cameras["door"].frames
        assert counts.passed - counts.dropped <= 9
        wait_for(lambda: bench.node.health()["bad"].state == "stalled")
        assert bench.node.health()["bad"].operator.startswith("work (")
        assert preview.latest() is not None
    finally:
        (bench.folder / "released").touch()
    bench.next("bad")


def test_frames_that_a_thread_retains_do_not_stop_the_camera(bench: Bench) -> None:
    code = """
kept = []
@edge.operator(version=1)
def work(view: edge.FrameView) -> edge.Measurement:
    kept.append(view)
    return edge.Measurement("m", {})
"""
    bench.run("", good=GOOD, bad=code)
    bench.next("bad", count=25)
    bench.next("good")


@pytest.mark.parametrize("readers", [1, 2])
def test_yuv_frames_arrive_converted_and_stay_valid(tmp_path: Path, readers: int) -> None:
    code = f"""
@edge.operator(version=1, state=list)
def keep(kept, frame, number):
    kept.append(frame)
    return [one.copy() for one in kept]

@edge.app
def app(camera):
    return {{str(n): camera.apply(keep, number=n) for n in range({readers})}}
"""
    (tmp_path / "keep.py").write_text(HEAD + code)
    entry = ApplicationConfig(app=f"{tmp_path}/keep.py:app", isolation="process")
    data = np.random.default_rng(1).integers(0, 256, (3, 40 * 30 * 3 // 2), np.uint8)
    images = [YuvImage.from_buffer(one, 38, 30, 40, nv12=True, colour_range=2) for one in data]
    with ApplicationWorkers() as workers:
        plan = compile_applications(
            [(workers.load("keep", entry), "door")], ModelRegistry().resolve
        )
        steps = [planned.start() for planned in plan.operators[1:]]
        for count, image in enumerate(images, 1):
            view, info = FrameView.of_planes(image), FrameInfo(1, 1, 1, 1, 38, 30)
            for step in steps:
                expected = [one.to_bgr() for one in images[:count]]
                assert np.array_equal(step.step(view, info), expected)
