"""A node runs without an accelerator that is still building a model, and moves to it later."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import socket
from pathlib import Path

import msgspec
import pytest

import edgesdk as edge
from edgesdk.cli.agent_reloads import AgentReloads
from edgesdk.config import CameraConfig, Config, NodeConfig
from edgesdk.errors import BackendError, EdgeError
from edgesdk.inference import Device
from edgesdk.models.card import load_card
from edgesdk.node.diagnostics.idle_accelerators import IdleAccelerators
from edgesdk.node.host import notify
from edgesdk.runtime import Node
from edgesdk.runtime.models.builds import wait_limits
from edgesdk.runtime.models.builds.markers import builds_in_progress
from edgesdk.runtime.models.loaded_model import AWAITS_DEVICE
from tests.runtime.models.mock_compiler import compiler  # noqa: F401
from tests.waiting import PATIENCE

SCENE = "synthetic:?width=128&height=96&fps=25&seed=3"
ONNX_DOC_STRING = b"\x32\x06better"  # gives a file another digest


@pytest.fixture
def card_for(cards, tmp_path):
    def write(*backends):
        original = Path(cards.cells)
        text = original.read_text().replace('"onnxruntime"', str(list(backends)))
        (tmp_path / "cells.toml").write_text(text)
        (tmp_path / "cells.onnx").write_bytes(original.with_suffix(".onnx").read_bytes())
        return str(tmp_path / "cells.toml")

    return write


def as_another_model(card):
    weights = Path(card).with_suffix(".onnx")
    weights.write_bytes(weights.read_bytes() + ONNX_DOC_STRING)
    return card


def tracking(model, **options):
    @edge.app(deadline="20s", **options)
    def tracked(camera):
        return camera.detect(model).track()

    return tracked


def with_camera(config):
    return msgspec.structs.replace(config, cameras={"cam": CameraConfig(uri=SCENE)})


def backends_of(results):
    steps = [step for result in results if result["state"] == "ok" for step in result["provenance"]]
    return {step["backend"] for step in steps if step["operator"] == "detect"}


def tracker_of(node):
    stages = node.feeds["cam"].pipeline.graph.stages.values()
    return next(stage.step for stage in stages if stage.planned.kind == "track")


@pytest.mark.slow
def test_the_cpu_analyses_until_the_device_takes_over(compiler, card_for, tmp_path, wait_for):
    results = []
    app = tracking(card_for("compiler", "onnxruntime"))
    config = with_camera(Config(node=NodeConfig(cache=str(tmp_path))))
    with Node([app], config=config, on_result=results.append, standing=True) as node:
        wait_for(lambda: backends_of(results) == {"onnxruntime"}, "results from the CPU")
        node.apply(config)
        tracker = tracker_of(node)
        (description,) = wait_for(lambda: builds_in_progress(tmp_path), "the marker")
        assert "building cells for stand-in compiler (compiler) since" in description
        (problem,) = IdleAccelerators(node).problems()
        assert problem.text == f"this node is {description}"

        (interim_model,) = node.model_manager.models.values()
        compiler.may_finish.set()
        wait_for(lambda: not node.executor_pool.executor.has_model(interim_model), "the takeover")
        (port,) = node.feeds["cam"].pipeline.ports.values()
        assert {instance.runs_on for instance in port.model.instances} == {"CPU", "compiler:chip"}
        assert not builds_in_progress(tmp_path)

        result_count = len(results)
        wait_for(lambda: backends_of(results[result_count + 5 :]), "further results")
        assert tracker_of(node) is tracker
    assert "failed" not in {result["state"] for result in results}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backends", "exact"), [(["compiler"], False), (["compiler", "onnxruntime"], True)]
)
def test_frames_fail_with_the_reason_if_nothing_can_stand_in(
    compiler, card_for, wait_for, backends, exact
):
    results = []
    app = tracking(card_for(*backends), exact=exact)
    with Node([app], on_result=results.append, standing=True) as node:
        node.apply(with_camera(node.config))
        wait_for(lambda: AWAITS_DEVICE in str(results), "a failed frame")
        assert node.not_ready() == (f"model 'cells' {AWAITS_DEVICE}",)
        assert not backends_of(results)

        compiler.may_finish.set()
        assert len(wait_for(lambda: backends_of(results), "results")) == 1
        assert not node.not_ready()


@pytest.mark.slow
def test_a_late_failure_of_the_only_device_is_reported(compiler, card_for, wait_for):
    with Node([tracking(card_for("compiler"))], standing=True) as node:
        node.apply(with_camera(node.config))
        compiler.failure = "a layer is not supported"
        compiler.may_finish.set()
        wait_for(lambda: compiler.failure in str(node.not_ready()), "the reason")
        node.apply(node.config)
        assert node.not_ready() == (f"model 'cells' was not loaded: {compiler.failure}",)


@pytest.mark.slow
def test_a_refused_reload_cancels_its_build(compiler, card_for, tmp_path):
    with Node([tracking(card_for("compiler"))], standing=True) as node:
        results = msgspec.structs.replace(node.config.results, out=str(tmp_path))
        with pytest.raises(EdgeError, match=tmp_path.name):
            node.apply(msgspec.structs.replace(with_camera(node.config), results=results))
        assert not node.model_manager.builds.in_progress()
        assert not node.model_manager.remote


@pytest.mark.slow
def test_a_reload_and_a_stop_do_not_wait_for_a_better_model(compiler, card_for, cards, wait_for):
    better_model = as_another_model(card_for("compiler", "onnxruntime"))
    results = []
    app = tracking([better_model, str(cards.cells)])
    with Node([app], {"cam": SCENE}, on_result=results.append, standing=True) as node:
        wait_for(lambda: backends_of(results), "results of the cheaper model")
        node.apply(node.config)
        assert load_card(better_model).digest not in node.model_manager.models
    assert compiler.was_cancelled.wait(PATIENCE)


@pytest.mark.slow
@pytest.mark.parametrize(("uri", "standing"), [(f"{SCENE}&frames=2", True), (SCENE, False)])
def test_a_job_waits_for_the_device(compiler, card_for, uri, standing):
    reports = []

    def finish_after_a_few_reports(step, part):
        reports.append(step)
        if len(reports) > 4:
            compiler.may_finish.set()

    node = Node([tracking(card_for("compiler", "onnxruntime"))], {"cam": uri}, standing=standing)
    try:
        node.start(finish_after_a_few_reports)
        (model,) = node.model_manager.models.values()
        assert len(model.instances) == 2
    finally:
        node.stop()


@pytest.fixture
def gpu_sessions(compiler, monkeypatch):
    """Makes the compiler's device a GPU that builds at once. Holds its sessions by precision."""
    sessions = {}
    real_load = compiler.load

    def load(artifact, device, options):
        sessions[options.precision] = real_load(artifact, device, options)
        return sessions[options.precision]

    monkeypatch.setattr(compiler, "load", load)
    monkeypatch.setattr(compiler, "devices", lambda: [Device("chip", "gpu")])
    compiler.may_finish.set()
    return sessions


def overflow(session, patch):
    real_infer = session.infer

    def infer(inputs):
        return {name: array * float("nan") for name, array in real_infer(inputs).items()}

    patch.setattr(session, "infer", infer)


@pytest.mark.slow
def test_float16_that_overflows_only_on_real_frames_is_replaced(
    gpu_sessions, card_for, tmp_path, monkeypatch, wait_for
):
    results = []
    config = with_camera(Config(node=NodeConfig(cache=str(tmp_path))))
    with Node([tracking(card_for("compiler"))], config=config, on_result=results.append):
        assert gpu_sessions.keys() == {"fast"}
        overflow(gpu_sessions["fast"], monkeypatch)
        wait_for(lambda: "not finite" in str(results), "a failed frame")
        result_count = len(results)
        wait_for(lambda: backends_of(results[result_count:]), "results in float32")
        assert "exact" in gpu_sessions


@pytest.mark.slow
def test_float16_serves_during_its_rebuild_and_stays_if_that_fails(
    compiler, gpu_sessions, card_for, tmp_path, wait_for, caplog
):
    results = []
    app = tracking(card_for("compiler"), exact=True)
    config = with_camera(Config(node=NodeConfig(cache=str(tmp_path))))
    with Node([app], config=config, on_result=results.append) as node:
        compiler.may_finish.clear()
        with pytest.MonkeyPatch.context() as glare:
            overflow(gpu_sessions["fast"], glare)
            wait_for(node.model_manager.builds.in_progress, "the rebuild")
        result_count = len(results)
        wait_for(lambda: backends_of(results[result_count:]), "results in float16")

        compiler.failure = "too little memory"
        compiler.may_finish.set()
        wait_for(lambda: "stays in float16" in caplog.text, "the failed rebuild")
    assert AWAITS_DEVICE not in str(results)

    compiler.failure = ""
    with Node([app], config=config):
        assert gpu_sessions.keys() == {"fast"}


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", ["nothing", "withdrawal", "unfinished edit", "typo"])
def test_a_reload_that_would_blind_a_camera_takes_effect_after_the_build(
    compiler, card_for, cards, tmp_path, wait_for, meanwhile
):
    config_file = tmp_path / "node.toml"

    def configure(model):
        config_file.write_text(
            f'schema = 1\n[cameras.cam]\nuri = "{SCENE}"\n[apps.watch]\n'
            'app = "edgesdk.programs:watch"\n'
            f'params = {{ model = "{model}", classes = ["bright"] }}\n'
        )

    def backends_in_use():
        return {model.spec.backend for model in running.node.model_manager.models.values()}

    configure(cards.cells)
    with edge.start_node(config_file, buffer_results=False) as running:
        reloads = AgentReloads(running, lambda: False)
        configure(as_another_model(card_for("compiler")))
        assert "after an accelerator's build" in reloads.reload()
        assert not reloads.is_due
        assert backends_in_use() == {"onnxruntime"}
        assert not running.node.not_ready()

        if meanwhile == "withdrawal":
            configure(cards.cells)
            assert not reloads.reload()
            assert compiler.was_cancelled.wait(PATIENCE)
            assert not reloads.is_postponed
            return

        if meanwhile == "unfinished edit":
            config_file.write_text(config_file.read_text() + "[cameras.yard]")
        elif meanwhile == "typo":
            config_file.write_text(config_file.read_text().replace('"bright"', '"brihgt"'))
            assert "has errors" in reloads.reload()

        compiler.may_finish.set()
        wait_for(lambda: reloads.is_due, "the build")
        assert not reloads.resume()
        assert backends_in_use() == {"compiler"}
        assert not compiler.was_cancelled.is_set()
        assert not reloads.is_postponed


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_a_draft_of_an_application_does_not_drop_a_postponed_reload(
    compiler, card_for, cards, tmp_path, wait_for, isolation
):
    program = "import edgesdk as edge\n@edge.app\ndef app(camera): return camera.detect({!r})\n"
    program_file = tmp_path / "program.py"
    program_file.write_text(program.format(str(cards.cells)))
    config_file = tmp_path / "node.toml"
    config_file.write_text(
        f'schema = 1\n[cameras.cam]\nuri = "{SCENE}"\n'
        f'[apps.app]\napp = "program.py:app"\nisolation = "{isolation}"\n'
    )

    with edge.start_node(config_file, buffer_results=False) as running:
        reloads = AgentReloads(running, lambda: False)
        program_file.write_text(program.format(as_another_model(card_for("compiler"))) + "\n")
        assert "after an accelerator's build" in reloads.reload()

        program_file.write_text(program_file.read_text() + "def unfinished(")
        compiler.may_finish.set()
        wait_for(lambda: reloads.is_due, "the build")
        assert not reloads.resume()
        (model,) = running.node.model_manager.models.values()
        assert model.spec.backend == "compiler"


@pytest.mark.slow
@pytest.mark.parametrize("is_agent", [False, True])
def test_only_an_agent_starts_without_a_model(compiler, card_for, tmp_path, is_agent):
    config_file = tmp_path / "node.toml"
    config_file.write_text('schema = 1\n[web]\nlisten = "127.0.0.1:0"\n')
    reports = []

    def finish_after_many_reports(step, part):
        reports.append(step)
        if len(reports) > 10:
            compiler.may_finish.set()

    with edge.start_node(
        config_file,
        [tracking(card_for("compiler"))],
        {"cam": SCENE},
        progress=finish_after_many_reports,
        before_start=Node.allow_unserved_start if is_agent else None,
    ) as running:
        assert bool(running.node.not_ready()) == is_agent


@pytest.mark.slow
def test_an_agent_fails_if_nothing_can_run_the_model_that_it_started_without(
    compiler, card_for, tmp_path
):
    config_file = tmp_path / "node.toml"
    config_file.write_text('schema = 1\n[web]\nlisten = "127.0.0.1:0"\n')
    apps = [tracking(card_for("compiler"))]
    with edge.start_node(
        config_file, apps, {"cam": SCENE}, before_start=Node.allow_unserved_start
    ) as running:
        compiler.failure = "a layer is not supported"
        compiler.may_finish.set()
        with pytest.raises(BackendError, match=compiler.failure):
            running.wait(PATIENCE)


def test_a_running_model_is_not_replaced_by_one_that_nothing_runs_yet():
    limits = wait_limits.wait_limits(
        is_running=True,
        has_other_work=True,
        interrupts_stream=True,
        max_cost_ns=1,
    )
    assert limits.must_serve


def test_progress_extends_the_timeout_of_systemd(monkeypatch):
    monkeypatch.setattr(notify, "_EXTENSION_INTERVAL_S", 0.0)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        notify.ServiceManager().starting("building", None)
        assert systemd.recv(100) == b"EXTEND_TIMEOUT_USEC=120000000"
