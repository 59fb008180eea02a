"""LiteRT delegates, with a mock library; LiteRT, the workers and the nodes are real."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import numpy as np
import pytest
from edgesdk.backends import delegate

from edgesdk.config import Config, NodeConfig, load_config, parse_config
from edgesdk.config.watch_settings import WatchSave
from edgesdk.deployment.records import DeploymentRecord
from edgesdk.errors import (
    ConfigError,
    EdgeError,
    ModelUnsupported,
    PrepareFailed,
    WorkerCrashed,
)
from edgesdk.fleet.portal.jobs.process import JobProcess
from edgesdk.inference import ModelFile, Session, discovery, open_session
from edgesdk.inference.bus import find_accelerators
from edgesdk.inference.session import samples
from edgesdk.models import ModelRegistry
from edgesdk.models.card import load_card
from edgesdk.models.comparison.admission import Candidate
from edgesdk.node.check import check_node
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.trials import try_devices
from edgesdk.runtime import Node
from edgesdk.runtime.management.assignment import read_assignments
from edgesdk.runtime.models.manager import open_sessions
from edgesdk.site.edits.entries import CameraEntry, decode_entry
from edgesdk.testing.models import TfliteWriter, tflite_cnn
from tests.backends import edgetpu
from tests.fleet.portal.test_job_keyframes import PROGRAM

NAME = "libnpu-stand-in.so"
SHAPE = [1, 8, 8, 3]
CARD = """
schema = 1
name = "probe"
task = "embed"
variants = [{{ file = "probe.tflite", backend = {backend} }}]
inputs = [{{ name = "image", shape = [1, 8, 8, 3] }}]
decode = {{ kind = "embed" }}
"""
APPLICATION = """
import edgesdk as edge
@edge.app(deadline="60s")
def app(camera):
    return {"vector": camera.embed("./probe.toml")}
"""


def model(operator: str = "SUB") -> bytes:
    """Returns a model of *operator* and a RELU. The mock takes only SUB."""
    writer = TfliteWriter()
    image, inner, scores = (writer.tensor(name, SHAPE) for name in ("image", "inner", "scores"))
    writer.operator(operator, [writer.constant("white", np.float32([255])), image], [inner])
    writer.operator("RELU", [inner], [scores])
    return writer.finish([image], [scores])


class Npu:
    """A machine with the mock delegate, which is not yet declared, and a model for LiteRT."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.library = edgetpu.build_other_npu(folder)
        self.device = f"delegate:{self.library}"
        self.fault = folder / "fault"
        self.log = folder / "log"  # exists once a delegate was created
        self.card = folder / "probe.toml"
        self.card.write_text(CARD.format(backend='"litert"'))
        self.file = folder / "probe.tflite"
        self.file.write_bytes(model())
        patch.setenv("EDGETPU_FAULT", str(self.fault))
        patch.setenv("EDGETPU_LOG", str(self.log))
        patch.setattr(discovery, "_declared", ())
        self.backend = delegate.Delegates()
        patch.setitem(discovery._registered, "delegate", self.backend)

    def open(self, device: str = NAME) -> Session:
        return open_session(self.backend, ModelFile.of(self.file), device)

    def node(self, *devices: str) -> NodeConfig:
        folders = {"state": str(self.folder / "state"), "cache": str(self.folder / "cache")}
        return NodeConfig(devices=devices, backends=("litert",), **folders)

    def load(self, *devices: str) -> tuple[set[str], dict[str, str]]:
        """Returns the devices on which a node runs the card, and why the others do not."""
        registry = ModelRegistry(self.folder / "cache")
        with closing(open_sessions(registry, self.node(*devices))) as loader:
            loaded = loader.load(load_card(self.card))
            return {one.runs_on for one in loaded.instances}, dict(loader.failures["probe"])


@pytest.fixture
def npu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Npu:
    return Npu(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    "address", ["lib/x.so", "?a=1", "x.so?a", "x.so?=1", "x.so?a=1&a=2", "x.so?a=1,2", "x%00.so"]
)
def test_a_malformed_address_is_an_error_of_its_key(address: str) -> None:
    with pytest.raises(ConfigError, match=r"node\.devices"):
        parse_config(f'schema = 1\n[node]\ndevices = ["delegate:{address}"]')


@pytest.mark.slow
def test_each_device_gets_its_options_and_reports_its_share(
    npu: Npu, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", str(npu.folder))
    discovery.declare_devices([f"{npu.device}?core=0", f"delegate:{NAME}?core=1%2C2"])
    assert [device.name for device in npu.backend.devices()] == [NAME, f"{NAME}#2"]
    session = npu.open(f"{NAME}#2")
    spec = session.describe()
    (inputs,) = samples(spec.inputs, 1)
    assert (session.infer(inputs)["scores"] == np.maximum(255 - inputs["image"], 0)).all()
    session.unload()
    assert npu.log.read_text() == "core=1,2\n"
    assert (spec.executed_on, spec.evidence) == (f"{NAME}#2 (1 of 2 operators)", "stand-in")
    assert NAME not in Path("/proc/self/maps").read_text()


@pytest.mark.slow
def test_a_failed_build_or_a_crash_costs_only_that_session(npu: Npu) -> None:
    discovery.declare_devices([npu.device])
    first, second = npu.open(), npu.open()
    npu.fault.write_text("unbuildable")
    with pytest.raises(PrepareFailed, match=f"{NAME} cannot build probe.tflite"):
        npu.open()
    npu.fault.write_text("abort")
    with pytest.raises(WorkerCrashed, match="SIGABRT"):
        first.warm()
    npu.fault.unlink()
    assert second.warm()
    first.unload()
    second.unload()


@pytest.mark.slow
def test_xnnpack_is_not_taken_for_the_delegate(npu: Npu) -> None:
    discovery.declare_devices([npu.device])
    npu.file.write_bytes(tflite_cnn())
    with pytest.raises(ModelUnsupported, match="took none of the graph"):
        npu.open()


@pytest.mark.slow
def test_a_node_uses_the_npu_only_for_a_model_that_it_takes_and_computes_correctly(
    npu: Npu,
) -> None:
    chip = f"delegate:{NAME}"
    assert npu.load(npu.device) == ({"CPU", chip}, {})

    npu.fault.write_text("blind")
    devices, failures = npu.load(f"{npu.device}?core=1")  # the verdict is for other options
    assert devices == {"CPU"}
    assert "wrong results" in failures[chip]

    npu.file.write_bytes(model("ADD"))
    devices, failures = npu.load(npu.device)
    assert devices == {"CPU"}
    assert "took none of the graph of probe.tflite" in failures[chip]


@pytest.mark.slow
def test_a_verdict_ends_with_the_library_or_one_that_it_links_to(
    npu: Npu, monkeypatch: pytest.MonkeyPatch
) -> None:
    def key() -> str:
        card = load_card(npu.card)
        backend = delegate.Delegates()
        (device,) = backend.devices()
        return Candidate(card, card.variants[0], backend, device, backend.probe()).key("fast")

    edgetpu.build(npu.folder)
    driver = npu.folder / "libedgetpu.so.1"
    edgetpu.build_other_npu(npu.folder, "-Wl,--no-as-needed", str(driver))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(npu.folder))
    discovery.declare_devices([f"delegate:{NAME}"])
    keys = [key()]
    assert key() == keys[0]
    for file in (npu.library, driver):
        file.write_bytes(file.read_bytes() + b"\0")
        keys.append(key())
    assert len(set(keys)) == 3


@pytest.mark.slow
def test_doctor_compares_the_npu_with_the_cpu(npu: Npu) -> None:
    discovery.declare_devices([npu.device])
    cache = npu.folder / "cache"
    ModelRegistry(cache).add(npu.card)
    devices = {"delegate": [NAME]}
    (check,) = check_accelerators(npu.folder, {}, devices, try_devices(devices, cache))
    assert (check.state, check.level) == ("ok", "agrees")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "error"),
    [
        ("{folder}/absent.so", r"absent\.so cannot be loaded .*correct its path"),
        ("{folder}/probe.toml", r"probe\.toml cannot be loaded"),
        ("libm.so.6", "not a LiteRT delegate: it lacks tflite_plugin_create_delegate"),
    ],
)
def test_a_wrong_library_fails_the_check_and_the_start(npu: Npu, library: str, error: str) -> None:
    config = Config(node=npu.node("delegate:" + library.format(folder=npu.folder)))
    for use in (check_node, lambda config: Node(config=config)):
        with pytest.raises(ConfigError, match=rf"node\.devices: .*{error}"):
            use(config)
    assert not discovery.all_declared_devices()


@pytest.mark.slow
def test_the_check_opens_the_delegate_each_time(npu: Npu) -> None:
    with pytest.raises(ConfigError, match=r"cores=2 does not open \(unknown option\)"):
        check_node(Config(node=npu.node(f"{npu.device}?cores=2")))
    config = Config(node=npu.node(npu.device))
    assert not check_node(config).warnings
    npu.fault.write_text("crash")
    with pytest.raises(ConfigError, match=f"{NAME} does not open .*SIGSEGV.*driver"):
        check_node(config)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "operator", "warning"),
    [("crash", "SUB", "SIGSEGV"), ("gone", "SUB", "does not open"), ("", "ADD", "took none")],
)
def test_a_run_goes_on_without_the_npu_and_reports_why(
    npu: Npu, fault: str, operator: str, warning: str
) -> None:
    npu.fault.write_text(fault)
    npu.file.write_bytes(model(operator))
    (npu.folder / "app.py").write_text(APPLICATION)
    (npu.folder / "node.toml").write_text(
        f'schema = 1\n[node]\ndevices = ["{npu.device}"]\nbackends = ["litert"]\n'
        'state = "state"\ncache = "cache"\n'
        '[cameras.door]\nuri = "synthetic:"\n[apps.probe]\napp = "app.py:app"\n'
    )
    command = [sys.executable, "-m", "edgesdk", "run", "--config", "node.toml", "--frames", "3"]
    run = subprocess.run(
        [*command, "--out", "out.jsonl"], cwd=npu.folder, capture_output=True, text=True
    )
    assert run.returncode == 0, run.stderr
    assert warning in run.stderr
    results = (npu.folder / "out.jsonl").read_text()
    assert "litert:CPU" in results
    assert NAME not in results


def test_a_card_cannot_name_a_library(npu: Npu) -> None:
    for backend in (npu.device, "delegate"):
        npu.card.write_text(CARD.format(backend=json.dumps(backend)))
        with pytest.raises(EdgeError, match="backend"):
            npu.load()
    with pytest.raises(EdgeError, match="has no device"):
        npu.open(str(npu.library))
    assert not npu.log.exists()


def test_an_assignment_a_peers_camera_and_a_web_edit_cannot_name_a_device(npu: Npu) -> None:
    table = {"node": {"devices": [npu.device]}}
    with pytest.raises(ConfigError, match="unknown field `node`"):
        read_assignments(table)

    edit = {"revision": "", "params": {}}
    for body in (edit | table, edit | {"params": table}):
        with pytest.raises(msgspec.ValidationError, match="unknown field `node`"):
            msgspec.convert(body, WatchSave)

    blob = msgspec.msgpack.encode({"camera": {"uri": "synthetic:"}, **table})
    entry = decode_entry({"digest": blob}, "digest")
    assert isinstance(entry, CameraEntry)
    assert NAME not in repr(entry)


def test_a_deployment_cannot_name_a_device(npu: Npu) -> None:
    table = {"node": {"devices": [npu.device]}, "devices": [npu.device]}
    release = {"version": "0" * 64, "size": 0, "address": "edgesdk.programs:watch", **table}
    document = {"cluster": "x", "name": "probe", "current": release, **table}
    assert NAME not in repr(msgspec.convert(document, DeploymentRecord))


def test_a_portal_job_cannot_name_a_device(npu: Npu) -> None:
    text = f'"\n[node]\ndevices = ["{npu.device}"]\n'
    params = {"node": {"devices": [npu.device]}, "text": text}
    folder = npu.folder / "job"
    folder.mkdir()
    JobProcess(folder).write(PROGRAM, 1, {1: "synthetic:"}, params)
    (file,) = folder.glob("*.toml")
    assert load_config(file).node.devices == ()


def test_a_delegate_gets_the_quantised_detector(npu: Npu) -> None:
    def best() -> str:
        return ModelRegistry(npu.folder / "cache").resolve("detect, has class person").name

    assert best() != "ssdlite-mobiledet"
    discovery.declare_devices([npu.device])
    assert best() == "ssdlite-mobiledet"


def test_a_rockchip_with_a_delegate_needs_no_vendor_kernel(npu: Npu) -> None:
    (npu.folder / "proc/device-tree").mkdir(parents=True)
    (npu.folder / "proc/device-tree/compatible").write_text("rockchip,rk3588\0")
    (board,) = find_accelerators(npu.folder, {}, {}, {})
    assert "Mesa's delegate" in board.remedy
    discovery.declare_devices([npu.device])
    assert not list(find_accelerators(npu.folder, {}, {}, {}))
