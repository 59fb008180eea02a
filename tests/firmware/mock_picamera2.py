"""A mock of the parts of picamera2 that the example uses. A test delivers its frames.

It follows raspberrypi/picamera2 at commit 3e6dff0 (version 0.3.36). The cited files are in that
repository's folder ``picamera2``. The encoder's output is not real video.
"""

from __future__ import annotations

import json
from collections import deque
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

STRIDE_ALIGNMENT = 256  # chosen so that the example's rows are padded
PADDING = 255
PARAMETER_SETS = b"\0\0\0\1\x67\x42\xc0sps\0\0\0\1\x68\x80pps"

# The size, highest rate and view of each mode, as ``rpicam-hello --list-cameras`` prints them.
SENSOR_MODES = {
    "imx708": [
        ((1536, 864), 120.13, (768, 432, 3072, 1728)),
        ((2304, 1296), 56.03, (0, 0, 4608, 2592)),
        ((4608, 2592), 14.35, (0, 0, 4608, 2592)),
    ],
    "imx219": [
        ((1640, 1232), 41.85, (0, 0, 3280, 2464)),
        ((1920, 1080), 47.57, (680, 692, 1920, 1080)),
        ((3280, 2464), 21.19, (0, 0, 3280, 2464)),
    ],
    "imx500": [
        ((2028, 1520), 30.02, (0, 0, 4056, 3040)),
        ((4056, 3040), 10.0, (0, 0, 4056, 3040)),
    ],
    "ov5647": [
        ((640, 480), 58.92, (16, 0, 2560, 1920)),
        ((1296, 972), 43.25, (0, 0, 2592, 1944)),
        ((1920, 1080), 30.62, (348, 434, 1928, 1080)),
    ],
}


class MockOutput:
    """Follows outputs/output.py:4. An encoder accepts only its subclasses (encoder.py:212)."""


class MockOldEncoder:
    """Follows encoders/h264_encoder.py:26 before version 0.3.32. As the hardware encoder does, it
    outputs a frame later than it has received it (encoders/v4l2_encoder.py:267)."""

    def __init__(
        self,
        bitrate: int | None = None,
        repeat: bool = True,
        iperiod: int = 30,
        framerate: float = 30,
    ) -> None:
        self.firsttimestamp: int | None = None
        self.output: Any = None
        self.requested_keyframes = 0
        self._repeat = repeat
        self._iperiod = iperiod
        self._frames = 0
        self._pending: deque[tuple[bytes, bool, int]] = deque()

    def encode(self, request: Any) -> None:
        # encoders/encoder.py:364
        sensor_us = request.get_metadata()["SensorTimestamp"] // 1000
        if self.firsttimestamp is None:
            self.firsttimestamp = sensor_us

        # Each request forces one keyframe (encoders/v4l2_encoder.py:303).
        is_keyframe = self._frames % self._iperiod == 0 or self.requested_keyframes > 0
        self.requested_keyframes = max(0, self.requested_keyframes - 1)
        self._frames += 1
        data = b"\0\0\0\1\x65idr" if is_keyframe else b"\0\0\0\1\x41slice"
        if is_keyframe and self._repeat:  # encoders/libav_h264_encoder.py:115
            data = PARAMETER_SETS + data

        self.flush()
        self._pending.append((data, is_keyframe, sensor_us - self.firsttimestamp))

    def flush(self) -> None:
        while self._pending:
            self.output.outputframe(*self._pending.popleft(), None, False)  # encoder.py:359


class MockEncoder(MockOldEncoder):
    """Adds encoders/h264_encoder.py:124."""

    def force_key_frame(self) -> None:
        self.requested_keyframes += 1


class MockSoftwareEncoder(MockEncoder):
    """Follows encoders/libav_h264_encoder.py, the H264Encoder of a Pi 5 (encoders/__init__.py)."""

    def encode(self, request: Any) -> None:
        if self.requested_keyframes:  # line 155 sets pict_type to a string, which PyAV refuses
            raise TypeError("an integer is required")
        super().encode(request)
        self.flush()  # line 158


class MockPicamera2:
    """Follows picamera2.py."""

    def __init__(self, sensor: str = "imx708") -> None:
        self.sensor_modes = [
            {"size": size, "fps": fps, "crop_limits": view, "bit_depth": 10}
            for size, fps, view in SENSOR_MODES[sensor]
        ]
        self.post_callback: Any = None
        self.encoder: Any = None
        self._configuration: dict[str, Any] = {}

    def create_video_configuration(
        self, main: Any, lores: Any, *, sensor: Any, colour_space: str, controls: Any
    ) -> dict[str, Any]:
        streams = {"main": main, "lores": lores}
        return {**streams, "sensor": sensor, "colour_space": colour_space, "controls": controls}

    def configure(self, configuration: dict[str, Any]) -> None:
        # libcamera chooses the stride (line 1134).
        lores = configuration["lores"]
        lores["stride"] = -(-lores["size"][0] // STRIDE_ALIGNMENT) * STRIDE_ALIGNMENT
        self._configuration = configuration

    def camera_configuration(self) -> dict[str, Any]:
        return self._configuration

    def start_recording(self, encoder: MockOldEncoder, output: MockOutput) -> None:
        assert isinstance(output, MockOutput)
        self.encoder = encoder
        encoder.output = output

    def stop_recording(self) -> None:
        self.encoder.flush()

    def deliver(self, sensor_ns: int, yuv: tuple[int, int, int], **metadata: Any) -> None:
        """Gives a frame of one colour to the callback and then to the encoder (lines 1468-1473)."""
        request = SimpleNamespace(
            config=self._configuration,
            get_metadata=lambda: {"SensorTimestamp": sensor_ns, **metadata},
            picam2=self,
            yuv=yuv,
        )
        self.post_callback(request)
        self.encoder.encode(request)


class MockIntrinsics(SimpleNamespace):
    """Follows devices/imx500/imx500.py, NetworkIntrinsics: what the file omits is None."""

    task = inference_rate = postprocess = None
    labels = ignore_dash_labels = bbox_normalization = bbox_order = None


class MockIMX500:
    """Follows devices/imx500/imx500.py, IMX500. Its network file holds the intrinsics as JSON, and
    the metadata holds the output tensors already split. The ISP does not crop."""

    camera_num = 1

    def __init__(self, network_file: str) -> None:
        if not Path(network_file).is_file():  # line 807
            raise RuntimeError("no such firmware file")
        values = json.loads(Path(network_file).read_text())
        self.network_intrinsics = MockIntrinsics(**values) if values else None

    def get_input_size(self) -> tuple[int, int]:
        return 320, 320

    def get_outputs(self, metadata: dict[str, Any]) -> list[Any] | None:
        tensors = metadata.get("CnnOutputTensor")  # line 662
        return [np.array(tensor, np.float32) for tensor in tensors] if tensors else None

    def convert_inference_coords(
        self, coords: Any, metadata: Any, picam2: MockPicamera2, stream: str = "main"
    ) -> tuple[int, ...]:
        """Returns x, y, width and height. A negative one becomes 0, and the others stay."""
        top, left, bottom, right = coords
        size = picam2.camera_configuration()[stream]["size"]
        box = np.array([left, top, right - left, bottom - top]) * (*size, *size)
        return tuple(max(0, int(value)) for value in box)


def mock_mapped_array(request: Any, stream: str) -> Any:
    """Follows request.py:53 and 319: YUV420 has height * 3 / 2 rows, which keep their padding."""
    width, height = request.config[stream]["size"]
    stride = request.config[stream]["stride"]
    planes = []
    for value, divisor in zip(request.yuv, (1, 2, 2), strict=True):
        plane = np.full((height // divisor, stride // divisor), PADDING, np.uint8)
        plane[:, : width // divisor] = value
        planes.append(plane.ravel())
    return nullcontext(SimpleNamespace(array=np.concatenate(planes).reshape(-1, stride)))


def mock_modules(encoder: type[MockOldEncoder]) -> dict[str, Any]:
    """Returns the entries for ``sys.modules``."""
    return {
        "libcamera": SimpleNamespace(ColorSpace=SimpleNamespace(Rec709=lambda: "Rec709")),
        "picamera2": SimpleNamespace(
            CompletedRequest=SimpleNamespace, MappedArray=mock_mapped_array, Picamera2=MockPicamera2
        ),
        "picamera2.devices.imx500": SimpleNamespace(
            IMX500=MockIMX500, NetworkIntrinsics=MockIntrinsics
        ),
        "picamera2.encoders": SimpleNamespace(
            H264Encoder=encoder, LibavH264Encoder=MockSoftwareEncoder
        ),
        "picamera2.outputs": SimpleNamespace(Output=MockOutput),
    }
