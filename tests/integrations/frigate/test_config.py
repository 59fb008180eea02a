"""The settings that ``serve --frigate-config`` prints for Frigate's usual configurations."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
import yaml

from edgesdk.errors import NetworkUnavailable, UsageError
from edgesdk.integrations.frigate.config import read_frigate_config
from edgesdk.integrations.frigate.settings import settings_for
from edgesdk.integrations.pool.greeting import frigate_instructions
from edgesdk.models import ModelRegistry
from edgesdk.models.lookup.chooser import ObtainedModel

ENDPOINT = "tcp://127.0.0.1:5555"
OTHER_SECTIONS = """\
mqtt: {host: broker, user: "{FRIGATE_USER}", password: s3cret}  # caf\xe9
cameras:
  door: &camera {ffmpeg: {inputs: [{path: "rtsp://admin:s3cret@door/1"}]}, since: 2024-13-45}
  yard: &camera {name: !secret s3cret}
"""


def printed(folder: Path, sections: str, encoding: str = "utf-8-sig") -> tuple[Any, str]:
    """Returns the printed sections, parsed, and the whole text."""
    text = (OTHER_SECTIONS + sections).replace("\n", "\r\n")
    (folder / "config.yml").write_bytes(text.encode(encoding))
    settings = settings_for(read_frigate_config(folder), ModelRegistry(folder / "cache"))
    shown = frigate_instructions([ENDPOINT], settings, settings.answer_limit_ms)
    assert "s3cret" not in shown
    return yaml.safe_load(shown.split("\n\n")[1]), shown


def create(folder: Path, name: str, content: str = "") -> None:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(content)


def test_the_default_settings_name_a_model() -> None:
    shown = yaml.safe_load(frigate_instructions([ENDPOINT], None, None).split("\n\n")[1])
    assert shown["model"] == {"path": "/cpu_model.tflite"}
    assert list(shown["detectors"].values()) == [{"type": "zmq", "endpoint": ENDPOINT}] * 2


@pytest.mark.parametrize(
    ("sections", "model"),
    [
        ("", {"path": "/cpu_model.tflite"}),
        ("detectors:\nmodel:\n", {"path": "/cpu_model.tflite"}),
        ("detectors: {a: {type: cpu}, b: {type: edgetpu}}", {"path": "/edgetpu_model.tflite"}),
        (
            "x: &d {type: onnx, model_path: /config/a b.onnx}\ndetectors: {a: {<<: *d}}\n"
            "model: {path: /unused, width: '640', labelmap: {2: no, 7: 'a: b'}}",
            {"path": "/config/a b.onnx", "width": 640, "labelmap": {2: "no", 7: "a: b"}},
        ),
        (
            "detectors: {h: {type: hailo8l}}\nmodel: {width: 320, height: 320}",
            {"path": "/config/model_cache/yolov6n.hef", "width": 640, "height": 640}
            | {"labelmap_path": "/labelmap/coco-80.txt"},
        ),
        (
            "detectors: {h: {type: hailo8l}}\nmodel: {path: 'https://me:s3cret@host/own.hef'}",
            {"path": "/config/model_cache/own.hef"},
        ),
        (
            "detectors: {r: {type: rknn}}\nmodel: {path: rock-i8-yolox_nano}",
            {"path": "/config/model_cache/rknn_cache/rock-i8-yolox_nano-rk3566-v2.3.2-2.rknn"}
            | {"model_type": "yolox", "input_tensor": "nhwc"},
        ),
        (
            "detectors: {r: {type: rknn}}\nmodel: {path: /config/own.onnx}",
            {"path": "/config/own.rknn", "input_tensor": "nhwc"},
        ),
        (
            "detectors: {o: {type: openvino}}\nmodel: {path: /config/ir.xml}",
            {"path": "/config/ir.xml"},
        ),
    ],
)
def test_the_settings_name_the_file_that_frigate_ran(
    tmp_path: Path, sections: str, model: dict[str, Any]
) -> None:
    for name in (
        "model_cache/rknn_cache/rock-i8-yolox_nano-rk3566-v2.3.2-2.rknn",
        "ir.xml",
        "ir.bin",
    ):
        create(tmp_path, name)
    assert printed(tmp_path, sections)[0]["model"] == model


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_files_saved_on_windows_are_read(tmp_path: Path, encoding: str) -> None:
    shown, text = printed(tmp_path, "detectors: {c: {type: edgetpu}}", encoding)
    assert shown["model"] == {"path": "/edgetpu_model.tflite"}
    assert "edgesdk models variant edgetpu_model.tflite cpu_model.tflite" in text


@pytest.mark.parametrize("supported", [["onnx"], ["onnx", "zmq"]])
def test_frigate_plus_is_spelled_out_if_frigate_would_reject_it(
    tmp_path: Path, supported: list[str]
) -> None:
    info = {"supportedDetectors": supported, "type": "yolonas", "width": 640, "height": 640}
    info |= {"inputShape": "nchw", "pixelFormat": "bgr", "labelMap": {"0": "person", "1": "ups"}}
    create(tmp_path, "model_cache/abc.json", json.dumps(info))
    sections = "detectors: {o: {type: onnx}}\nmodel: {path: 'plus://abc', labelmap: {1: van}}"
    model = printed(tmp_path, sections)[0]["model"]
    if "zmq" in supported:
        assert model == {"path": "plus://abc", "labelmap": {1: "van"}}
    else:
        assert (model["path"], model["model_type"]) == ("/config/model_cache/abc", "yolonas")
        assert (model["width"], model["labelmap"]) == (640, {0: "person", 1: "van"})


def test_openvino_without_weights_gets_the_catalogue_model_or_frigates_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offline(*arguments: object) -> ObtainedModel:
        raise NetworkUnavailable("offline")

    sections = "detectors: {ov: {type: openvino, device: GPU}}"
    monkeypatch.setattr(ModelRegistry, "obtain", lambda r, _: ObtainedModel(r.resolve("yolox-s")))
    shown, text = printed(tmp_path, sections)
    assert shown["model"] == {
        "path": "/yolox-s.edgesdk",
        "model_type": "yolox",
        "width": 640,
        "height": 640,
        "input_pixel_format": "bgr",
        "labelmap_path": "/labelmap/coco-80.txt",
    }
    assert f"docker cp frigate:/openvino-model/. {tmp_path}/openvino-model" in text
    monkeypatch.setattr(ModelRegistry, "obtain", offline)
    assert printed(tmp_path, sections)[0]["model"] == {"path": "/cpu_model.tflite"}
    for suffix in ("xml", "bin"):
        create(tmp_path, f"openvino-model/ssdlite_mobilenet_v2.{suffix}")
    model = printed(tmp_path, sections)[0]["model"]
    assert (model["path"], model["width"]) == ("/openvino-model/ssdlite_mobilenet_v2.xml", 300)


def test_the_models_list_of_newer_frigates_keeps_its_form(tmp_path: Path) -> None:
    sections = (
        "models:\n- devices: ['edgetpu:pci:0']\n"
        "- {scene: indoor, devices: [onnx], path: /config/a.onnx, labelmap: {0: cat}}\n"
    )
    devices = [f"zmq:{ENDPOINT}"] * 2
    assert printed(tmp_path, sections)[0] == {
        "models": [
            {"devices": devices, "path": "/edgetpu_model.tflite"},
            {"scene": "indoor", "devices": devices, "path": "/config/a.onnx"}
            | {"labelmap": {0: "cat"}},
        ]
    }
    assert "models" in printed(tmp_path, "version: 0.19-0")[0]


def test_converting_the_printed_settings_changes_nothing(tmp_path: Path) -> None:
    entry = f"{{type: zmq, endpoint: '{ENDPOINT}', request_timeout_ms: 400}}"
    sections = f"detectors: {{a: {entry}, b: {entry}, c: {entry}}}\nmodel: {{path: /a.onnx}}"
    first, text = printed(tmp_path, sections)
    assert first["detectors"]["pool0"]["request_timeout_ms"] == 400
    assert "--detector-server" not in text
    assert printed(tmp_path, yaml.safe_dump(first))[0] == first


@pytest.mark.parametrize(
    ("detectors", "count"),
    [
        ("{a: {type: edgetpu}}", 2),
        ("{a: {type: edgetpu, device: 'usb:0'}, b: {type: edgetpu, device: 'usb:1'}}", 3),
        ("{a: {type: edgetpu, device: pci}, b: {type: edgetpu, device: pci}}", 3),
        ("{a: {type: onnx}, b: {type: onnx}}", 2),
        ("{a: {type: onnx, device: 0}, b: {type: onnx, device: 1}}", 3),
    ],
)
def test_there_is_one_detector_per_device_plus_one(tmp_path, detectors, count):
    assert len(printed(tmp_path, f"detectors: {detectors}")[0]["detectors"]) == count


def test_tracked_classes_that_a_substitute_lacks_are_named(tmp_path, monkeypatch):
    def convert(model):
        create(
            tmp_path,
            "config.yml",
            f"detectors: {{t: {{type: tensorrt}}}}\nmodel: {model}\n"
            "objects: {track: [person, bus]}\n"
            "cameras: {door: {objects: {track: [package]}}, yard: {objects: }}",
        )
        return settings_for(read_frigate_config(tmp_path), ModelRegistry(tmp_path / "cache"))

    monkeypatch.setattr(ModelRegistry, "obtain", lambda r, _: ObtainedModel(r.resolve("yolox-s")))
    missing = "Frigate tracks package, which yolox-s does not detect"
    assert convert("{path: 'plus://abc'}").obstacles[0].startswith(missing)
    settings = convert("{path: /config/yolov7.trt}")
    assert f"{missing}." in settings.notes
    assert not settings.obstacles
    assert settings.models[0][0].labelmap == {5: "bus"}, "Frigate's coco-80.txt calls it car"
    fallback = ObtainedModel(ModelRegistry(tmp_path).resolve("objects-ssd"))
    monkeypatch.setattr(ModelRegistry, "obtain", lambda *arguments: fallback)
    settings = convert("{}")
    assert settings.obstacles[0].startswith("Frigate tracks bus, package, which objects-ssd")
    assert "person" in settings.models[0][0].labelmap.values(), "the card has Person"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make another user's folder")
@pytest.mark.parametrize(
    ("version", "owner", "users"),
    [("0.19-0", 1234, [1234]), ("0.19-0", 0, [1000]), ("0.18-0", 1234, [1234, 1000])],
)
def test_frigates_user_is_the_owner_of_its_configuration(tmp_path, version, owner, users):
    create(tmp_path, "config.yml", f"version: {version}\ncameras: {{}}")
    os.chown(tmp_path / "config.yml", owner, owner)
    settings = settings_for(read_frigate_config(tmp_path), ModelRegistry(tmp_path / "cache"))
    assert settings.users == users


ALIAS_BOMB = "a0: &a0 [v]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("mqtt:\n  password: *s3cret\n", "line 2, column 13: invalid YAML"),
        ("mqtt: [s3cret\n", "invalid YAML"),
        ("model: !!python/object/apply:os.getcwd []", "invalid YAML"),
        ("model: " + "[" * 600, "invalid YAML"),
        (ALIAS_BOMB + "model: {labelmap: {0: *a40}}", "model.labelmap"),
        ("model: {input_tensor: s3cret}", "model.input_tensor has a value"),
        ("services: {frigate: {}}", "not a Frigate configuration"),
        ("", "not a Frigate configuration"),
    ],
    ids=range(8),
)
def test_errors_name_the_place_and_quote_nothing(tmp_path: Path, text: str, message: str) -> None:
    create(tmp_path, "config.yml", text)
    with pytest.raises(UsageError, match=message) as error:
        read_frigate_config(tmp_path / "config.yml")
    assert "s3cret" not in str(error.value)
