"""The example for picamera2, against a mock of that library."""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from edgesdk.core.detection_rows import ROW_BYTES
from edgesdk.core.packets import PacketReader
from edgesdk.core.results import ResultWriter
from edgesdk.core.ring import ColourRange, ColourSpace, RingReader
from edgesdk.values import Detections

from .mock_picamera2 import (
    MockEncoder,
    MockOldEncoder,
    MockPicamera2,
    MockSoftwareEncoder,
    mock_modules,
)

EXAMPLE = Path(__file__).parents[2] / "examples/boards/raspberry-pi/picamera2_firmware.py"
NAME = f"test.picamera2.{os.getpid()}"
FIRST_NS = 5_000_000_123
PERIOD_NS = 33_333_333
YUV = (100, 90, 160)
LABELS = ["person", "-", "car"]
BOX = [0.25, 0.5, 0.75, 1]  # top, left, bottom, right
LORES_BOX = [320, 119, 640, 358]


def load(monkeypatch: pytest.MonkeyPatch, encoder: type[MockOldEncoder] = MockEncoder) -> Any:
    for name, module in mock_modules(encoder).items():
        monkeypatch.setitem(sys.modules, name, module)
    spec = importlib.util.spec_from_file_location("picamera2_firmware", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    return example


def while_recording(example: Any, scenario: Callable[[MockPicamera2], None]) -> None:
    camera = MockPicamera2()
    example.print_results = lambda name: scenario(camera)
    example.run(NAME, camera)


def sensor_ns(number: int) -> int:
    return FIRST_NS + number * PERIOD_NS


def test_wanted_frames_and_all_packets_arrive_with_equal_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(camera: MockPicamera2) -> None:
        camera.deliver(sensor_ns(0), YUV)  # before there is a reader
        with RingReader(NAME) as ring, PacketReader(NAME) as video:
            ring.pause(sensor_ns(1), sensor_ns(3) + PERIOD_NS // 2)
            for number in range(1, 6):
                camera.deliver(sensor_ns(number), YUV)
            camera.encoder.flush()
            frames = ring.take()
            times = [packet.capture_mono_ns for packet in iter(video.take, None)]

        assert times == [sensor_ns(number) // 1000 * 1000 for number in range(6)]
        assert [f.properties.capture_mono_ns for f in frames] == [times[1], times[4], times[5]]

        properties = frames[0].properties
        assert (properties.width, properties.height, properties.stride) == (640, 360, 768)
        assert camera.camera_configuration()["colour_space"] == "Rec709"
        assert properties.colour_space is ColourSpace.BT709
        assert properties.colour_range is ColourRange.LIMITED
        luma = frames[0].pixels()[:360, :640]
        assert (luma == YUV[0]).all()

    while_recording(load(monkeypatch), scenario)


@pytest.mark.parametrize(
    ("encoder", "keyframes"),
    [(MockEncoder, [6, 60]), (MockOldEncoder, [60]), (MockSoftwareEncoder, [60])],
)
def test_a_waiting_reader_gets_one_forced_keyframe_if_the_library_can_force_it(
    monkeypatch: pytest.MonkeyPatch, encoder: type[MockOldEncoder], keyframes: list[int]
) -> None:
    def scenario(camera: MockPicamera2) -> None:
        for number in range(5):
            camera.deliver(sensor_ns(number), YUV)
        with PacketReader(NAME) as early:
            first = early.take()
        assert first is not None

        with PacketReader(NAME, after_mono_ns=first.published_mono_ns) as video:
            assert video.take() is None
            for number in range(5, 62):
                camera.deliver(sensor_ns(number), YUV)
            times = [p.capture_mono_ns for p in iter(video.take, None) if p.is_keyframe]
        assert [round((time - FIRST_NS) / PERIOD_NS) for time in times] == keyframes

    while_recording(load(monkeypatch, encoder), scenario)


def test_it_prints_the_results_of_a_node_that_starts_later_and_restarts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    example = load(monkeypatch)
    boxes = np.array([[1, 2, 30, 40]], np.float32)
    person = Detections(boxes, np.ones(1, np.float32), np.zeros(1, np.int32), ("person",))
    writers: list[ResultWriter] = []
    print_result = example.print_result

    def start_node(seconds: float) -> None:
        writers.append(ResultWriter(NAME))
        writers[-1].publish(len(writers), 0, "ok", person, measure=(1, 7), application="door")

    def print_and_stop_node(result: Any) -> None:
        print_result(result)
        writers[-1].close()
        if len(writers) == 2:
            raise KeyboardInterrupt

    example.time = SimpleNamespace(sleep=start_node)
    example.print_result = print_and_stop_node
    with pytest.raises(KeyboardInterrupt):
        example.print_results(NAME)

    assert capsys.readouterr().out.splitlines() == [
        f"result app=door frame={frame} state=ok count=1 measure=1,7 person=1,2,30,40"
        for frame in (1, 2)
    ]


@pytest.mark.parametrize(
    ("sensor", "mode", "video", "small"),
    [
        ("imx708", (2304, 1296), (1920, 1080), (640, 360)),
        ("imx219", (1640, 1232), (1408, 1056), (640, 480)),
        ("ov5647", (1296, 972), (1280, 960), (640, 480)),
    ],
)
def test_both_outputs_have_the_sensors_whole_view(monkeypatch, sensor, mode, video, small):
    example = load(monkeypatch)
    example.print_results = lambda name: None
    camera = MockPicamera2(sensor)
    example.run(NAME, camera)

    configuration = camera.camera_configuration()
    assert configuration["sensor"] == {"output_size": mode, "bit_depth": 10}
    assert (configuration["main"]["size"], configuration["lores"]["size"]) == (video, small)


def detect_with(example, tmp_path, intrinsics, *outputs, name="network.rpk"):
    """Runs the example with a network. Returns the camera, and each frame's rows or None."""
    network = tmp_path / name
    network.write_text(json.dumps(intrinsics))
    camera = MockPicamera2("imx500")
    lists = []

    def open_camera(number):
        assert number == 1
        return nullcontext(camera)

    def scenario(name):
        with RingReader(name) as ring:
            for number, tensors in enumerate(outputs):
                camera.deliver(sensor_ns(number), YUV, CnnOutputTensor=tensors)
                (frame,) = ring.take()
                assert (
                    frame.properties.frame_rate
                    == camera.camera_configuration()["controls"]["FrameRate"]
                )
                found = frame.detections
                if found is not None:
                    assert len(frame.detection_rows) == len(found) * ROW_BYTES  # none is invalid
                    found = list(zip(found.labels, found.boxes.tolist(), strict=True))
                lists.append(found)

    example.Picamera2 = open_camera
    example.print_results = scenario
    example.main(NAME, str(network))
    return camera, lists


def test_only_analysed_frames_have_a_list_and_only_of_valid_rows(monkeypatch, tmp_path):
    boxes = [BOX, [-0.25, -0.25, 0.5, 0.5], BOX, BOX, [0] * 4, [np.nan] * 4, BOX]
    tensors = boxes, [0.9, 0.2, 0.05, 0.9, 0.9, 0.9, 0.9], [0, 2, 0, 1, 0, 0, 0]
    outputs = None, [*tensors, [0]], [*tensors, [6]], None
    _, lists = detect_with(load(monkeypatch), tmp_path, {"labels": LABELS}, *outputs)
    assert lists == [None, [], [("person", LORES_BOX), ("car", [0, 0, 320, 239])], None]


@pytest.mark.parametrize(
    ("intrinsics", "box", "number"),
    [
        ({"task": "object detection"}, BOX, 2),
        ({"ignore_dash_labels": True}, BOX, 1),
        ({"bbox_normalization": True}, [80, 160, 240, 320], 2),
        ({"bbox_order": "xy"}, [0.5, 0.25, 1, 0.75], 2),
    ],
)
def test_the_intrinsics_describe_the_outputs(monkeypatch, tmp_path, intrinsics, box, number):
    intrinsics = {"labels": LABELS, **intrinsics}
    _, lists = detect_with(load(monkeypatch), tmp_path, intrinsics, [[box], [0.9], [number]])
    assert lists == [[("car", LORES_BOX)]]


def test_a_published_yolo_file_has_the_classes_of_coco(monkeypatch, tmp_path):
    tensors = [[[160, 80, 320, 240]] * 2, [0.9, 0.8], [0, 16], [2]]
    name = "imx500_network_yolo11n_pp.rpk"
    _, lists = detect_with(load(monkeypatch), tmp_path, None, tensors, name=name)
    assert lists == [[("person", LORES_BOX), ("dog", LORES_BOX)]]


def test_constants_replace_missing_intrinsics(monkeypatch, tmp_path):
    example = load(monkeypatch)
    example.LABELS, example.BBOX_NORMALIZATION, example.BBOX_ORDER = ["cat"], True, "xy"
    _, lists = detect_with(example, tmp_path, None, [[[160, 80, 320, 240]], [0.9], [0], [1]])
    assert lists == [[("cat", LORES_BOX)]]


@pytest.mark.parametrize(("rate", "fps"), [(None, 30), (16.5, 16), (60, 30)])
def test_the_camera_is_no_faster_than_the_network(monkeypatch, tmp_path, rate, fps):
    intrinsics = {"labels": LABELS, "inference_rate": rate}
    camera, _ = detect_with(load(monkeypatch), tmp_path, intrinsics, None)
    assert camera.camera_configuration()["controls"] == {"FrameRate": fps}


@pytest.mark.parametrize(
    ("intrinsics", "message"),
    [
        ({"task": "segmentation"}, "segmentation outputs of .*network.rpk"),
        ({"task": "object detection", "postprocess": "nanodet"}, "nanodet outputs"),
        (None, "set LABELS"),
    ],
)
def test_an_unsuitable_network_is_refused(monkeypatch, tmp_path, intrinsics, message):
    example = load(monkeypatch)
    with pytest.raises(example.NetworkError, match=message):
        detect_with(example, tmp_path, intrinsics)


def test_a_missing_network_is_refused(monkeypatch, tmp_path):
    example = load(monkeypatch)
    with pytest.raises(example.NetworkError, match=r"cannot load .*missing"):
        example.main(NAME, str(tmp_path / "missing.rpk"))


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ([[0.1, 0.9]], "shapes are [(2,)]"),
        ([[[80, 160, 240, 320]], [0.9], [0]], "set BBOX_NORMALIZATION"),
        ([[BOX], [0.9], [3]], "class 3 has no label"),
    ],
)
def test_unknown_outputs_are_reported_once_and_cost_no_frame(
    monkeypatch, tmp_path, capsys, tensors, message
):
    _, lists = detect_with(load(monkeypatch), tmp_path, {"labels": LABELS}, tensors, tensors)
    assert lists == [None, None]
    assert capsys.readouterr().err.count(message) == 1
