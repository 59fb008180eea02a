"""A forked process either works or raises at once, exits normally, and leaves its parent alone."""

import inspect
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from edgesdk import errors
from tests.waiting import PATIENCE

ERROR_TYPES = [
    member
    for _, member in inspect.getmembers(errors, inspect.isclass)
    if issubclass(member, errors.EdgeError)
]

PROGRAM = """
import multiprocessing, os, signal, sys
import av
import numpy as np
import edgesdk as edge

@edge.app(deadline="60s")
def app(camera):
    return camera.detect(sys.argv[1])

FRAMES = np.zeros((40, 64, 64, 3), np.uint8)
CAMERAS = {"c": "synthetic:?width=64&height=64&pace=real"}

def count_results(frames):
    return len(list(edge.run(app, FRAMES[:frames])))

def in_child(work):
    sys.stdout.flush()
    if not (child := os.fork()):
        signal.alarm(int(sys.argv[2]))
        try:
            print(work())
        except edge.EdgeError as error:
            print("spawn" if '"spawn"' in str(error) else error)
        sys.exit(3)  # as gunicorn's workers do: with blocks and atexit run
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 3, code
"""

WORKERS = """
count_results(1)
with multiprocessing.get_context("fork").Pool(2) as pool:
    try:
        print(pool.map(count_results, [2, 3]))
    except edge.EdgeError as error:
        print("spawn" if '"spawn"' in str(error) else error)
in_child(lambda: edge.start_node(None, [app], CAMERAS, standing=False).close())
"""

INHERITED = """
run = edge.run(app, FRAMES, video="out.mp4")
for result in run:
    if result.index == 1:
        in_child(lambda: next(run))
        in_child(run.close)
with av.open("out.mp4") as video:
    video.streams.video[0].thread_count = 1  # a child that collects it would wait for its threads
    print(len(list(video.decode())))

with edge.Analyser(app) as analyser:
    in_child(lambda: analyser.analyse(FRAMES[0]))
    print(analyser.analyse(FRAMES[0]).state)

with edge.start_node(None, [app], CAMERAS, standing=False) as node:
    in_child(node.wait)
    in_child(node.results)
    print(len(list(zip(range(3), node.results()))))
"""


def lines_of(steps, cards, backends):
    original = Path(cards.cells)
    Path("cells.onnx").write_bytes(original.with_suffix(".onnx").read_bytes())
    lines = original.read_text().splitlines()
    lines = [f"backend = {backends}" if line.startswith("backend") else line for line in lines]
    Path("cells.toml").write_text("\n".join(lines))
    Path("program.py").write_text(PROGRAM + steps)

    command = [sys.executable, "program.py", "./cells.toml", str(int(PATIENCE))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backends", "expected"),
    [(["openvino", "onnxruntime"], ["[2, 3]", "None"]), (["openvino"], ["spawn", "spawn"])],
)
def test_workers_that_are_forked_after_a_run_work_or_recommend_spawn(cards, backends, expected):
    assert lines_of(WORKERS, cards, backends) == expected


@pytest.mark.slow
def test_a_child_cannot_use_or_disturb_what_runs_in_its_parent(cards):
    expected = ["spawn", "None", "40", "spawn", "ok", "spawn", "spawn", "3"]
    assert lines_of(INHERITED, cards, ["openvino"]) == expected


@pytest.mark.parametrize("error_type", ERROR_TYPES)
def test_an_error_can_leave_a_worker(error_type):
    """A multiprocessing.Pool waits for ever if it cannot unpickle a worker's exception."""
    error = error_type.__new__(error_type, "a message")
    error.reason = "package"

    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), copy.args, copy.reason) == (error_type, ("a message",), "package")
