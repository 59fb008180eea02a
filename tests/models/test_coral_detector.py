"""The catalogue's model for a Coral. libedgetpu and the model's two files are mocks."""

import hashlib
import shlex

import numpy as np
import pytest
from flatbuffers import flexbuffers

import edgesdk as edge
from edgesdk.inference import attached
from edgesdk.models import ModelRegistry
from edgesdk.models import registry as registry_module
from edgesdk.models.choices import ClusterChoice
from edgesdk.models.lookup import chooser
from edgesdk.models.remote import MIRROR_VARIABLE
from edgesdk.models.requirements import CORAL_DETECTOR
from edgesdk.node.diagnostics.idle_accelerators import accelerator_warnings
from edgesdk.testing.models import TfliteWriter
from tests.backends import edgetpu
from tests.models.test_choices import CAR, PERSON, install, run

CORAL = attached.AttachedAccelerator("Coral Edge TPU", "coral", ("coral",))
POSTPROCESS = "TFLite_Detection_PostProcess"


def mock_detector(*, compiled):
    """Has MobileDet's interface, and always finds the ids 0 (person), 17 (dog) and 11 (unused)."""
    scores = np.zeros((1, 3, 91), np.float32)
    scores[0, [0, 1, 2], [1, 18, 12]] = 0.9, 0.8, 0.7
    anchors = np.array([[0.5, x, 0.4, 0.2] for x in (0.2, 0.5, 0.8)], np.float32)
    writer = TfliteWriter()
    image = writer.tensor("image", [1, 320, 320, 3], "uint8", (1 / 128, 128))
    codes = writer.constant("codes", np.full((1, 3, 4), 255 * compiled, np.float32))
    if compiled:
        inverted = writer.tensor("inverted", [1, 3, 4])
        writer.operator("edgetpu-custom-op", [codes], [inverted])
        codes = inverted

    shapes = {"": [1, 3, 4], ":1": [1, 3], ":2": [1, 3], ":3": [1]}
    outputs = [writer.tensor(POSTPROCESS + suffix, shape) for suffix, shape in shapes.items()]
    inputs = [codes, writer.constant("scores", scores), writer.constant("anchors", anchors)]
    writer.operator(POSTPROCESS, inputs, outputs)
    options = {"max_detections": 3, "max_classes_per_detection": 1, "num_classes": 90}
    options |= {"nms_score_threshold": 0.0, "nms_iou_threshold": 0.5}
    options |= {"y_scale": 10.0, "x_scale": 10.0, "h_scale": 5.0, "w_scale": 5.0}
    writer._operators[-1].customOptions = list(flexbuffers.Dumps(options))
    return writer.finish([image], outputs)


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    """Holds the mock files, and gives the catalogue's card their digests."""
    folder = tmp_path / "mirror"
    folder.mkdir()
    card = ModelRegistry(tmp_path).resolve(CORAL_DETECTOR)
    text = card.path.read_text()
    for variant in card.variants:
        data = mock_detector(compiled=variant.backend == "coral")
        (folder / variant.file).write_bytes(data)
        text = text.replace(variant.sha256, hashlib.sha256(data).hexdigest())
    copy = folder / card.path.name
    copy.write_text(text)
    paths = [copy if path == card.path else path for path in registry_module.card_paths()]
    monkeypatch.setattr(registry_module, "card_paths", lambda: paths)
    monkeypatch.setenv(MIRROR_VARIABLE, str(folder))
    return folder


@pytest.fixture
def plugged(monkeypatch):
    accelerators = [CORAL]
    monkeypatch.setattr(chooser, "attached_accelerators", lambda backends: accelerators)
    return accelerators


def test_without_a_coral_it_is_not_chosen_and_nothing_is_probed(tmp_path, monkeypatch):
    monkeypatch.setattr(attached, "_ROOT", tmp_path)
    monkeypatch.delattr(attached, "_examine")
    registry = install(tmp_path, CORAL_DETECTOR)
    default = registry.resolve(PERSON)
    assert default.name == "yolox-nano"
    assert registry.resolve(CORAL_DETECTOR).classes == default.classes


def test_only_a_new_requirement_takes_it(tmp_path, mirror, plugged, in_process):
    registry = install(tmp_path, "yolox-s")
    plugged.clear()
    assert run(registry, PERSON) == "yolox-s"
    plugged.append(CORAL)
    assert run(registry, PERSON) == "yolox-s"
    assert run(registry, CAR) == CORAL_DETECTOR

    (warning,) = accelerator_warnings(plugged, [registry.resolve(PERSON)], registry)
    assert in_process(*shlex.split(warning.partition(": edgesdk ")[2]))[0] == 0
    assert not accelerator_warnings(plugged, [registry.resolve(PERSON)], registry)


@pytest.mark.parametrize("installed", ["yolox-nano", "person-ssdlite"])
def test_offline_it_falls_back_with_the_reason(tmp_path, monkeypatch, plugged, installed):
    monkeypatch.setenv(MIRROR_VARIABLE, "/dev/null")
    obtained = install(tmp_path, installed).obtain(PERSON)
    assert obtained.card.name == installed
    assert "the model for the Coral, is unavailable" in obtained.fallback
    assert f"{installed} is used instead" in obtained.fallback


@pytest.mark.parametrize(
    ("missing", "expected"),
    [("none", CORAL_DETECTOR), ("*process.tflite", CORAL_DETECTOR), ("*.tflite", "yolox-s")],
)
def test_it_wins_over_a_peers_model_if_available(tmp_path, mirror, plugged, missing, expected):
    for file in mirror.glob(missing):
        file.unlink()
    cluster = ClusterChoice(lambda text: "yolox-s", lambda card: True, lambda card: True)
    with ModelRegistry(tmp_path).choosing(cluster=cluster) as resolve:
        assert resolve(PERSON).name == expected


@pytest.mark.parametrize(
    ("runnable", "expected"),
    [((), CORAL_DETECTOR), (("ssd", "yolox"), CORAL_DETECTOR), (("yolox",), "yolox-nano")],
)
def test_a_peer_takes_it_unless_it_runs_only_another_model(tmp_path, runnable, expected):
    cluster = ClusterChoice(
        lambda text: CORAL_DETECTOR, lambda card: card.name.startswith(runnable), lambda card: False
    )
    with ModelRegistry(tmp_path).choosing(cluster=cluster) as resolve:
        assert resolve(PERSON).name == expected


@pytest.mark.slow
def test_a_coral_without_its_library_is_reported(tmp_path, monkeypatch, in_process):
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/apex_7").touch()
    monkeypatch.delenv("EDGESDK_BACKENDS", raising=False)
    monkeypatch.setattr(attached, "_ROOT", tmp_path)
    _, _, errors = in_process("init", "--no-test", "ring:door")
    report = edge.check_node(tmp_path / "node.toml")
    assert CORAL_DETECTOR not in report.models
    for text in errors, str(report.warnings):
        assert "Coral Edge TPU runs none" in text
        assert "install libedgetpu1-std" in text
    assert not attached.attached_accelerators(["openvino"])


@pytest.mark.slow
def test_a_requirement_runs_on_the_coral(tmp_path, monkeypatch, mirror):
    edgetpu.build(tmp_path)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    monkeypatch.setenv("EDGETPU_LOG", str(tmp_path / "log"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("EDGESDK_BACKENDS", "coral")

    @edge.app(deadline="60s")
    def objects(camera):
        return {"found": camera.detect(PERSON)}

    (result,) = edge.run(objects, [np.zeros((240, 320, 3), np.uint8)])
    assert list(result["found"].labels) == ["person", "dog"]
    assert "device=usb:0" in (tmp_path / "log").read_text()
