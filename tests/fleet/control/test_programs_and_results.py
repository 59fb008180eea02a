"""Programs reach machines, and their results come home: real agents, and no file system between."""

from __future__ import annotations

import hashlib
import io
import json
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import PeerError, ProgramError, UsageError
from edgesdk.fleet.control.assigner import FleetAssigner
from edgesdk.fleet.control.manager import managed_streams
from edgesdk.fleet.control.plan_input import problem_and_input
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.results import ResultFile, ResultProvider
from edgesdk.fleet.control.state import FleetState, ManagedStream
from edgesdk.fleet.providers.local import LocalProcesses
from edgesdk.runtime.programs import ProgramStore, pack_program, unpack_program, upload_program
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.outbox import OutboxLimits
from edgesdk.support.records import CaptureTime, ResultRecord
from tests.models.tiny_detector import write_detector
from tests.waiting import PATIENCE, wait_for

PROGRAM = """
import edgesdk as edge
from shades import shade

@edge.operator(version=1)
def look(image) -> edge.Measurement:
    return edge.Measurement("look", {"shade": shade(image), "input": edge.Picture.encode(image)})

@edge.app(deadline="60s")
def looks(camera: edge.Camera):
    return camera.apply(look)
"""


@pytest.fixture
def program(tmp_path: Path) -> str:
    """The address of an application of two files."""
    from edgesdk import load_application

    folder = tmp_path / "program"
    folder.mkdir()
    (folder / "looks.py").write_text(PROGRAM)
    (folder / "shades.py").write_text("def shade(image):\n    return float(image.mean())\n")
    (folder / "private.txt").write_text("not imported, so it stays here")
    load_application(f"{folder / 'looks.py'}:looks")
    return f"{folder / 'looks.py'}:looks"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[LocalProcesses]:
    found = LocalProcesses(tmp_path / "nodes", {"box": 1}, results=False)
    try:
        found.start("box")
        wait_for(lambda: all(host.state == "ready" for host in found.hosts().values()))
        yield found
    finally:
        found.close()


@pytest.mark.slow
def test_a_machine_gets_the_program_and_its_results_come_home(
    program: str, nodes: LocalProcesses, tmp_path: Path
) -> None:
    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        return request(nodes.operator, address, verb, body, timeout=30)

    (host,) = nodes.hosts().values()
    assert host.address is not None
    address = ProgramSender(ask).send(host.address, ManagedStream("job-1", "cam", "", program, 5))[
        "app"
    ]
    assert address.startswith("program/")
    out = ResultFile(tmp_path / "home" / "results.jsonl")
    home = ResultProvider(nodes, ask, ["job-1"], out.keep)
    assert home.hosts()
    uri = "synthetic:?width=96&height=64&fps=10"
    app = {"app": address, "cameras": ["cam"], "fps": 5}
    document = {"cameras": {"cam": {"uri": uri}}, "apps": {"job-1": app}, "results": True}
    ask(host.address, "assign", document)

    def came() -> list[Any]:
        text = (tmp_path / "home" / "results.jsonl").read_text()
        records = [json.loads(line) for line in text.split("\n")[:-1]]  # the last may be partial
        return [record for record in records if record["state"] != "dropped"]  # on a busy machine

    wait_for(lambda: len(came()) > 5, "results", every=0.2)
    home.close()
    out.close()
    found = came()
    numbers = [record["sequence"] for record in found]
    assert numbers == sorted(set(numbers))
    for record in found:
        output = record["outputs"]["output"]
        assert output["shade"] > 0
        assert (tmp_path / "home" / output["input"]["file"]).read_bytes().startswith(b"\xff\xd8")


def test_an_upload_ends_if_the_node_takes_nothing(program):
    with pytest.raises(ProgramError, match="stalls at byte 0"):
        upload_program(pack_program(program), lambda chunk: 0)


PLAN = """
[streams.site]
count = 1
fps = 5
app = "{app}"
params = {{ {params} }}
cameras = {{ door = "synthetic:?width=96&height=64&fps=10" }}
needs = {{ cpu = 0.1 }}
[machines.box]
existing = true
limit = 1
capacity = {{ cpu = 2 }}
"""
WATCH = 'model = "models/site.onnx", classes = "helmet", regions = "frame"'
DETECTING = (
    "import edgesdk as edge\n@edge.app\ndef site(c):\n    return c.detect('./models/site.onnx')"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("app", "params", "share_files"),
    [
        ("app.py:site", "", False),
        ("edgesdk.programs:watch", WATCH, False),
        ("edgesdk.programs:watch", WATCH, True),
    ],
)
def test_a_machine_gets_the_parameters_and_models_of_a_plan(
    nodes: LocalProcesses, tmp_path: Path, app: str, params: str, share_files: bool
) -> None:
    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        return request(nodes.operator, address, verb, body, timeout=PATIENCE)

    plan = tmp_path / "plans" / "plan.toml"
    write_detector(plan.parent / "models" / "site.onnx", "helmet")
    plan.write_text(PLAN.format(app=app, params=params))
    plan.with_name("app.py").write_text(DETECTING)
    streams = managed_streams(problem_and_input(plan)[1], plan)
    (host,) = nodes.hosts().values()

    sender = ProgramSender(ask, share_files=share_files)
    assigner = FleetAssigner(FleetState(streams, None), ask, pytest.fail, sender, results=True)
    assert assigner._send(host, assigner.document([0]))

    def results() -> str:
        return str(ask(host.address, "results.read", {"job": "site"}))

    wait_for(lambda: "helmet" in results(), "a helmet", every=0.2)


def test_a_wrong_parameter_is_reported_with_its_line_in_the_plan(tmp_path: Path) -> None:
    plan = tmp_path / "plan.toml"
    plan.write_text(PLAN.format(app="edgesdk.programs:watch", params="score = 2"))
    with pytest.raises(
        UsageError, match=r"plan\.toml:6: streams\.site\.params\.score = 2: expected"
    ):
        managed_streams(problem_and_input(plan)[1], plan)


@pytest.mark.slow
def test_equal_programs_are_equal_bytes_and_hold_only_imported_files(program: str) -> None:
    packed = pack_program(program)
    assert packed is not None
    assert packed == pack_program(program)
    with zipfile.ZipFile(io.BytesIO(packed.data)) as archive:
        assert archive.namelist() == ["looks.py", "shades.py"]
    assert pack_program("edgesdk.programs:image_archival") is None


def piece(whole: bytes, **other: Any) -> dict[str, Any]:
    said = {"sha256": hashlib.sha256(whole).hexdigest(), "size": len(whole), "offset": 0}
    return {**said, "data": whole, **other}


def zipped(**files: bytes) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return packed.getvalue()


def test_a_transfer_goes_on_where_it_broke_off(tmp_path: Path) -> None:
    data = zipped(**{"a.py": b"x = 1\n"})
    store = ProgramStore(tmp_path / "programs")
    whole = piece(data, data=b"")
    assert store.put(whole) == 0
    assert store.put({**whole, "data": data[:50]}) == 50
    assert store.put({**whole, "data": data[:50]}) == 50, "the same piece again"
    assert ProgramStore(tmp_path / "programs").put(whole) == 50
    assert store.put({**whole, "offset": 50, "data": data[50:]}) == len(data)
    assert store.put(whole) == len(data)
    address = store.address(f"program/{whole['sha256']}/a.py:x")
    assert Path(address.rpartition(":")[0]).read_text() == "x = 1\n"


@pytest.mark.parametrize(
    ("document", "said"),
    [
        (piece(zipped(**{"../a.py": b""})), "outside"),
        (piece(zipped(**{"/a.py": b""})), "outside"),
        (piece(b"no zip"), "zip"),
        (piece(zipped()), "0 files"),
        (piece(b"bytes", sha256="0" * 64), "SHA-256"),
        (piece(b"bytes", sha256="../../etc"), "malformed"),
        (piece(b"bytes", size=1 << 40), "malformed"),
        ([], "malformed"),
    ],
)
def test_hostile_programs_are_refused_and_leave_nothing(
    document: Any, said: str, tmp_path: Path
) -> None:
    store = ProgramStore(tmp_path / "programs")
    with pytest.raises(ProgramError, match=said):
        store.put(document)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_a_bomb_is_not_unpacked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.runtime.programs.MAX_PROGRAM_BYTES", 1000)
    with pytest.raises(ProgramError, match="more than"):
        unpack_program(zipped(a=bytes(600), b=bytes(600)), tmp_path / "bomb")
    assert not list(tmp_path.iterdir())


def result(app: str, sequence: int) -> ResultRecord:
    captured = CaptureTime(utc_ns=sequence, mono_ns=0)
    return ResultRecord(
        app=app, camera="c", incarnation=1, sequence=sequence, state="ok", captured=captured,
        width=1, height=1, outputs={"n": sequence},
    )  # fmt: skip


def test_results_are_kept_until_they_are_read_also_over_a_restart(tmp_path: Path) -> None:
    results = JobResults(tmp_path, OutboxLimits(records=5))
    results.activate(["people"])
    for sequence in range(1, 4):
        results.put(result("people", sequence))
        results.put(result("another", sequence))
    wait_for(lambda: len(results.read("people", 0).records) == 3)
    results.close(1.0)
    results = JobResults(tmp_path, OutboxLimits(records=5))
    results.activate(["people"])
    first = results.read("people", 0)
    assert len(first.records) == 3
    assert results.read("people", 0).records == first.records, "nothing is lost with an answer"
    assert results.read("people", first.offset).records == []
    with pytest.raises(UsageError, match="jobs: people"):
        results.read("another", 0)
    results.activate([])
    with pytest.raises(UsageError, match="jobs: none"):
        results.read("people", 0)
    assert not list(tmp_path.glob("people.sqlite"))


def test_results_that_do_not_fit_are_counted(tmp_path: Path) -> None:
    results = JobResults(tmp_path, OutboxLimits(records=5))
    results.activate(["people"])
    for sequence in range(1, 9):
        results.put(result("people", sequence))
    wait_for(lambda: results.read("people", 0).discarded == 3)
    wait_for(lambda: len(results.read("people", 0).records) == 5)
    results.close(1.0)


@pytest.mark.slow
def test_a_node_whose_owner_did_not_allow_it_takes_no_program(program: str) -> None:
    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        raise PeerError("box: this node does not accept programs", cause="refused")

    told: list[str] = []
    sender = ProgramSender(ask, told.append)
    stream = ManagedStream("looks", "cam", "", program, 5)
    assert [sender.send(("box", 1), stream) for _ in range(2)] == [{}, {}]
    assert len(told) == 1
