"""A model is all of its files: they are hashed, linked, downloaded and sent to peers together."""

import hashlib

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.cluster.models.stream import ModelStream, unpacked
from edgesdk.errors import DigestMismatch, ModelInvalid, ModelNotFound
from edgesdk.inference import ModelFile, discover, open_session
from edgesdk.inference.model_file import fingerprint, model_files
from edgesdk.models import ModelRegistry, load_card
from edgesdk.models.drafting.card_draft import draft_card
from tests.models.file_server import file_server
from tests.models.tiny_detector import CLASSES, LAYOUTS, write_detector

EXTERNAL = [layout for layout, options in LAYOUTS.items() if options]


@pytest.fixture
def registry(tmp_path):
    return ModelRegistry(tmp_path / "cache")


def class_found_by(card, backend_name="onnxruntime", after_loading=lambda: None):
    backend = next(entry.backend for entry in discover() if entry.name == backend_name)
    session = open_session(backend, card.model_file(card.variants[0]))
    try:
        after_loading()
        rows = session.infer({"images": np.zeros((1, 3, 64, 64), np.float32)})["output0"]
    finally:
        session.unload()
    return CLASSES[rows[0, 4:, 0].argmax()]


def write_card(model, sha256, more=""):
    text = draft_card(model).text.replace(f'{fingerprint(model)}"', f'{sha256}"\n{more}')
    card = model.with_name("site.card.toml")
    card.write_text(text)
    return card


def card_of_release_04(model):
    return write_card(model, hashlib.sha256(model.read_bytes()).hexdigest())


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["onnxruntime", "openvino"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_model_loads_by_its_path_and_follows_retraining(registry, tmp_path, layout, backend):
    pytest.importorskip(backend)
    digests = set()
    for label in CLASSES:
        card = registry.resolve(str(write_detector(tmp_path / "site.onnx", label, layout)))
        assert class_found_by(card, backend) == label
        digests.add(card.digest)
    assert len(digests) == 2


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["onnxruntime", "openvino"])
def test_a_loaded_model_keeps_its_weights_when_it_is_exported_again(registry, tmp_path, backend):
    pytest.importorskip(backend, minversion="1.24" if backend == "onnxruntime" else None)
    model = write_detector(tmp_path / "site.onnx", "person")
    card = registry.resolve(str(model))
    assert class_found_by(card, backend, lambda: write_detector(model, "helmet")) == "person"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_its_files_are_those_that_the_exporter_wrote(tmp_path, layout):
    model = write_detector(tmp_path / "site.onnx", "person", layout)
    assert set(model_files(model)) == {path for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_a_card_of_release_04_loads_and_tells_retrained_weights_apart(registry, tmp_path):
    model = write_detector(tmp_path / "site.onnx", "person")
    card = registry.add(card_of_release_04(model))
    before = registry.resolve("site").digest
    assert registry.resolve(str(model)).path == card.path
    assert registry.resolve(f"sha256:{card.variants[0].sha256[:12]}").path == card.path

    write_detector(model, "helmet")

    assert registry.resolve("site").digest != before
    assert class_found_by(registry.resolve("site")) == "helmet"


@pytest.mark.slow
def test_a_drafted_card_refuses_other_weights(tmp_path):
    model = write_detector(tmp_path / "site.onnx", "person")
    card = load_card(write_card(model, fingerprint(model)))
    write_detector(model, "helmet")
    with pytest.raises(DigestMismatch):
        card.check_file(card.variants[0])


@pytest.mark.slow
@pytest.mark.parametrize("layout", EXTERNAL)
@pytest.mark.parametrize("is_of_release_04", [False, True])
def test_it_travels_to_a_peer(registry, tmp_path, layout, is_of_release_04):
    model = write_detector(tmp_path / "sender" / "site.onnx", "helmet", layout)
    card = registry.resolve(str(card_of_release_04(model) if is_of_release_04 else model))
    ModelStream.from_card(card).save(tmp_path / "stream")

    received = unpacked(tmp_path / "stream", tmp_path / "receiver", card.digest)

    assert class_found_by(received) == "helmet"


@pytest.mark.slow
@pytest.mark.parametrize("layout", EXTERNAL)
def test_its_weights_are_downloaded_from_beside_it(registry, tmp_path, layout, monkeypatch):
    monkeypatch.delenv("EDGESDK_MODEL_MIRROR", raising=False)
    model = write_detector(tmp_path / "publisher" / "site.onnx", "helmet", layout)
    with file_server() as server:
        for file in model_files(model):
            name = str(file.relative_to(model.parent)).replace(" ", "%20")
            server.files[f"/v1/{name}"] = file.read_bytes()
        imported = registry.resolve(f"{server.url}/v1/site.onnx")
        assert class_found_by(imported) == "helmet"

        (tmp_path / "elsewhere").mkdir()
        (tmp_path / "elsewhere" / "card.toml").write_bytes(imported.path.read_bytes())
        card = load_card(tmp_path / "elsewhere" / "card.toml")
        registry.pull([card])
    assert class_found_by(card) == "helmet"


def test_missing_weights_are_named(tmp_path):
    write_detector(tmp_path / "site.onnx", "person")
    (tmp_path / "site.onnx.data").unlink()

    @edge.app
    def site(camera):
        return camera.detect(tmp_path / "site.onnx")

    with pytest.raises(ModelNotFound, match=r"site\.onnx\.data: no such file"):
        edge.compile_applications([(site, "door")], ModelRegistry(tmp_path / "cache").resolve)


@pytest.mark.parametrize("location", [b"../secret.data", b"/a/secret.data"])
def test_weights_outside_its_folder_are_not_read(tmp_path, location):
    model = write_detector(tmp_path / "site.onnx", "person")
    model.write_bytes(model.read_bytes().replace(b"site.onnx.data", location))
    with pytest.raises(ModelInvalid, match="has weights outside its folder"):
        ModelFile.of(model)


def test_a_damaged_file_is_left_to_the_runtime(tmp_path):
    data = write_detector(tmp_path / "site.onnx", "person").read_bytes()
    for length in range(0, len(data) - 11, 7):
        model = tmp_path / f"{length}.onnx"
        model.write_bytes(data[:length] + b"\xff" * 11)
        assert model_files(model) in [(model,), (model, tmp_path / "site.onnx.data")]
