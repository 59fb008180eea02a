"""Edits, refusals and slow builds in any order. The accelerator's compiler is a mock."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from edgesdk import start_node
from edgesdk.config import load_config
from edgesdk.config.time_zones import use_time_zone
from edgesdk.errors import EdgeError
from edgesdk.models import ModelRegistry
from edgesdk.node.watch_editor import WatchEditor
from edgesdk.runtime.management.inputs import FILE
from edgesdk.runtime.models.builds.device_builds import StillBuilding
from edgesdk.support.background import advance_loop_time
from tests.runtime.models.mock_compiler import compiler  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

SCENE = "synthetic:?width=128&height=96&fps=5"
PROGRAM = """
import time
import edgesdk as edge

@edge.operator(version=1)
def offset(frame) -> edge.Measurement:
    return edge.Measurement("offset", {"s": time.localtime().tm_gmtoff})

@edge.app(deadline="60s")
def app(camera):
    return camera.apply(offset)
"""


def resume(agent):
    """Waits for the postponed version of the file."""
    agent.reconfigurer.wait(agent.reconfigurer.pending(FILE))


class Owner:
    """Edits the file of one node, whose camera ``door`` is watched and ``yard`` never changes."""

    def __init__(self, folder, cards):
        self.folder = folder
        self.file = folder / "node.toml"
        self.cpu_model = str(cards.cells)
        (folder / "program.py").write_text(PROGRAM)

    def slow_model(self, number, label="bright"):
        """Returns the card of a model that only the compiler runs."""
        original = Path(self.cpu_model)
        card = self.folder / f"slow{number}" / "cells.toml"
        card.parent.mkdir(exist_ok=True)
        text = original.read_text().replace('"onnxruntime"', '"compiler"')
        card.write_text(text.replace("bright", label).replace('name = "cells"', 'name = "slow"'))
        doc_string = b"\x32\x01" + bytes([ord("a") + number])  # gives it another digest
        weights = original.with_suffix(".onnx").read_bytes() + doc_string
        card.with_suffix(".onnx").write_bytes(weights)
        return str(card)

    def write(self, model, *, lines=(), zone="UTC0", more=""):
        shapes = ", ".join(f"{name} = [[0.5, 0.0], [0.5, 1.0]]" for name in lines)
        self.file.write_text(
            f'node = {{ state = "state", cache = "cache", time_zone = "{zone}" }}\n'
            f'cameras.door.uri = "{SCENE}"\ncameras.yard.uri = "{SCENE}&seed=2"\n'
            '[apps.yard]\napp = "program.py:app"\ncameras = ["yard"]\n'
            '[apps.door]\napp = "edgesdk.programs:watch"\ncameras = ["door"]\n'
            f'params = {{ model = "{model}", classes = ["bright"], lines = {{ {shapes} }} }}\n'
            + more
        )

    def start(self, **options):
        self.running = start_node(self.file, **options)
        self.agent = self.running.agent
        self.node = self.running.node
        self.editor = WatchEditor(self.agent, self.running.config_source, None, None)
        return self.running

    def save(self, params):
        edit = {"revision": self.editor.settings("door").revision, "params": params}
        return self.editor.save("door", json.dumps(edit).encode(), "owner")

    def save_lines(self, names):
        return self.save({"lines": {name: [[0.5, 0.0], [0.5, 1.0]] for name in names}})

    def running_state(self):
        return state_of(self.node.config)


def state_of(config):
    params = config.apps["door"].params
    return params["model"], set(params.get("lines", ())), config.node.time_zone


@pytest.fixture
def owner(tmp_path, cards, monkeypatch):
    monkeypatch.setenv("TZ", "UTC0")
    made = Owner(tmp_path, cards)
    made.write(made.cpu_model)
    yield made
    use_time_zone(None)


@pytest.mark.parametrize("failure", ["", "too little memory"])
def test_a_line_that_is_saved_during_a_build_survives(owner, compiler, failure):
    slow_model = owner.slow_model(0)
    with owner.start(buffer_results=False), ThreadPoolExecutor() as pool:
        owner.write(slow_model, more="# a comment\n")
        reloading = pool.submit(owner.running.reload)
        wait_for(lambda: owner.node.reload_awaits_build, "the build")

        owner.save_lines(["gate"])
        assert owner.running_state()[:2] == (owner.cpu_model, {"gate"})

        compiler.failure = failure
        compiler.may_finish.set()
        assert bool(reloading.exception(PATIENCE)) == bool(failure)
        assert owner.running_state()[:2] == (owner.cpu_model if failure else slow_model, {"gate"})
        assert state_of(load_config(owner.file))[:2] == (slow_model, {"gate"})
        assert "# a comment" in owner.file.read_text()
        assert bool(owner.editor.settings("door").refusal) == bool(failure)


def test_a_save_does_not_overwrite_the_lines_of_a_pending_file(owner, compiler):
    with owner.start(buffer_results=False):
        owner.write(owner.slow_model(0), lines=["typed"])
        with pytest.raises(StillBuilding):
            owner.agent.reload(may_postpone=True)
        with pytest.raises(EdgeError, match="awaits an accelerator's build"):
            owner.save_lines(["drawn"])
        assert state_of(load_config(owner.file))[1] == {"typed"}


def test_a_reload_replaces_a_save_that_awaits_a_build(owner, compiler):
    ModelRegistry(owner.folder / "cache").add(owner.slow_model(0, label="forklift"))
    ModelRegistry(owner.folder / "cache").add(owner.cpu_model)
    owner.file.write_text(re.sub(r'model = "[^"]+", ', "", owner.file.read_text()))
    original = owner.file.read_text()
    with owner.start(buffer_results=False), ThreadPoolExecutor() as pool:
        saving = pool.submit(owner.save, {"classes": ["forklift"]})
        wait_for(lambda: owner.node.reload_awaits_build, "the build")
        owner.file.write_text(original)
        owner.running.reload()

        assert saving.result(PATIENCE).params["classes"] == ["bright"]
        assert compiler.was_cancelled.wait(PATIENCE)
        assert owner.file.read_text() == original
        owner.save_lines(["gate"])


def test_an_interrupted_wait_withdraws_the_change(owner, compiler):
    def interrupt(step, part):
        if owner.node.reload_awaits_build:
            raise KeyboardInterrupt

    with owner.start(buffer_results=False):
        owner.write(owner.slow_model(0))
        with pytest.raises(KeyboardInterrupt):
            owner.node.apply(load_config(owner.file), interrupt)
        assert compiler.was_cancelled.wait(PATIENCE)
        assert not owner.node.reload_awaits_build


def test_only_a_reload_reads_an_applications_file(owner):
    with owner.start(buffer_results=False):
        (owner.folder / "program.py").write_text("def unfinished(")
        owner.save_lines(["gate"])
        owner.agent.assign(None)
        with pytest.raises(EdgeError, match=r"program\.py"):
            owner.running.reload()


def test_a_time_zone_is_used_only_from_the_commit_on(owner, compiler):
    isolated = '[apps.own]\napp = "program.py:app"\ncameras = ["door"]\nisolation = "process"\n'
    with owner.start():
        owner.write(owner.cpu_model, zone="EST5", more='[apps.a]\napp = "nothing:a"\n')
        with pytest.raises(EdgeError, match="nothing"):
            owner.agent.verbs()["reload"].answer(None)
        assert os.environ["TZ"] == "UTC0"

        owner.write(owner.slow_model(0), zone="JST-9", more=isolated)
        with pytest.raises(StillBuilding):
            owner.agent.reload(may_postpone=True)
        assert time.localtime().tm_gmtoff == 0

        compiler.may_finish.set()
        resume(owner.agent)
        assert time.localtime().tm_gmtoff == 9 * 3600
        records = (record for record in owner.running.results() if record["app"] == "own")
        outputs = next(record["outputs"] for record in records if record["state"] == "ok")
        assert str(9 * 3600) in str(outputs)


class Model:
    """Predicts what the node runs: its model, lines and time zone, and its assigned cameras."""

    def __init__(self, owner, compiler, rng):
        self.owner = owner
        self.compiler = compiler
        self.rng = rng
        self.applied = self.on_disk = (owner.cpu_model, set(), "UTC0")
        self.pending = None
        self.assigned = set()
        self.has_draft = False
        self.slow_models = 0

    def _write(self, model, more=""):
        lines = self.on_disk[1]
        self.on_disk = model, lines, self.rng.choice(["UTC0", "JST-9", "EST5"])
        self.owner.write(model, lines=sorted(lines), zone=self.on_disk[2], more=more)
        self.has_draft = False

    def _worker(self):
        name = f"own{self.rng.randrange(3)}"
        table = f'[apps.{name}]\napp = "program.py:app"\ncameras = []\nisolation = "process"\n'
        return table if self.rng.random() < 0.2 else ""

    def reload_at_once(self):
        self._write(self.rng.choice([self.owner.cpu_model, self.applied[0]]), self._worker())
        self.owner.agent.reload(may_postpone=True)
        self.applied = self.on_disk
        self.pending = None

    def reload_with_a_build(self):
        self.slow_models += 1
        self._write(self.owner.slow_model(self.slow_models), self._worker())
        with pytest.raises(StillBuilding):
            self.owner.agent.reload(may_postpone=True)
        self.pending = self.on_disk

    def refuse(self):
        fault = self.rng.choice(["[cameras.shed\n", '[apps.a]\napp = "nothing:a"\n'])
        self._write(self.owner.cpu_model, self._worker() + fault)
        self.has_draft = True
        with pytest.raises(EdgeError):
            self.owner.agent.reload(may_postpone=True)

    def save_a_line(self):
        lines = {f"line{self.rng.randrange(1000)}"}
        if self.has_draft:
            with pytest.raises(EdgeError, match="changed on disk"):
                self.owner.save_lines(lines)
            return
        self.owner.save_lines(lines)
        self.applied = self.applied[0], lines, self.applied[2]
        self.on_disk = self.on_disk[0], lines, self.on_disk[2]
        self.pending = self.pending and self.on_disk

    def assign(self):
        self.assigned = set(self.rng.sample(["a", "b"], self.rng.randrange(3)))
        self.owner.agent.assign({"cameras": {name: {"uri": SCENE} for name in self.assigned}})

    def end_the_build(self):
        if self.pending is None:
            return
        self.compiler.failure = self.rng.choice(["", "", "too little memory"])
        self.compiler.may_finish.set()
        try:
            resume(self.owner.agent)
            assert not self.compiler.failure
            self.applied = self.pending
        except EdgeError:
            assert self.compiler.failure
            self.has_draft = True
        self.compiler.may_finish.clear()
        self.pending = None

    def let_time_pass(self):
        advance_loop_time(31)

    def check(self):
        node = self.owner.node
        assert self.owner.running_state() == self.applied
        assert os.environ["TZ"] == self.applied[2]
        assert node.config.cameras.keys() == {"door", "yard"} | self.assigned

        pending = node.reconfigurer.pending(FILE)
        assert (pending is None) == (self.pending is None)
        assert len(node.model_manager.builds.in_progress()) == (pending is not None)
        assert node.model_manager.models.keys() == node.plan.models.keys()
        configs = [node.config] if pending is None else [node.config, pending.spec.config]
        wanted = {name for config in configs for name in config.apps if name.startswith("own")}
        assert {app.name for app in node._workers._loaded.values()} == wanted


@pytest.mark.parametrize("seed", range(8))
def test_the_node_runs_the_accepted_edits_in_any_order(owner, compiler, seed):
    rng = random.Random(seed)
    model = Model(owner, compiler, rng)
    steps = [model.reload_at_once, model.refuse, model.assign, model.let_time_pass]
    steps += [model.reload_with_a_build, model.save_a_line, model.end_the_build] * 2

    with owner.start(buffer_results=False):
        yard = owner.node.feeds["yard"]
        pipeline = yard.pipeline
        for _ in range(rng.randint(15, 25)):  # so that it stops in any state
            rng.choice(steps)()
            model.check()
            assert (owner.node.feeds["yard"], yard.pipeline) == (yard, pipeline)

    node = owner.node
    assert not node.model_manager.models
    assert not node.model_manager.builds.in_progress()
    assert not node._workers._loaded
