"""Model files and addresses that an application names directly."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk import load_application
from edgesdk.config import parse_config
from edgesdk.errors import CardError, EdgeError, ModelInvalid, ModelNotFound
from edgesdk.graph import compile_applications
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.drafting import card_draft, direct
from edgesdk.support.model_references import is_address, is_path, states_requirements
from tests.conftest import colours_model
from tests.models.conftest import build_onnx
from tests.models.file_server import file_server
from tests.waiting import wait_for

Run = Callable[..., tuple[int, str, str]]
APP = """
import edgesdk as edge

@edge.app(deadline="30s")
def sort(camera):
    return camera.classify({model!r})
"""


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives each test an empty cache and working directory, and an application's folder."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for name in "cwd", "app":
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "cwd")
    direct._warn_once.cache_clear()


def classifier(path: Path, best: int = 0) -> Path:
    return build_onnx(path, {"scores": np.eye(3, dtype=np.float32)[[best]]})


def card_in(application: edge.Application[Any]) -> ModelCard:
    plan = compile_applications([(application, "camera")], ModelRegistry().resolve)
    return next(op.model for op in plan.operators if op.model is not None)


def card_beside(folder: Path, model: str) -> ModelCard:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "sort.py").write_text(APP.format(model=model))
    return card_in(load_application(f"{folder}/sort.py:sort"))


@pytest.mark.parametrize(
    ("reference", "form"),
    [
        ("yolox-nano", ""),
        ("net.v2", ""),
        ("a.ONNX", "path"),
        ("hats, caps.onnx", "path"),
        ("models/a.engine", "path"),
        ("detect", "requirements"),
        ("detect, has class cat/dog", "requirements"),
        ("https://host/a,b.onnx", "address"),
    ],
)
def test_a_reference_has_one_form(reference: str, form: str) -> None:
    tests = {"path": is_path, "address": is_address, "requirements": states_requirements}
    assert "".join(name for name, test in tests.items() if test(reference)) == form


@pytest.mark.slow
def test_a_file_gets_the_card_of_models_add_and_leaves_no_trace(
    tmp_path: Path,
    in_process: Run,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = classifier(tmp_path / "app" / "net.onnx")
    card = card_in(edge.app(name="sort")(lambda camera: camera.classify(model)))
    assert [file.name for file in model.parent.iterdir()] == ["net.onnx"]
    assert "net" not in [entry.name for entry in ModelRegistry().list()]

    with monkeypatch.context() as patched:  # as in a new process
        patched.setattr(card_draft, "draft_card", None)
        direct._warn_once.cache_clear()
        caplog.clear()
        for _ in range(2):
            assert card_beside(model.parent, "./net.onnx").digest == card.digest
    (warning,) = caplog.messages
    assert "labels (the file has none" in warning
    assert card_beside(model.parent, "net.onnx@32x16").input_size == (32, 16)

    assert in_process("models", "add", str(model))[0] == 0
    assert ModelRegistry().resolve("net").digest == card.digest


@pytest.mark.slow
def test_the_card_follows_edits_of_the_file_its_metadata_and_its_own_card(
    tmp_path: Path, in_process: Run, caplog: pytest.LogCaptureFixture
) -> None:
    model, resolve = classifier(tmp_path / "app" / "net.onnx"), ModelRegistry().resolve
    first = resolve(str(model)).digest
    assert resolve(str(classifier(model, 1))).digest != first
    model.with_name("config.json").write_text('{"id2label": {"0": "r", "1": "g", "2": "b"}}')
    assert resolve(str(model)).classes == ("r", "g", "b")

    assert in_process("models", "add", str(model))[0] == 0
    own_card = model.with_name("net.card.toml")
    own_card.write_text(own_card.read_text().replace('"r"', '"red"'))
    assert resolve(str(model)).classes == ("red", "g", "b")
    card = resolve(str(classifier(model, 2)))
    assert card.classes == ("r", "g", "b")
    assert card.check_file(card.variants[0])
    assert "net.card.toml is not used" in caplog.text


@pytest.mark.slow
def test_a_relative_path_is_searched_in_the_working_directory_then_beside_the_application(
    tmp_path: Path,
) -> None:
    def folder_of(card: ModelCard) -> Path:
        return card.file_of(card.variants[0]).resolve().parent

    app, deployed = tmp_path / "app", tmp_path / "deployed" / ("a" * 64)
    with pytest.raises(ModelNotFound, match=r"sort.py:6: .*no such file in .*cwd or in .*app"):
        card_beside(app, "./net.onnx")
    classifier(app / "net.onnx")
    assert folder_of(card_beside(app, "./net.onnx")) == app
    classifier(Path("net.onnx"), 1)
    assert folder_of(card_beside(app, "./net.onnx")) == Path.cwd()

    without_file: dict[str, Any] = {}
    exec(APP.format(model="net.onnx"), without_file)
    assert folder_of(card_in(without_file["sort"])) == Path.cwd()

    with pytest.raises(ModelNotFound, match="does not search the working directory"):
        card_beside(deployed, "net.onnx")
    with pytest.raises(ModelNotFound, match="outside the application's folder"):
        card_beside(deployed, "./x/../../../app/net.onnx")
    classifier(deployed / "net.onnx")
    assert folder_of(card_beside(deployed, "net.onnx")) == deployed


@pytest.mark.slow
def test_isolated_applications_use_their_own_files_and_reload_edited_ones(tmp_path: Path) -> None:
    text = 'node.state = "state"\ncameras.door.uri = "synthetic:?width=64&height=64&fps=20"\n'
    for best, name in enumerate(["a", "b"]):
        (tmp_path / name).mkdir()
        (tmp_path / name / "sort.py").write_text(APP.format(model="./net.onnx"))
        classifier(tmp_path / name / "net.onnx", best)
        text += f'apps.{name} = {{app = "{name}/sort.py:sort", isolation = "process"}}\n'
    config = parse_config(text, directory=tmp_path)

    def labels() -> list[str]:
        outputs = (node.node.result_streams[name, "door"].last_outputs for name in "ab")
        return [output["output"]["items"][0]["label"] for output in outputs if output]

    with edge.start_node(config, buffer_results=False) as node:
        wait_for(lambda: labels() == ["0", "1"], "results of both models")
        classifier(tmp_path / "a" / "net.onnx", 2)
        assert node.reload(config).apps_changed == ["a"]
        wait_for(lambda: labels() == ["2", "1"], "results of the edited model")


@pytest.mark.slow
def test_an_address_is_downloaded_once_and_then_needs_no_network(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    listing = {"sha": "a" * 40, "siblings": [{"rfilename": "model.onnx"}]}
    with file_server() as mock_hub:
        monkeypatch.setenv("HF_ENDPOINT", mock_hub.url)
        mock_hub.files["/api/models/me/net/revision/main"] = json.dumps(listing).encode()
        mock_hub.files[f"/me/net/resolve/{'a' * 40}/model.onnx"] = colours_model()
        mock_hub.files["/net.onnx?key=secret"] = colours_model()
        addresses = "hf://me/net", f"{mock_hub.url}/net.onnx?key=secret"
        cards = [ModelRegistry().resolve(address) for address in addresses]
        shutil.rmtree(cards[0].directory)
        assert ModelRegistry().resolve(addresses[0]).digest == cards[0].digest
        mock_hub.requests.clear()
        direct._warn_once.cache_clear()
        caplog.clear()
        assert [ModelRegistry().resolve(a).digest for a in addresses] == [c.digest for c in cards]
        assert not mock_hub.requests
    assert len(caplog.messages) == 2
    assert "secret" not in caplog.text
    assert "net" not in [entry.name for entry in ModelRegistry().list()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "error", "message"),
    [
        ("best.pt", ModelInvalid, "yolo export model=best.pt format=onnx"),
        ("./yolo11n.pt", ModelInvalid, "yolo export model=yolo11n.pt format=onnx"),
        ("microsoft/resnet-50", ModelNotFound, "hf://microsoft/resnet-50"),
        ("./", ModelNotFound, "a folder"),
        ("damaged.onnx", ModelInvalid, "damaged.onnx"),
        ("text.onnx", CardError, "an image is expected.*edgesdk models add text.onnx"),
    ],
)
def test_an_unusable_model_is_explained(
    reference: str, error: type[EdgeError], message: str
) -> None:
    Path("best.pt").write_bytes(b"PK")
    Path("damaged.onnx").write_bytes(b"\x08 no model")
    build_onnx(Path("text.onnx"), {"scores": np.ones((1, 3), np.float32)}, shape=(1, 7))
    for _ in range(2):  # also from the cache
        with pytest.raises(error, match=message):
            ModelRegistry().resolve(reference)
