"""Names, calls and commands of earlier releases work, and warn with their replacement."""

import dataclasses
import importlib
import json
import re
import subprocess
import sys
import time
import warnings
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk import errors
from edgesdk.capture import CameraStatus
from edgesdk.cli import sim_deprecated
from edgesdk.config import Config, NodeConfig
from edgesdk.core.sched import Scheduler
from edgesdk.fleet.profiling import Profiler, ResolutionProfile
from edgesdk.fleet.profiling.estimation import ResourceUse
from edgesdk.graph.regions import FramePlan, Layout, RegionPlanner, merge
from edgesdk.inference import Caps, Quantisation
from edgesdk.models import Codec, ModelCard, load_card
from edgesdk.planner import solve
from edgesdk.planner.cam2 import builtin_scenarios, scenario_problem
from edgesdk.runtime import Node
from edgesdk.sim import fleet_day_policies
from edgesdk.sim.trace import read_trace, write_trace
from edgesdk.sim.workload import case, draw
from edgesdk.sinks import Sink
from edgesdk.sinks.base import DeliveryReport
from edgesdk.sinks.outbox import Outbox, OutboxLimits
from edgesdk.support.deprecated import DEPRECATED
from edgesdk.testing.conformance import BackendConformance, ConformanceModels
from tests.waiting import PATIENCE, wait_for

SMALL = ("--nodes", 4, "--duration", 3, "--warm-up", 1)


def deprecated(name: str):
    return pytest.warns(DeprecationWarning, match=re.escape(f"use {DEPRECATED[name]}"))


def test_the_manual_lists_every_deprecated_name() -> None:
    manual = (Path(__file__).parents[2] / "docs/reference/deprecated-names.md").read_text()
    assert [name for name in DEPRECATED if f"| `{name}` |" not in manual] == []


@pytest.mark.parametrize("name", [name for name in DEPRECATED if name.startswith("edgesdk.")])
def test_a_moved_name_warns_at_the_line_that_imports_it(name: str) -> None:
    module, _, old = name.rpartition(".")
    program = {}
    with deprecated(name) as caught:
        exec(compile(f"from {module} import {old}", "program.py", "exec"), program)
    assert {warning.filename for warning in caught} == {"program.py"}
    home, _, new = DEPRECATED[name].rpartition(".")
    replacement = getattr(importlib.import_module(home), new)
    if old == "CacheInvalid":
        assert program[old].__bases__ == (errors.BackendError,)
        assert program[old]("damaged").retryable
    else:
        assert program[old] is replacement


@pytest.mark.parametrize(
    "module", ["", ".errors", ".inference", ".models", ".sinks", ".testing.conformance"]
)
def test_a_star_import_does_not_warn_and_unknown_names_stay_errors(module: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        exec(f"from edgesdk{module} import *", {})
    assert not hasattr(importlib.import_module(f"edgesdk{module}"), "Nothing")


def test_camera_status_takes_and_gives_decode_errors() -> None:
    with deprecated("CameraStatus.decode_errors"):
        status = CameraStatus(decode_errors=3)
    assert status == CameraStatus(damaged=3)
    with deprecated("CameraStatus.decode_errors"):
        assert msgspec.structs.replace(status, damaged=4).decode_errors == 4
    with pytest.raises(TypeError, match="both decode_errors and damaged"):
        CameraStatus(decode_errors=1, damaged=2)


def test_a_backend_that_declares_async_native_is_not_called_concurrently() -> None:
    with deprecated("Caps.async_native"):
        caps = Caps(async_native=True, max_inflight=4)
    assert (caps.async_native, caps.max_inflight, caps.concurrent) == (True, 4, False)


def test_quantisation_takes_and_gives_tuples() -> None:
    with deprecated("Quantisation.scales"):
        made = [Quantisation((0.5,), (3,)), Quantisation(scales=(0.5,), zero_points=(3,), axis=0)]
    assert made == [Quantisation(0.5, 3)] * 2
    assert msgspec.json.encode(made[0]) == b'{"scale":0.5,"zero_point":3}'  # part of card digests
    with deprecated("Quantisation.scales"):
        made.append(Quantisation((0.5, 0.25), (1, 2), 3))
    with pytest.warns(DeprecationWarning, match="Quantisation"):
        read = [(one.scales, one.zero_points, one.axis) for one in made[1:]]
    assert read == [((0.5,), (3,), 0), ((0.5, 0.25), (1, 2), 3)]


def test_a_card_is_made_and_read_as_before(cards) -> None:
    card = load_card(Path(cards.cells))
    (variant,) = card.variants
    parts = card.document, card.path, card.directory, card.labels, card.decode
    assert ModelCard(*parts).digest == card.digest
    with deprecated("ModelCard.labels_said"):
        made = [ModelCard(*parts, False), ModelCard(*parts, labels_said=False)]
    assert [(one.labels_said, one.heads) for one in made] == [(False, {})] * 2
    with deprecated("ModelCard.said_inputs"):
        assert card.said_inputs(variant) == card.inputs_of(variant)
    with deprecated("ModelCard.facts_of"):
        facts = card.facts_of(variant)
    assert (facts.format, facts.inputs[0].name) == ("onnx", "image")
    assert facts.inputs[0].shape[1:] == (32, 32, 3)
    with deprecated("ModelCard.facts_of"):
        assert card.facts_of(msgspec.structs.replace(variant, file="none.onnx")).format == "absent"


def test_a_codec_binds_outputs(cards) -> None:
    card = load_card(Path(cards.colours))
    with deprecated("Codec.bind"):
        binding = Codec(card, card.variants[0]).bind({"scores": np.zeros((1, 3), np.float32)})
    assert binding.names == {"scores": "scores"}


THIRD_PARTY_SUITE = """
import dataclasses
import pytest
from edgesdk.backends.onnxruntime import OnnxRuntime
from edgesdk.testing.conformance import BackendConformance, Subject, onnx_subject

def renamed(subject):
    return dataclasses.replace(subject, cnn=subject.cnn.rename(subject.cnn.with_name("own.onnx")))

class Suite(BackendConformance):
    format = "custom"  # the suite cannot generate it, so its tests pass only with the override
    file_name = "own.onnx"

    def make_backend(self):
        return OnnxRuntime()

    def test_subject(self, subject, models):
        assert isinstance(subject, Subject)
        assert subject.cnn.name == self.file_name
        assert subject is models

class TestFixtureUse(Suite):
    format, file_name = "onnx", "cnn.onnx"

class TestMethodOverride(Suite):
    def make_subject(self, directory):
        return renamed(onnx_subject(directory))

class TestOverrideThatCallsSuper(Suite):
    format = "onnx"

    def make_subject(self, directory):
        return renamed(super().make_subject(directory))

class TestFixtureOverride(Suite):
    @pytest.fixture(scope="class")
    @classmethod
    def subject(cls, tmp_path_factory):
        return renamed(onnx_subject(tmp_path_factory.mktemp("own")))

class TestInheritedFixtureOverride(TestFixtureOverride):
    pass
"""


@pytest.mark.slow
def test_a_conformance_suite_runs_on_its_own_subject(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(THIRD_PARTY_SUITE)
    selection = "test_subject or test_outputs_equal_those_of_the_reference"
    command = [sys.executable, "-m", "pytest", "-q", "-k", selection]
    run = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert (run.returncode, "10 passed" in run.stdout) == (0, True), run.stdout
    for name in ("make_subject", "subject"):
        assert f"use {DEPRECATED[f'BackendConformance.{name}']}" in run.stdout


def test_make_subject_returns_the_models_of_make_models(tmp_path: Path) -> None:
    class Suite(BackendConformance):
        def make_models(self, directory: Path) -> ConformanceModels:
            return ConformanceModels(directory / "own.onnx", dict)

    with deprecated("BackendConformance.make_subject"):
        assert Suite().make_subject(tmp_path).cnn == tmp_path / "own.onnx"


def test_offer_reserves() -> None:
    scheduler = Scheduler()
    model = scheduler.add_model([1_000])
    with deprecated("Scheduler.offer"):
        reservation = scheduler.offer(model, 1, release_ns=10, deadline_ns=10**9, now_ns=0)
    assert scheduler.claim(reservation, 7, now_ns=5)


def test_a_sink_delivers_to_a_receiver_that_is_no_record_writer() -> None:
    got = []

    def deliver(entries):
        got.extend(json.loads(entry.payload) for entry in entries)
        return DeliveryReport(done=[entry.sequence for entry in entries])

    nothing = dict.fromkeys(("open", "abort", "close"), lambda: None)
    receiver = SimpleNamespace(
        kind="mine", target="here", secrets=frozenset(), batch_records=8, batch_bytes=1 << 20,
        longest_pause_s=1.0, route=lambda record: "", deliver=deliver, **nothing,
    )  # fmt: skip
    with deprecated("Sink(receiver=)"):
        sink = Sink("mine", receiver=receiver, outbox=Outbox(OutboxLimits()))
    record = {"node": "n", "app": "a", "camera": "c", "incarnation": 1, "sequence": 2}
    record["captured"] = {"utc_ns": 3}
    sink.start()
    sink.put(record)
    wait_for(lambda: got)
    sink.close(PATIENCE)
    assert got == [record]


def test_a_node_has_its_former_members(cards, tmp_path: Path) -> None:
    @edge.app(deadline="30s")
    def cells(camera: edge.Camera):
        return camera.detect(cards.cells)

    config = Config(node=NodeConfig(state=str(tmp_path), cache=str(tmp_path)))
    with Node([cells], {"door": "synthetic:?pace=fast"}, config=config, frames=3) as node:
        assert node.wait(PATIENCE)
        with deprecated("Node.running"), node.running():
            assert node.ready
        with deprecated("Node.install"):
            assert node.install(node.spec, node.plan) == frozenset()
    with pytest.warns(DeprecationWarning, match="Node"):
        counts = node.inferences, node.offloaded, node.duplicates, list(node.outlets)
    assert counts == ({"cells": 3}, 0, 0, [("cells", "door")])
    with pytest.warns(DeprecationWarning, match="Node"):
        assert (node.wiring, node.residency) == (node.executor_pool, node.model_manager)
    with deprecated("Node.running"), pytest.raises(errors.Cancelled), node.running():
        pass
    with deprecated("Node.resume"):
        node.resume()
    assert not node.wait(0)


@pytest.mark.parametrize("name", ["membership", "pool", "publish_error"])
def test_a_nodes_status_callbacks_can_be_read_and_set(name: str) -> None:
    node = Node(standing=True)
    assert not node.restoring
    with deprecated(f"Node.{name}"):
        assert not getattr(node, name)()
    with deprecated(f"Node.{name}"):
        setattr(node, name, lambda: "status")
    assert getattr(node.snapshot(), name) == "status"
    with deprecated(f"Node.{name}"):
        setattr(node, name, None)
    assert not getattr(node.snapshot(), name)


def test_a_node_takes_a_placer_and_a_device() -> None:
    placer, device = SimpleNamespace(), SimpleNamespace(residents=1)
    with deprecated("Node(placer=)"):
        assert Node(placer=placer, standing=True).inference.member is placer
    with deprecated("Node(device=)"):
        assert Node(device=device, standing=True).emulated is device


@pytest.mark.slow
def test_the_planner_takes_a_seed_and_a_relief() -> None:
    problem = scenario_problem(builtin_scenarios(), "A")
    with deprecated("Problem.relief"):
        relieved = dataclasses.replace(problem, relief=(1, 1))
    with deprecated("solve(seed=)"):
        plan = solve(relieved, clock=time.monotonic, seed=7)
    assert plan.usd_per_hour == solve(problem, clock=time.monotonic).usd_per_hour


def test_cluster_top_shows_the_cluster_of_the_operators_folder(in_process, monkeypatch) -> None:
    assert in_process("cluster", "init", "site")[0] == 0
    monkeypatch.setenv("EDGESDK_CLUSTER", "site")
    status = SimpleNamespace(cluster="c" * 64, members=[], silent=[], goodput=0.5)
    asked = []

    def mock_collector(bundle, peers):
        asked.append((bundle, peers))
        return SimpleNamespace(collect=lambda: status)

    monkeypatch.setattr("edgesdk.cli.top.status_collector", mock_collector)
    code, out, err = in_process("cluster", "top", "--duration", 0.01)
    assert (code, asked) == (0, [(Path("site/operator.bundle"), None)])
    assert "0 nodes, goodput 50.0%" in out
    assert "use edgesdk top" in err


@pytest.mark.slow
def test_plan_paper_compares_with_the_tables(in_process) -> None:
    scenarios = msgspec.to_builtins(builtin_scenarios())
    scenarios["scenarios"] = {"A": scenarios["scenarios"]["A"]}
    Path("a.json").write_text(json.dumps(scenarios))
    code, out, err = in_process("plan", "a.json", "--paper", "--json")
    document = json.loads(out)
    assert (code, document["reproduced"]) == (0, len(document["rows"]))
    assert document["rows"][0]["published_usd_per_hour"] > 0
    assert [one["types"] for one in document["optima"]] == ["paper", "all"]
    assert "paper_tables" in err


def test_sim_runs_other_policies_and_times_decisions(in_process) -> None:
    code, out, err = in_process("sim", *SMALL, "--policy", "local,ours", "--timing", "--json")
    document = json.loads(out)
    assert [one["policy"] for one in document["policies"]] == ["local", "ours", "omniscient"]
    assert (code, document["policy"]) == (0, "ours")
    assert document["decision_us"] > 0
    assert document["goodput"] <= document["pooled"]
    assert "--policy is deprecated" in err
    assert in_process("sim", "--policy", "best")[0] == 2


def test_sim_replays_the_trace_that_it_wrote(in_process) -> None:
    drawn = json.loads(in_process("sim", *SMALL, "--write-trace", "t.jsonl", "--json")[1])
    replayed = json.loads(in_process("sim", "--trace", "t.jsonl", "--json")[1])
    assert (replayed["case"], replayed["policies"]) == ("trace", drawn["policies"])
    slower = json.loads(in_process("sim", "--trace", "t.jsonl", "--nic", 5, "--json")[1])
    assert slower["parameters"]["nic_mbps"] == 5
    assert "nodes cannot be changed" in in_process("sim", "--trace", "t.jsonl", "--nodes", 5)[2]


@pytest.mark.parametrize(
    "line",
    [b"{", b"\xff", b'{"at_ns":1}', b'{"at_ns":1,"crash":9}', b'{"at_ns":1,"captures":[2]}'],
)
def test_a_damaged_trace_is_refused_with_its_line(tmp_path: Path, line: bytes) -> None:
    file = tmp_path / "t.jsonl"
    write_trace(file, draw(case("reference", nodes=2, duration_s=1, warm_up_s=0)))
    file.write_bytes(file.read_bytes().partition(b"\n")[0] + b"\n" + line)
    with pytest.raises(errors.UsageError, match="line 2"):
        read_trace(file)


@pytest.mark.slow
def test_sim_plots_sweeps(in_process, monkeypatch) -> None:
    monkeypatch.setattr(sim_deprecated, "_SWEEPS", {"size": ("nodes", "nodes", (2, 4))})
    code, out, _ = in_process("sim", *SMALL, "--plot", "plots")
    assert (code, out) == (0, "plots/goodput-size.png\n")
    assert Path(out.strip()).read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_sim_simulates_a_day(in_process, monkeypatch) -> None:
    few = [dataclasses.replace(kind, count=20) for kind in fleet_day_policies._streams()[:1]]
    monkeypatch.setattr(fleet_day_policies, "_streams", lambda: tuple(few))
    code, out, _ = in_process("sim", "--day", "--zones", "0,12", "--json")
    document = json.loads(out)
    assert (code, document["zones"], document["streams"]) == (0, [0, 12], 20)
    assert {row["policy"] for row in document["policies"]} == {
        "static FFOD",
        "paper's rules",
        "ours",
    }
    assert all(row["usd"] > 0 and row["eta"] for row in document["policies"])
    assert in_process("sim", "--day", "--zones", "east")[0] == 2


def test_regions_are_merged_with_the_former_arguments() -> None:
    area = (0, 0, 1920, 1080)
    layout = Layout(area, (416, 416))
    regions = [layout.tiles()[0], layout.whole]
    boxes = np.array([[100, 100, 160, 260]], np.float32)
    person = edge.Detections(boxes, np.array([0.9], np.float32), np.zeros(1, np.int32), ("person",))

    assert merge([person, person], regions, area).boxes.tolist() == boxes.tolist()
    with deprecated("merge(area=)"), deprecated("merge(found=)"):
        assert len(merge(found=[person, person], regions=regions, area=area)) == 1

    plan = FramePlan(regions, layout, 0, moving=[area])
    with deprecated("RegionPlanner.finish(found=)"):
        assert len(RegionPlanner("tiles", (416, 416)).finish(plan, found=[person, person])) == 1
    with deprecated("Layout.fits"):
        assert (layout.fits(boxes[0]), layout.fits(area)) == (True, False)


def test_a_profiler_takes_its_former_keywords() -> None:
    messages = []
    with deprecated("Profiler(most=)"), deprecated("Profiler(told=)"):
        profiler = Profiler([], {}, [1], most=2, told=messages.append)
    profiler._report_progress("first")
    with deprecated("Profiler(most=)"):
        dataclasses.replace(profiler, told=Profiler.told)._report_progress("second")
    assert (profiler.camera_limit, messages) == (2, ["first"])
    with deprecated("Profiler(told=)"):
        assert dataclasses.replace(profiler, most=4).camera_limit == 4


def test_resolutions_are_fitted_together_with_the_former_keyword() -> None:
    run = ResourceUse(streams=1, fps=5, cpu=0.1, memory=10**8, accelerator=0.0, eta=1.0)
    resolution = ResolutionProfile.of((640, 360), 10.0, (run,))
    with deprecated("ResolutionProfile.together(found=)"):
        assert ResolutionProfile.together(found=[resolution]) == (resolution,)
