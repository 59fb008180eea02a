"""Gives a node the small frames and the H.264 video of a Raspberry Pi camera, as one camera.

    python picamera2_firmware.py door [NETWORK.rpk]

The node's camera has ``uri = "packets:door"`` and ``substream = "ring:door"``. With a
network, an AI Camera (IMX500) detects objects itself, for ``model = "camera"``.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from libcamera import ColorSpace
from picamera2 import CompletedRequest, MappedArray, Picamera2
from picamera2.encoders import H264Encoder, LibavH264Encoder
from picamera2.outputs import Output

import edgesdk
from edgesdk.core.packets import PacketWriter
from edgesdk.core.results import Result, ResultReader
from edgesdk.core.ring import (
    ColourRange,
    ColourSpace,
    FrameProperties,
    PixelFormat,
    RingFull,
    RingWriter,
)
from edgesdk.errors import RingError
from edgesdk.values import Detections

# These are limits. Both streams have the shape of the sensor, or else libcamera would crop it.
VIDEO_SIZE = (1920, 1080)
SMALL_SIZE = (640, 480)
WIDTH_STEP = 64  # the ISP and the encoders work best with such widths
FPS = 30
BITS_PER_SECOND = 4_000_000
KEYFRAME_PERIOD_S = 2
RING_SLOTS = 6
NS_PER_US = 1000
RESULTS_WAIT_S = 1.0

# These replace the intrinsics in a network's file, which may be missing or incomplete.
LABELS: list[str] | None = None  # by class number
BBOX_NORMALIZATION: bool | None = None  # True if boxes are in pixels of the network's input
BBOX_ORDER: str | None = None  # "yx" or "xy"

# The publisher's YOLO files have no intrinsics. They detect COCO's 80 classes, with "xy" in pixels.
PUBLISHED_YOLO = "imx500_network_yolo"
COCO_FILE = Path(edgesdk.__file__).parent / "models" / "catalogue" / "coco.txt"  # "id name" lines

MIN_SCORE = 0.1  # the node continues tracks with such scores
MAX_FRACTION = 8  # a larger coordinate must be in pixels
UNUSED_LABELS = ("", "-")
USE_SUPPORTED = "use a detector with post-processing on the sensor, whose name ends with _pp.rpk"


class NetworkError(Exception):
    """The network cannot be loaded, or its outputs cannot be parsed."""


class SensorDetector:
    """Loads a network into an IMX500, and parses its outputs. Create it before Picamera2."""

    def __init__(self, path: str) -> None:
        try:
            # This import needs libraries that other cameras do without.
            from picamera2.devices.imx500 import IMX500, NetworkIntrinsics

            self.sensor = IMX500(path)
            width, height = self.sensor.get_input_size()
        except Exception as error:  # a damaged file causes errors of several libraries
            remedy = "check the file and the AI Camera's cable, and install imx500-all"
            raise NetworkError(f"cannot load {path}: {error}; {remedy}") from error

        intrinsics = self.sensor.network_intrinsics or NetworkIntrinsics()
        if intrinsics.task not in (None, "object detection") or intrinsics.postprocess:
            purpose = intrinsics.postprocess or intrinsics.task
            raise NetworkError(f"cannot parse the {purpose} outputs of {path}; {USE_SUPPORTED}")

        if not intrinsics.labels and Path(path).name.startswith(PUBLISHED_YOLO):
            lines = COCO_FILE.read_text().splitlines()
            intrinsics.labels = [line.partition(" ")[2] for line in lines]
            intrinsics.bbox_normalization, intrinsics.bbox_order = True, "xy"

        labels = intrinsics.labels or []
        if intrinsics.ignore_dash_labels:  # the class numbers then skip these entries
            labels = [label for label in labels if label not in UNUSED_LABELS]
        self._labels = LABELS or labels
        if not self._labels:
            raise NetworkError(f"{path} has no labels; set LABELS in this program")

        is_in_pixels = BBOX_NORMALIZATION
        if is_in_pixels is None:
            is_in_pixels = intrinsics.bbox_normalization
        self._divisors = (height, width, height, width) if is_in_pixels else 1
        is_xy = (BBOX_ORDER or intrinsics.bbox_order) == "xy"
        self._yx_columns = [1, 0, 3, 2] if is_xy else [0, 1, 2, 3]
        self.fps = min(FPS, max(1, int(intrinsics.inference_rate or FPS)))
        self._path = path
        self._has_reported = False

    def detections(self, request: CompletedRequest) -> Detections | None:
        """Returns the objects in pixels of ``lores``, or None if the frame was not analysed."""
        metadata = request.get_metadata()
        try:
            outputs = self.sensor.get_outputs(metadata)
            return self._parse(outputs, metadata, request.picam2) if outputs else None
        except (NetworkError, ValueError) as error:  # an exception would also end the video
            if not self._has_reported:
                print(f"cannot parse the outputs of {self._path}: {error}", file=sys.stderr)
            self._has_reported = True
            return None

    def _parse(self, outputs: list[Any], metadata: dict[str, Any], camera: Picamera2) -> Detections:
        rows = len(outputs[0])
        shapes = [output.shape for output in outputs]
        sizes = [output.size for output in outputs[1:]]
        if shapes[0] != (rows, 4) or sizes not in ([rows, rows], [rows, rows, 1]):
            raise NetworkError(f"their shapes are {shapes}; {USE_SUPPORTED}")
        if len(outputs) == 4:  # the rows beyond this count are padding
            rows = int(np.clip(outputs[3].item(), 0, rows))

        fractions = outputs[0][:rows, self._yx_columns] / self._divisors
        scores, classes = outputs[1].ravel()[:rows], outputs[2].ravel()[:rows]
        is_kept = (scores >= MIN_SCORE) & np.isfinite(fractions).all(axis=1)
        fractions, scores, classes = fractions[is_kept], scores[is_kept], classes[is_kept]
        if (fractions > MAX_FRACTION).any():
            raise NetworkError("boxes are in pixels; set BBOX_NORMALIZATION and BBOX_ORDER")
        for number in classes:
            if not 0 <= number < len(self._labels):
                raise NetworkError(f"class {number:g} has no label; set LABELS")

        # picamera2 would shift a box that starts outside the sensor, instead of clipping it.
        boxes = np.zeros((len(scores), 4), np.float32)
        for box, corners in zip(boxes, fractions.clip(0, 1), strict=True):
            x, y, w, h = self.sensor.convert_inference_coords(corners, metadata, camera, "lores")
            box[:] = x, y, x + w, y + h

        labels = tuple(self._labels[int(number)] for number in classes)
        is_named = np.array([label not in UNUSED_LABELS for label in labels], np.bool_)
        is_visible = (boxes[:, 2:] > boxes[:, :2]).all(axis=1)
        found = Detections(boxes, scores, classes.astype(np.int32), labels)
        return found.select(is_named & is_visible)


class SmallFrames:
    """Copies the ``lores`` image of each request that the node wants to the *ring*."""

    def __init__(self, ring: RingWriter, fps: int, detector: SensorDetector | None) -> None:
        self._ring = ring
        self._fps = fps
        self._detector = detector

    def publish(self, request: CompletedRequest) -> None:
        # libcamera documents CLOCK_BOOTTIME, which equals CLOCK_MONOTONIC unless the machine has
        # been suspended. The encoder keeps only whole microseconds of this time.
        capture_ns = request.get_metadata()["SensorTimestamp"] // NS_PER_US * NS_PER_US
        if not self._ring.is_wanted(capture_ns):
            return

        stream = request.config["lores"]
        width, height = stream["size"]
        properties = FrameProperties(
            width,
            height,
            PixelFormat.I420,
            stride=stream["stride"],  # rows may be padded
            capture_mono_ns=capture_ns,
            capture_utc_ns=capture_ns + time.time_ns() - time.monotonic_ns(),
            colour_space=ColourSpace.BT709,
            colour_range=ColourRange.LIMITED,
            frame_rate=self._fps,
        )
        detections = self._detector.detections(request) if self._detector else None
        # RingFull means that readers hold every free slot at this moment.
        with MappedArray(request, "lores") as mapped, suppress(RingFull):
            self._ring.publish(mapped.array, properties, detections=detections)


class PacketOutput(Output):
    """Publishes each access unit of the *encoder* with the capture time of its frame."""

    def __init__(self, packets: PacketWriter, encoder: H264Encoder) -> None:
        super().__init__()
        self._packets = packets
        self._encoder = encoder
        self._has_asked_for_keyframe = False

        # The method exists from picamera2 0.3.32 on. With a current PyAV, it makes the software
        # encoder of a Pi 5 raise TypeError in the camera's thread.
        is_hardware = not isinstance(encoder, LibavH264Encoder)
        self._can_force_keyframe = is_hardware and hasattr(encoder, "force_key_frame")

    def outputframe(
        self,
        frame: bytes,
        keyframe: bool = True,
        timestamp: int | None = None,
        packet: object = None,
        audio: bool = False,
    ) -> None:
        if audio:
            return

        # The timestamp counts microseconds from the SensorTimestamp of the encoder's first frame.
        capture_ns = (self._encoder.firsttimestamp + timestamp) * NS_PER_US
        try:
            self._packets.publish(frame, capture_ns)
        except RingError as error:  # an exception would end the encoder's thread
            print(error, file=sys.stderr)

        is_wanted = self._packets.is_keyframe_wanted
        if is_wanted and self._can_force_keyframe and not self._has_asked_for_keyframe:
            self._encoder.force_key_frame()
        self._has_asked_for_keyframe = is_wanted


def print_result(result: Result) -> None:
    """Prints the boxes, which are in pixels of the small frames, and the first measurement."""
    detections = result.detections
    line = f"result app={result.application} frame={result.sequence} state={result.state}"
    line += f" count={result.count} measure={result.measure[0]},{result.measure[1]}"
    for label, (left, top, right, bottom) in zip(detections.labels, detections.boxes, strict=True):
        line += f" {label}={left:.0f},{top:.0f},{right:.0f},{bottom:.0f}"
    print(line, flush=True)


def print_results(name: str) -> None:
    """Runs until it is interrupted. The node may start later, and may restart."""
    while True:
        with suppress(RingError), ResultReader(name) as reader:
            while True:
                reader.wait(RESULTS_WAIT_S)
                for result in reader.take():
                    print_result(result)
        time.sleep(RESULTS_WAIT_S)


def widest_mode(camera: Picamera2) -> dict[str, Any]:
    """Returns the sensor mode with the largest view among those that reach FPS.

    Left to itself, picamera2 takes the one nearest to VIDEO_SIZE, which may read only the centre.
    """

    def merit(mode: dict[str, Any]) -> tuple[int, int, int]:
        _, _, view_width, view_height = mode["crop_limits"]
        return min(round(mode["fps"]), FPS), view_width * view_height, mode["size"][0]

    return max(camera.sensor_modes, key=merit)


def fitted(size: tuple[int, int], limit: tuple[int, int]) -> tuple[int, int]:
    """Returns the largest size with the shape of *size* that exceeds neither it nor *limit*."""
    width = min(size[0], limit[0], limit[1] * size[0] // size[1]) // WIDTH_STEP * WIDTH_STEP
    return width, width * size[1] // size[0] // 2 * 2


def run(name: str, camera: Picamera2, detector: SensorDetector | None = None) -> None:
    fps = detector.fps if detector else FPS
    mode = widest_mode(camera)
    video_size = fitted(mode["size"], VIDEO_SIZE)
    configuration = camera.create_video_configuration(
        main={"size": video_size, "format": "YUV420"},
        lores={"size": fitted(video_size, SMALL_SIZE), "format": "YUV420"},
        sensor={"output_size": mode["size"], "bit_depth": mode["bit_depth"]},
        colour_space=ColorSpace.Rec709(),  # of both streams; the default depends on VIDEO_SIZE
        controls={"FrameRate": fps},
    )
    camera.configure(configuration)
    small = camera.camera_configuration()["lores"]
    slot_bytes = small["stride"] * small["size"][1] * 3 // 2

    # Without repeat, the software encoder of a Pi 5 never outputs its parameter sets.
    encoder = H264Encoder(
        BITS_PER_SECOND, repeat=True, iperiod=KEYFRAME_PERIOD_S * fps, framerate=fps
    )
    with (
        RingWriter(name, slot_bytes=slot_bytes, slots=RING_SLOTS) as ring,
        PacketWriter(name, "h264") as packets,
    ):
        camera.post_callback = SmallFrames(ring, fps, detector).publish
        camera.start_recording(encoder, PacketOutput(packets, encoder))
        try:
            print_results(name)
        finally:
            camera.stop_recording()


def main(name: str, network: str | None = None) -> None:
    detector = None if network is None else SensorDetector(network)
    picamera = Picamera2(detector.sensor.camera_num) if detector else Picamera2()
    with picamera as camera, suppress(KeyboardInterrupt):
        run(name, camera, detector)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit("usage: picamera2_firmware.py NAME [NETWORK.rpk]")
    try:
        main(*sys.argv[1:])
    except (RingError, NetworkError) as problem:
        sys.exit(str(problem))
