"""Models that travel with a deployment, between real nodes that each have their own cache."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from edgesdk import deployment
from edgesdk.cluster.models.pinned import PinnedModels, upload_model
from edgesdk.cluster.models.stream import CHUNK_BYTES, ModelStream
from edgesdk.config import Config
from edgesdk.deployment import DeploymentReport
from edgesdk.deployment.records import NEEDS_PINS, Release
from edgesdk.errors import DigestMismatch, ModelNotFound, ProgramError
from edgesdk.models import ModelRegistry, load_card
from edgesdk.models.registry import pin_of
from edgesdk.runtime import programs
from tests.cluster.models.test_sync import Node, a_model
from tests.deployment.test_rollout import Site, states
from tests.models.conftest import build_onnx
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APP = """
from pathlib import Path
import edgesdk as edge

@edge.app(deadline="30s")
def sort(camera):
    return camera.classify({})
"""
CARD = """
schema = 1
name = "{name}"
task = "classify"
labels = ["0", "1", "2"]
variants = [{{file = "net.onnx", backend = "onnxruntime"}}]
inputs = [{{shape = [1, 3, 64, 64]}}]
"""


def write_model(folder: Path, best: int, name: str = "net") -> Path:
    """Writes net.onnx, which always answers *best*, and returns its card."""
    folder.mkdir(exist_ok=True)
    build_onnx(folder / "net.onnx", {"scores": np.eye(3, dtype=np.float32)[[best]]})
    (folder / "net.toml").write_text(CARD.format(name=name))
    return folder / "net.toml"


class ModelSite(Site):
    @property
    def source(self) -> Path:
        return self.folder / "source"

    def config(self, name: str, more: str = "", *, programs: bool = True) -> Config:
        config = super().config(name, more, programs=programs)
        cache = str(self.folder / name / "cache")
        return msgspec.structs.replace(
            config, node=msgspec.structs.replace(config.node, cache=cache)
        )

    def registry(self, name: str) -> ModelRegistry:
        return ModelRegistry(self.folder / name / "cache")

    def program(self, model: str, file: str = "sort.py") -> str:
        """*model* is a Python expression."""
        (self.source / file).write_text(APP.format(model))
        return f"{self.source / file}:sort"

    def deploy_with(self, model: str, file: str = "sort.py") -> DeploymentReport:
        report = deployment.deploy(self.connect(), self.program(model, file), watch=0)
        assert report.complete, report.nodes
        return report

    def wait_for_label(self, name: str, label: int, camera: str = "door") -> None:
        def has_it() -> bool:
            stream = self.nodes[name].node.result_streams.get(("sort", camera))
            output: Any = stream and stream.last_outputs.get("output")
            return bool(output) and output["items"][0]["label_id"] == label

        wait_for(has_it, f"class {label} from {name}/{camera}")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModelSite]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "administrator"))
    monkeypatch.setenv("EDGESDK_BACKENDS", "onnxruntime")
    made = ModelSite(tmp_path)
    yield made
    for node in made.nodes.values():
        node.close()


@pytest.mark.parametrize("value", ["./net.toml", "net.toml@64x64"])
def test_a_model_in_a_parameter_is_found_in_the_working_directory(site, monkeypatch, value) -> None:
    write_model(site.folder / "elsewhere", 1)
    (site.source / "sort.py").write_text(
        APP.format("model").replace("(camera)", "(camera, *, model)")
    )
    site.start("a")
    monkeypatch.chdir(site.folder / "elsewhere")

    address, params = f"{site.source}/sort.py:sort", {"model": value}
    assert deployment.deploy(site.connect(), address, params=params, watch=0).complete

    site.wait_for_label("a", 1)


def test_a_named_model_survives_catch_up_retraining_restart_and_rollback(site: ModelSite) -> None:
    ModelRegistry().add(write_model(site.source, 0))
    for name in "ab":
        site.registry(name).add(write_model(site.folder / "namesake", 2))
    site.start("a")
    first = site.deploy_with("'net'")
    assert first.models == {"net": ModelRegistry().resolve("net").digest}
    site.wait_for_label("a", 0)

    write_model(site.source, 1)
    second = site.deploy_with("'net'")
    assert (second.version, states(second)[0]) == (first.version, "updated")
    site.wait_for_label("a", 1)
    assert states(site.deploy_with("'net'"))[0] == "unchanged"
    assert deployment.list_applications(site.connect()).applications[0].models == second.models

    shutil.rmtree(site.source)
    site.start("b")
    site.wait_for_label("b", 1)
    assert deployment.rollback(site.connect(), "sort", watch=0).complete
    site.wait_for_label("b", 0)  # a version that it never ran

    for name in "ab":
        site.nodes.pop(name).close()
    site.start("b")
    site.wait_for_label("b", 0)
    assert site.registry("b").resolve("net").directory == site.folder / "namesake"


def test_files_beside_a_program_travel_whatever_their_size(site: ModelSite) -> None:
    site.start("a")
    write_model(site.source, 1)
    report = site.deploy_with("'./net.onnx@64x64'")
    assert list(report.files) == ["sort.py"]
    site.wait_for_label("a", 1)

    write_model(site.source, 2)
    with (site.source / "net.onnx").open("ab") as file:  # an unknown protobuf field of 32 MiB
        file.write(b"\xfa\x7f\x80\x80\x80\x10" + bytes(programs.MAX_ZIP_BYTES // 2))
    report = site.deploy_with("Path(__file__).with_name('net.toml')", "__main__.py")
    assert report.left_out == {"net.onnx": "uploaded separately, as a model"}
    site.wait_for_label("a", 2)


def test_each_camera_may_have_its_own_model(site: ModelSite) -> None:
    site.start("a")
    write_model(site.source / "door", 1)
    write_model(site.source / "yard", 2)
    report = site.deploy_with("f'{camera.name}/net.toml'")
    assert (len(report.models), report.model_warnings) == (2, {})
    site.wait_for_label("a", 1)
    site.wait_for_label("a", 2, "yard")


def test_a_release_that_lost_its_pins_does_not_run() -> None:
    release = Release(version="0" * 64, size=0, address=f"{NEEDS_PINS}module:app")
    with pytest.raises(ProgramError, match="dropped the models"):
        release.program_address()


def test_a_named_better_model_is_left_to_the_node_that_runs_it(site: ModelSite) -> None:
    address = site.program("'own'")
    detector = "camera.detect(['yolox-s', 'yolox-nano'])"
    (site.source / "sort.py").write_text(APP.replace("camera.classify({})", detector))
    report = deployment.preview(address)
    assert list(report.models) == ["yolox-nano"]
    assert "one node must have" in report.model_warnings["yolox-s"]


def test_a_dry_run_says_what_is_pinned_and_what_is_left_to_the_nodes(
    site: ModelSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    ModelRegistry().add(write_model(site.folder / "own", 0, "own"))
    models = "'yolox-nano'", "'classify, has class 2'", "'detect'", "'unknown'", "'/no/card.toml'"
    address = site.program("'own'")
    streams = ", ".join(f"'{i}': camera.classify({model})" for i, model in enumerate(models))
    (site.source / "sort.py").write_text(APP.replace("camera.classify({})", f"{{{streams}}}"))
    report = deployment.preview(address)
    assert sorted(report.models) == ["own", "yolox-nano"]
    assert sorted(report.model_warnings) == ["/no/card.toml", "detect", "unknown"]

    monkeypatch.chdir(site.folder / "own")
    with pytest.raises(ModelNotFound, match=r"sort.py:7: net.onnx: no such file beside sort.py"):
        deployment.preview(site.program("'net.onnx'"))
    with pytest.raises(ModelNotFound, match="outside the application's folder"):
        deployment.preview(site.program("'../own/net.onnx'"))


def pinned_models(folder: Path) -> tuple[PinnedModels, ModelRegistry]:
    node = Node("receiver", ModelRegistry(folder))

    def download(peer: Any, pin: str, file: Path) -> None:
        node.sync.download(peer, pin, file, threading.Event())

    return PinnedModels(node.registry, download, lambda card: True), node.registry


def test_an_upload_resumes_and_a_damaged_one_leaves_nothing(tmp_path: Path) -> None:
    card = load_card(a_model(tmp_path / "source"))
    pin, stream = pin_of(card), ModelStream.from_card(card)
    models, registry = pinned_models(tmp_path / "cache")
    offsets: list[int] = []

    def upload(put: Any) -> None:
        upload_model(pin, stream, put, lambda done, total: offsets.append(done))

    def damaging(body: bytes) -> int:
        return models.put(body[:-1] + bytes([body[-1] ^ (len(body) > CHUNK_BYTES)]))

    def interrupted(body: bytes) -> int:
        if offsets:
            raise KeyboardInterrupt
        return models.put(body)

    with pytest.raises(DigestMismatch, match="arrived damaged"):
        upload(damaging)
    assert not list(registry.pinned_folder("").iterdir())
    offsets.clear()
    with pytest.raises(KeyboardInterrupt):
        upload(interrupted)
    upload(models.put)
    upload(models.put)
    assert offsets == [*range(CHUNK_BYTES, stream.size, CHUNK_BYTES), stream.size]
    assert registry.resolve(f"pinned:{pin}").digest == card.digest


def test_a_damaged_copy_is_replaced_by_the_first_sound_one_of_a_peer(tmp_path: Path) -> None:
    path = a_model(tmp_path / "source")
    pin = pin_of(load_card(path))
    faulty, sound = (Node(name, ModelRegistry(tmp_path / name)) for name in ("faulty", "sound"))
    faulty.change = lambda chunk: msgspec.structs.replace(chunk, data=chunk.data[::-1])
    for peer in faulty, sound:
        peer.registry.add(path)
    models, registry = pinned_models(tmp_path / "cache")
    with pytest.raises(ModelNotFound, match="pinned version of the model boxes"):
        models.fetch(pin, "boxes", [faulty])
    for _ in range(2):
        models.fetch(pin, "boxes", [faulty, sound])
        card = registry.resolve(f"pinned:{pin}")
        assert card.check_file(card.variants[0])
        card.file_of(card.variants[0]).write_bytes(b"damaged on disk")


def test_a_nodes_own_model_is_copied_and_unused_copies_expire(tmp_path: Path) -> None:
    models, registry = pinned_models(tmp_path / "cache")
    pins = []
    for seed in range(3):
        pins.append(pin_of(registry.add(a_model(tmp_path / "source", seed=seed))))
        models.fetch(pins[-1], "boxes", [])
        shutil.rmtree(tmp_path / "source")
    needed, unused, recent = pins
    for pin in needed, unused:
        os.utime(registry.pinned_folder(pin), (0, 0))
    models.prune({needed})
    assert {path.name for path in registry.pinned_folder("").iterdir()} == {needed, recent}


def test_a_pin_covers_a_cards_backends_and_its_backbone(tmp_path: Path) -> None:
    path = write_model(tmp_path, 0)
    card = load_card(path)
    path.write_text(path.read_text().replace("onnxruntime", "openvino"))
    other = load_card(path)
    assert card.digest == other.digest
    assert pin_of(card) != pin_of(other)

    registry = ModelRegistry(tmp_path / "cache")
    registry.add(path)
    backbone = registry.resolve("yolox-nano")
    head = registry.resolve(f"pinned:{pin_of(other)}+{pin_of(backbone)}")
    assert head.backbone is not None
    assert head.backbone.digest == backbone.digest
