"""The commands of examples/README.md give their results on the first seconds of the sample."""

import os
import re
import runpy
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import av
import cv2
import pytest

import edgesdk as edge
from edgesdk.errors import NetworkUnavailable
from edgesdk.models import ModelRegistry, default_cache
from edgesdk.testing import ScriptedClassifier, ScriptedDetector, ScriptedSignal
from tests.firmware.test_camera_app import build, need
from tests.samples import FIRST_CROSSING_FRAMES, share_compiled_models, shorten
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[1] / "examples"
INDEX = (EXAMPLES / "README.md").read_text(encoding="utf-8")
COMMANDS = dict(re.findall(r"^## ([^\n]+).*?^```sh\n(.*?)^```", INDEX, re.MULTILINE | re.DOTALL))
CACHE = default_cache()
ANALYSED_FRAMES = FIRST_CROSSING_FRAMES // 2

RunTask = Callable[[str], str]


@pytest.fixture(scope="session")
def street_video(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The shortened sample; the offline detector is pulled too."""
    registry = ModelRegistry(CACHE)
    try:
        registry.pull([registry.resolve("person-ssdlite")])
        sample = registry.asset("vtest.avi")
    except NetworkUnavailable as error:
        pytest.skip(f"the package registry is away, or `edgesdk sample` has not run: {error}")
    return shorten(sample, tmp_path_factory.mktemp("sample") / "street.avi")


@pytest.fixture(scope="session")
def cache_home(street_video: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A cache that has the detector, and none of the user's own cards and choices."""
    cache = tmp_path_factory.mktemp("cache") / "edgesdk"
    shutil.copytree(CACHE / "models/person-ssdlite", cache / "models/person-ssdlite")
    share_compiled_models(cache)
    ModelRegistry(cache).choose("detect, has class person", "person-ssdlite")
    return cache.parent


@pytest.fixture
def run_task(
    in_process: Callable[..., tuple[int, str, str]],
    street_video: Path,
    cache_home: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> RunTask:
    """Runs the commands under a heading of the index in this process, and returns their output."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache_home))
    shutil.copytree(EXAMPLES / "models", tmp_path / "examples/models")
    for example in EXAMPLES.glob("*.py"):
        # Whether a deadline can be met depends on the CPU's load.
        source = re.sub(r'deadline="\w+"', 'deadline="30s"', example.read_text())
        (tmp_path / "examples" / example.name).write_text(source)

    def run_command(command: str) -> str:
        program, *arguments = shlex.split(command.replace("$(edgesdk sample)", str(street_video)))
        if program == "python":
            monkeypatch.setattr(sys, "argv", arguments)
            runpy.run_path(str(tmp_path / arguments[0]), run_name="__main__")
            return capfd.readouterr().out

        assert program == "edgesdk"
        code, output, errors = in_process(*arguments)
        assert code == 0, errors
        return output

    def run(heading: str) -> str:
        commands = COMMANDS[heading].replace("\\\n", "").splitlines()
        output = "".join(run_command(command) for command in commands)
        assert len(output.splitlines()) < 30
        return output

    return run


def test_the_index_lists_every_example_with_the_commands_of_its_docstring() -> None:
    for example in EXAMPLES.glob("[a-z]*"):
        assert f"]({example.name}" in INDEX
        if example.suffix == ".py" and example.stem != "export_embedder":
            assert any(block in example.read_text() for block in COMMANDS.values()), example.name


@pytest.mark.parametrize(
    ("heading", "expected"),
    [
        ("Count at a door", r"people now [1-9] total [1-9] +line in 0 out 1"),
        ("Use your own camera library", r"s: [1-9] in view"),
        ("Use your own model", r"(grey|white): [23] frames"),
        ("Run a cascade", r"(black|grey|unsure): [1-9] tracks"),
        ("Report an event", r"near_miss total \d"),
        ("Write an operator", r"record most [1-9]"),
        ("Run a node in your program", r"at most [1-9] people"),
        ("Re-identify people", r"(?m)(^(left|right) +[1-9] *\n){2}"),
    ],
)
def test_a_task_prints_its_result(run_task: RunTask, heading: str, expected: str) -> None:
    output = run_task(heading)
    assert re.search(expected, output), output


def test_time_in_a_zone_shares_its_detector(run_task: RunTask) -> None:
    output = run_task("Measure time in a zone")
    assert re.search(r"dwell now [1-9] mean \S+ max 2\.", output)
    assert re.search(rf"inferences: \S+ {ANALYSED_FRAMES}\n", output)


def test_the_annotated_video_has_every_frame(run_task: RunTask, tmp_path: Path) -> None:
    assert "line in 0 out 1" in run_task("Write an annotated video")
    with av.open(tmp_path / "annotated.mp4") as video:
        assert video.streams.video[0].frames == FIRST_CROSSING_FRAMES


def test_a_mock_window_shows_frames_until_q(
    run_task: RunTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown_shapes = []
    monkeypatch.setattr("cv2.imshow", lambda title, image: shown_shapes.append(image.shape))
    monkeypatch.setattr("cv2.waitKey", lambda delay: ord("q"))
    run_task("Show a window")
    assert shown_shapes == [(576, 768, 3)]


def test_an_opencv_without_windows_is_reported_with_the_remedy(monkeypatch):
    def mock_headless_imshow(title, image):
        raise cv2.error("The function is not implemented")

    monkeypatch.setattr("cv2.imshow", mock_headless_imshow)
    with pytest.raises(SystemExit, match="pip install"):
        runpy.run_path(str(EXAMPLES / "own_camera.py"))["show"](None)


def test_a_custom_backend(run_task: RunTask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.inference.discovery._registered", {})  # not for the other tests
    assert run_task("Add an inference backend") == f"grey: {ANALYSED_FRAMES} frames\n"


def test_a_custom_sink(run_task: RunTask, tmp_path: Path) -> None:
    run_task("Store results in a database")
    with closing(sqlite3.connect(tmp_path / "people.db")) as database:
        rows, most_people = database.execute("SELECT count(*), max(now) FROM people").fetchone()
    assert rows == ANALYSED_FRAMES
    assert most_people > 0


@pytest.mark.usefixtures("run_task")  # for its working directory and cache
def test_the_firmware_receives_people(street_video: Path, tmp_path: Path) -> None:
    need("cmake", "make", "pkg-config", "cc", "ffmpeg")
    shutil.copy(build(tmp_path), tmp_path)
    commands = COMMANDS["Write camera firmware"].replace("$(edgesdk sample)", str(street_video))
    commands = commands.replace("--frames 100", f"--frames {FIRST_CROSSING_FRAMES}")
    commands = commands.replace("door", f"door{os.getpid()}")  # rings are shared by all processes
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    subprocess.run(["bash", "-c", commands], env=os.environ | {"PATH": path}, timeout=PATIENCE)
    assert " person=" in (tmp_path / "camera.log").read_text()


def test_a_program_that_ends_while_models_infer_and_load_is_not_aborted(street_video: Path) -> None:
    program = f"""
import threading
import edgesdk as edge
from edgesdk.models import ModelRegistry, default_cache
from edgesdk.runtime import Node, node

# As on a machine that is too busy to end in time.
node._FINISH_S = node._EXECUTORS_S = node._DISPATCHER_S = 0.0
begun = threading.Event()

@edge.app(deadline="60s")
def people(camera):
    return camera.detect("person-ssdlite")

cameras = {{name: "file:{street_video}?pace=fast" for name in "abcd"}}
with Node([people], cameras, on_result=lambda record: begun.set()) as running:
    begun.wait()
    card = ModelRegistry(default_cache()).resolve("objects-ssd")
    running.model_manager.load_soon(card)
"""
    done = subprocess.run([sys.executable, "-c", program], timeout=PATIENCE, capture_output=True)
    assert done.returncode == 0, done.stderr


def scripted_results(example, name, script, answers=(), phases=(), **params):
    detector = ScriptedDetector(script)
    app = runpy.run_path(str(EXAMPLES / example))[name].with_params(**params)
    app = detector.replace_in(app)
    if answers:
        app = ScriptedClassifier(answers).replace_in(app)
    if phases:
        app = ScriptedSignal("phase", phases).replace_in(app)
    return list(edge.run(app, detector.frames(640, 480), fps=5))


def walker(x, y=200):
    return "person", (x, y, x + 30, y + 80)


@pytest.mark.parametrize(("other_y", "expected"), [(220, [0.5]), (300, [])])
def test_a_close_call_is_reported_once(other_y, expected):
    ground = [(0, 0, 0, 0), (1, 0, 16, 0), (1, 1, 16, 12), (0, 1, 0, 12)]  # 40 pixels per metre
    script = [[walker(150 + 10 * n), walker(450 - 10 * n, other_y)] for n in range(25)]
    results = scripted_results("close_calls.py", "close_calls", script, ground=ground)
    assert [event.fields["metres"] for one in results for event in one["near_miss"]] == expected


def test_the_cascade_counts_a_crossing_with_its_colour():
    script = [[walker(150 + 10 * n)] for n in range(25)]
    results = scripted_results("cascade.py", "colours", script, [[("red", (0, 0, 640, 480))]] * 25)
    (crossing,) = [one for result in results for one in result["line"].fields["crossings"]]
    assert (crossing["label"], crossing["attributes"]) == ("person", {"colour": "red"})


def car(x, y=225):
    return "car", (x - 60, y - 60, x + 60, y)


@pytest.mark.parametrize(
    ("phases", "count"), [(["red"] * 30, 1), (["red"] * 10 + ["green"] * 20, 0)]
)
def test_the_junction_counts_a_crossing_at_red(phases, count):
    script = [[car(x, 180)] for x in [230] * 10 + list(range(230, 430, 10))]
    results = scripted_results("junction/red_light.py", "red_light", script, phases=phases)
    assert (results[-1]["stop"].fields["out"], results[-1]["at_red"].fields["out"]) == (1, count)


def test_the_junction_reports_a_jam():
    script = [[car(x + 3 * n, 200) for x in (120, 260, 400)] for n in range(20)]
    results = scripted_results("junction/congestion.py", "congestion", script, after="1s")
    assert results[-1]["traffic"] == "jammed"
    assert [event.label for result in results for event in result["jams"]] == ["jammed"]


def test_the_junction_reports_a_wanted_vehicle_once():
    script = [[car(100 + 10 * n), car(100 + 10 * n, 400)] for n in range(25)]
    answers = [[("white", (0, 0, 640, 240)), ("red", (0, 300, 640, 480))]] * 25
    results = scripted_results("junction/find_vehicle.py", "find_vehicle", script, answers)
    (event,) = [event for result in results for event in result["wanted"]]
    assert event.attributes == {"colour": "white"}


@pytest.mark.parametrize(
    ("files", "limit"), [("close_calls.py", 45), ("cascade.py", 45), ("junction/*.py", 25)]
)
def test_an_application_needs_no_detour(files, limit):
    assert max(len(file.read_text().splitlines()) for file in EXAMPLES.glob(files)) < limit
