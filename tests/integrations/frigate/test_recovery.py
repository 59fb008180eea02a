"""The pool reports a wrong Frigate configuration, and recovers from it and from a full disk."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import onnx
import pytest
from onnx import helper

from edgesdk.errors import ModelError
from edgesdk.integrations.frigate.cards import InputForm, VariantFile, likely_form
from edgesdk.integrations.frigate.config import read_frigate_config
from edgesdk.integrations.frigate.models import FrigateModels, write_if_changed
from edgesdk.integrations.frigate.settings import settings_for
from edgesdk.models import ModelRegistry
from edgesdk.models.signature import Signature, TensorShape
from tests.backends import chips
from tests.integrations.frigate.test_server import (
    BOXES,
    Client,
    Served,
    label_of,
    red,
    serving,
    yolo,
)
from tests.waiting import wait_for


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setattr("edgesdk.integrations.frigate.bindings._REVIEW_S", 0.05)
    with serving(tmp_path, f"ipc://{tmp_path}/socket") as started:
        yield started


@pytest.mark.slow
def test_a_wrong_model_type_is_explained_and_its_correction_is_accepted(served: Served) -> None:
    image = red(0.8)
    header = {"shape": list(image.shape), "dtype": "float32", "model_type": "ssd"}
    with closing(Client(served.endpoint)) as client:
        assert client.upload("yolo.onnx", yolo(2))
        wait_for(
            lambda: client.ask(header, image.tobytes()) and "model_type" in served.blind(),
            "the remedy",
        )
    with closing(Client(served.endpoint)) as client:
        assert client.upload("yolo.onnx", yolo(2))
        assert label_of(client) == 2


@pytest.mark.slow
def test_an_unpredicted_format_is_remembered_once_it_has_worked(served: Served) -> None:
    models = served.node.registry
    with closing(Client(served.endpoint)) as client:
        assert client.upload("yolo.onnx", yolo(2))
        wait_for(lambda: client.detect(red(0.8) * 255).any(), "a result")
        form = wait_for(lambda: FrigateModels(models)["yolo.onnx"].form, "the record")
        assert form.scale == 1


@pytest.mark.slow
def test_a_model_that_loads_but_fails_on_every_request_stays_reported(served: Served) -> None:
    model = onnx.load_from_string(yolo(2))
    model.graph.output.append(helper.make_tensor_value_info("scores", 1, [1, 84, BOXES]))
    with closing(Client(served.endpoint)) as client:
        assert client.upload("auxiliary.onnx", model.SerializeToString())
        assert label_of(client) is None
        for _ in range(12):  # until the request is no longer a recent one
            served.servers.pool.poll()
        assert "is not of the configured type" in served.blind()


def test_a_detector_with_a_long_timeout_is_still_made_to_upload(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a response that comes after its timeout makes Frigate repeat the handshake."""
    monkeypatch.setattr("edgesdk.integrations.frigate.server._UNKNOWN_MODEL_NS", 10**7)
    served.servers.detection.no_default = "the model for HTTP clients is not available"
    with closing(Client(served.endpoint)) as client:
        for least_s in (0.01, 0.02, 0.04, 0.08):
            began = time.monotonic()
            client.detect(np.zeros((1, 8, 8, 3), np.uint8))
            assert time.monotonic() - began >= least_s
    assert served.blind() == "none of the last requests was answered"


@pytest.mark.slow
def test_a_known_model_needs_no_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def upload() -> str:
        models = FrigateModels(ModelRegistry(tmp_path))
        models.keep("yolo.onnx", received := models.store("yolo.onnx", yolo(2)))
        return models.card("yolo.onnx", models.expected_form(received)).name

    def full(*_: Any) -> NoReturn:
        raise ModelError("no space left on device")

    before = upload()
    for name in ("models.registry.publish", "integrations.frigate.models.write_atomically"):
        monkeypatch.setattr(f"edgesdk.{name}", full)
    assert upload() == before


def test_the_pool_and_a_command_may_write_one_file_at_once(tmp_path: Path) -> None:
    contents = [bytes([number]) * 1000 for number in range(40)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda data: write_if_changed(tmp_path / "card", data), contents))
    assert [file.read_bytes() in contents for file in tmp_path.iterdir()] == [True]


@pytest.mark.slow
def test_the_configured_size_applies_only_to_a_file_that_hides_its_own(tmp_path: Path) -> None:
    (tmp_path / "config.yml").write_text(
        "detectors: {h: {type: hailo8l}}\n"
        "model: {path: /config/own, model_type: yolo-generic, width: 640, height: 384}\n"
    )
    registry = ModelRegistry(tmp_path / "cache")
    settings_for(read_frigate_config(tmp_path), registry)
    models = FrigateModels(registry)
    models.keep("own", compiled := models.store("own", chips.hef(b"", 3)))
    assert models.expected_form(compiled) == InputForm("yologeneric", 384, 640, False, "uint8", 1)
    models.keep("own", replaced := models.store("own", yolo(2)))
    assert models.expected_form(replaced)[1:3] == (96, 96)


@pytest.mark.parametrize(("columns", "model_type"), [(84, "yologeneric"), (85, "yolox")])
def test_a_transposed_yolo_is_not_taken_for_yolox(columns: int, model_type: str) -> None:
    image = TensorShape("images", (1, 3, 320, 320), "float32")
    signature = Signature((image,), (TensorShape("rows", (1, 2100, columns), "float32"),))
    assert likely_form(VariantFile("model.onnx", ".onnx", "", signature)).model_type == model_type


@pytest.mark.parametrize(("version", "is_old"), [("0.16-0", True), (0.14, True), ("0.17-0", False)])
def test_a_frigate_without_the_zmq_detector_must_be_upgraded(
    tmp_path: Path, version: object, is_old: bool
) -> None:
    (tmp_path / "config.yml").write_text(f"cameras: {{}}\nversion: {version}\n")
    settings = settings_for(read_frigate_config(tmp_path), ModelRegistry(tmp_path / "cache"))
    assert any("upgrade Frigate" in obstacle for obstacle in settings.obstacles) == is_old
