"""Tiny models whose answers depend on the picture, for tests that run whole nodes."""

from __future__ import annotations

import gc
import json
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# As an agent has it: a second thread spins for longer than it helps. numpy reads this once.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("OPENCV_FOR_THREADS_NUM", "1")
# No test, and no process that one starts, contacts a model's publisher: this mirror has no files.
os.environ["EDGESDK_MODEL_MIRROR"] = os.devnull

import numpy as np
import pytest
from hypothesis import HealthCheck, settings

from edgesdk.capture import fork_server, supervisor
from edgesdk.capture.fork_server import ForkServer
from edgesdk.cli import main as cli
from edgesdk.cli.interrupts import interrupts
from tests import collecting, costs, network_guard, preloading, tls_roots, waiting

# For `benchmarks`. Last, so that edgesdk is the installed one: the checkout's has no native module.
sys.path.append(str(Path(__file__).parents[1]))

# The backends turn their runtimes' telemetry off, but some tests import a runtime themselves.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
sys.modules["openvino_telemetry"] = None

# A shell without job control starts what it puts in the background with SIGINT ignored, and every
# process that a test starts and interrupts would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The suite tries the same examples each time, however busy the machine is. Others are looked for by
# --hypothesis-profile=search.
settings.register_profile(
    "suite",
    max_examples=50,
    stateful_step_count=30,
    derandomize=True,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("search", max_examples=2000, deadline=None)
settings.load_profile("suite")

GRID = 4
SIDE = 32


LONGEST = (
    *("test_docs", "models/drafting/test_exports", "cli/test_demo", "cluster/test_failures"),
    *("test_examples", "compatibility/", "test_structure", "sim/", "fleet/", "cluster/", "cli/"),
    *("runtime/", "firmware/", "core/test_native", "integrations/", "models/"),
)
"""Files that are run first: a long one at the end would leave the other workers idle."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--reverse-order", action="store_true", help="run the last test first")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    def rank(item: pytest.Item) -> int:
        ranks = (n for n, prefix in enumerate(LONGEST) if f"tests/{prefix}" in item.nodeid)
        return next(ranks, len(LONGEST))

    items.sort(key=rank)
    if config.getoption("reverse_order"):
        items.reverse()


def pytest_configure(config: pytest.Config) -> None:
    gc.disable()
    config.pluginmanager.register(collecting)
    if config.getoption("xmlpath", None):
        config.pluginmanager.register(costs.CostMeter())


def pytest_collection_finish() -> None:
    # This worker has read its options, which must not reach a pytest that a test starts.
    os.environ.pop("PYTEST_ADDOPTS", None)

    # Five thousand tests are a large heap, which every collection would search again.
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def own_default_state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keeps nodes without a state folder from the user's, and from those of other workers."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("default-state")))
        yield


@pytest.fixture(scope="module", autouse=True)
def without_leftovers() -> Iterator[None]:
    """Keeps what earlier files have left from slowing down garbage collections and imports."""
    gc.collect()
    gc.freeze()
    import_path = list(sys.path)  # each loaded application adds its folder
    yield
    sys.path[:] = import_path
    preloading.close_mock_parent()


def cells_model(*, work: int = 0, side: int = SIDE) -> bytes:
    """uint8 ``image`` [n, side, side, 3] -> boxes, scores, classes, count: one box a cell of a
    4 x 4 grid, its score the cell's mean brightness. *work*: multiplications of 256 x 256 on the
    way."""
    from onnx import TensorProto, helper  # takes seconds, which xdist's controller can save

    cell = side // GRID
    n = GRID * GRID
    corners = np.array(
        [
            (y / GRID, x / GRID, (y + 1) / GRID, (x + 1) / GRID)
            for y in range(GRID)
            for x in range(GRID)
        ],
        np.float32,
    )
    constants = {
        "split": np.array([-1, GRID, cell, GRID, cell, 3], np.int64),
        "axes": np.array([2, 4, 5], np.int64),
        "flat": np.array([-1, n], np.int64),
        "full": np.array(255, np.float32),
        "corners": corners[None],
        "zeros": np.zeros((1, n), np.float32),
        "ones": np.ones((1, n), np.float32),
        "one": np.array([1], np.int64),
        "box": np.array([-1, n, 1], np.int64),
        "count": np.array([n], np.float32),
        "matrix": np.eye(256, dtype=np.float32),
        "none": np.array(0, np.float32),
    }
    nodes = [
        helper.make_node("Cast", ["image"], ["real"], to=TensorProto.FLOAT),
        helper.make_node("Reshape", ["real", "split"], ["cells"]),
        helper.make_node("ReduceMean", ["cells", "axes"], ["mean"], keepdims=0),
        helper.make_node("Reshape", ["mean", "flat"], ["bright"]),
    ]
    bright = "bright"
    if work:
        # From the picture on, so that no runtime computes it once and for all.
        nodes += [
            helper.make_node("ReduceMean", ["real"], ["seen"], keepdims=0),
            helper.make_node("Mul", ["seen", "none"], ["nothing"]),
            helper.make_node("Add", ["matrix", "nothing"], ["m0"]),
            *(helper.make_node("MatMul", [f"m{i}", "matrix"], [f"m{i + 1}"]) for i in range(work)),
            helper.make_node("ReduceMean", [f"m{work}"], ["all"], keepdims=0),
            helper.make_node("Mul", ["all", "none"], ["nil_all"]),
            helper.make_node("Add", ["bright", "nil_all"], ["worked"]),
        ]
        bright = "worked"
    nodes += [
        helper.make_node("Div", [bright, "full"], ["scores"]),
        helper.make_node("Mul", ["scores", "zeros"], ["blank"]),
        helper.make_node("Add", ["blank", "ones"], ["classes"]),
        helper.make_node("Reshape", ["blank", "box"], ["blank3"]),
        helper.make_node("Add", ["blank3", "corners"], ["boxes"]),
        helper.make_node("ReduceMean", ["blank", "one"], ["nil"], keepdims=0),
        helper.make_node("Add", ["nil", "count"], ["number"]),
    ]
    return _onnx(
        nodes,
        constants,
        [helper.make_tensor_value_info("image", TensorProto.UINT8, ["n", side, side, 3])],
        {"boxes": ["n", n, 4], "scores": ["n", n], "classes": ["n", n], "number": ["n"]},
    )


def colours_model() -> bytes:
    """uint8 ``image`` [n, 8, 8, 3] RGB -> ``scores`` [n, 3]: the share of red, green and blue."""
    from onnx import TensorProto, helper

    constants = {"axes": np.array([1, 2], np.int64), "full": np.array(255, np.float32)}
    nodes = [
        helper.make_node("Cast", ["image"], ["real"], to=TensorProto.FLOAT),
        helper.make_node("ReduceMean", ["real", "axes"], ["mean"], keepdims=0),
        helper.make_node("Div", ["mean", "full"], ["scores"]),
    ]
    image = helper.make_tensor_value_info("image", TensorProto.UINT8, ["n", 8, 8, 3])
    return _onnx(nodes, constants, [image], {"scores": ["n", 3]})


def _onnx(nodes: Any, constants: Any, inputs: Any, outputs: Any) -> bytes:
    from onnx import TensorProto, helper, numpy_helper

    graph = helper.make_graph(
        nodes,
        "tiny",
        inputs,
        [helper.make_tensor_value_info(k, TensorProto.FLOAT, v) for k, v in outputs.items()],
        [numpy_helper.from_array(v, k) for k, v in constants.items()],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)])
    model.ir_version = 9
    return bytes(model.SerializeToString())


CELLS_CARD = """
schema = 1
name = "{name}"
task = "detect"
licence = "MIT"
labels = {{ 1 = "bright" }}
[[variants]]
file = "{name}.onnx"
backend = "onnxruntime"
[[inputs]]
name = "image"
layout = "NHWC"
dtype = "uint8"
shape = [-1, {side}, {side}, 3]
colour = "RGB"
[outputs]
boxes = "boxes"
scores = "scores"
classes = "classes"
count = "number"
[decode]
kind = "ssd-nms"
"""

COLOURS_CARD = """
schema = 1
name = "colours"
task = "classify"
licence = "MIT"
labels = ["red", "green", "blue"]
[[variants]]
file = "colours.onnx"
backend = "onnxruntime"
[[inputs]]
name = "image"
layout = "NHWC"
dtype = "uint8"
shape = [-1, 8, 8, 3]
colour = "RGB"
[outputs]
scores = "scores"
[decode]
kind = "classify"
activation = "none"
"""


@dataclass(frozen=True)
class Cards:
    """Paths of model cards, to be named in applications.

    large_cells has an input of a detector's size, whose pictures are compressed on the wire.
    """

    cells: str
    slow_cells: str
    large_cells: str
    colours: str


@pytest.fixture(scope="session")
def cards(tmp_path_factory: pytest.TempPathFactory) -> Cards:
    folder = tmp_path_factory.mktemp("cards")
    for name, work, side in (("cells", 0, SIDE), ("slow-cells", 60, SIDE), ("large-cells", 0, 160)):
        (folder / f"{name}.onnx").write_bytes(cells_model(work=work, side=side))
        (folder / f"{name}.toml").write_text(CELLS_CARD.format(name=name, side=side))
    (folder / "colours.onnx").write_bytes(colours_model())
    (folder / "colours.toml").write_text(COLOURS_CARD)
    names = ("cells", "slow-cells", "large-cells", "colours")
    return Cards(*(str(folder / f"{name}.toml") for name in names))


@pytest.fixture(scope="session", autouse=True)
def away_from_the_checkout(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """``python -c`` and ``-m`` look into the working directory first: from the checkout, whose
    folder edgesdk/ has no native module, a child would import that."""
    before = Path.cwd()
    os.chdir(tmp_path_factory.mktemp("cwd"))
    yield
    os.chdir(before)


@pytest.fixture(scope="session", autouse=True)
def own_root_for_nested_runs(tmp_path_factory: pytest.TempPathFactory) -> None:
    """A pytest that a test starts would otherwise delete the temporary files of earlier runs."""
    os.environ["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.mktemp("nested"))


@pytest.fixture(scope="session", autouse=True)
def unchanged_priority() -> Iterator[None]:
    """Commands such as ``ladder`` lower their priority for good. Run in this process, they would
    starve all later tests on a busy machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "nice", lambda increment: os.getpriority(os.PRIO_PROCESS, 0))
        yield


@pytest.fixture(scope="session", autouse=True)
def shared_root_certificates() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        tls_roots.share(patch)
        yield


@pytest.fixture(scope="session", autouse=True)
def guarded_network(tmp_path_factory: pytest.TempPathFactory) -> None:
    network_guard.start(tmp_path_factory.mktemp("network") / "refused")


@pytest.fixture(autouse=True)
def stays_on_this_machine() -> Iterator[None]:
    """Fails the test also if the product has handled the guard's error."""
    yield
    attempts = network_guard.take_attempts()
    assert not attempts, f"the test tried to contact {attempts}; use loopback or its own namespace"


@pytest.fixture(scope="session", autouse=True)
def shared_fork_server(away_from_the_checkout: None, guarded_network: None) -> Iterator[None]:
    """All nodes of this process have their capture workers from one server: to start one takes
    0.3 s of CPU. It ends with the thread that has started it, so this one does."""
    # Each worker of a synthetic camera would import numpy.random, which is half of its start-up.
    server = ForkServer(f"import numpy.random; {fork_server._START}")
    first = server.start("first", "synthetic")
    first.kill()
    first.wait(waiting.PATIENCE)
    first.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(supervisor, "ForkServer", lambda: server)
        patch.setattr(server, "close", lambda: None)
        yield
    server.close()


@pytest.fixture(scope="session", autouse=True)
def preloaded_processes(shared_fork_server: None) -> None:
    """It follows the shared fork server, which therefore starts cold."""
    preloading.install()


@pytest.fixture(autouse=True)
def cold_start(request: pytest.FixtureRequest) -> Iterator[None]:
    preloading.is_enabled = request.node.get_closest_marker("cold_start") is None
    yield
    preloading.is_enabled = True


def pytest_runtest_setup() -> None:
    # A command that was stopped in this process would make all later ones stop at once.
    interrupts.requested.clear()


def records_of(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.fixture
def records() -> Callable[[Path], list[dict[str, Any]]]:
    return records_of


@pytest.fixture
def wait_for() -> Callable[..., None]:
    return waiting.wait_for


@pytest.fixture
def own_logging() -> Iterator[None]:
    """Takes back what a command set up: its handler writes to a file that ends with the test."""
    root = logging.getLogger()
    handlers = list(root.handlers)
    yield
    root.handlers[:] = handlers
    for name in [name for name in root.manager.loggerDict if name.startswith("edgesdk")]:
        logging.getLogger(name).setLevel(logging.NOTSET)


@pytest.fixture
def in_process(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    own_logging: None,
) -> Callable[..., tuple[int, str, str]]:
    """Runs a line that ends by itself in this process: its exit code, output and errors."""
    monkeypatch.chdir(tmp_path)
    for name in ("state", "cache"):
        monkeypatch.setenv(f"XDG_{name.upper()}_HOME", str(tmp_path / name))

    def run(*arguments: object) -> tuple[int, str, str]:
        code = cli._end([str(argument) for argument in arguments])
        return code, *capfd.readouterr()

    return run


def give_to_another_user(*paths: Path) -> int:
    """Returns that user's id, or skips the test."""
    user_id = 4242
    try:
        for path in paths:
            os.chown(path, user_id, user_id)
    except OSError:
        pytest.skip("only root can give a file to another user")
    return user_id
