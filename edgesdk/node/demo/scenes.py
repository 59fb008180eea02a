"""The demo's four cameras: real videos, cut so that each has motion at a planned time.

A scene's video has 5 FPS during motion and one frame every 2 s otherwise, like the output of a
motion gate. The frames are selected in advance because a gate's decisions depend on capture times,
which shift on a busy machine. Every replay of the video is therefore the same work.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import edgesdk as edge

MODEL = "person-ssdlite"
"""The detector if the default one cannot be downloaded."""
MODEL_VARIABLE = "EDGESDK_DEMO_MODEL"
"""Passes the detector that the demo has obtained to its nodes."""


# A low frame rate and slow emulated accelerators leave a two-core machine mostly idle. Otherwise
# the demo would measure the host's CPU.
@edge.app(deadline="2s")
def people(camera: edge.Camera) -> dict[str, object]:
    """Counts the people in view, and those seen so far."""
    model = os.environ.get(MODEL_VARIABLE, MODEL)
    tracks = camera.detect(model, classes=["person"], score=0.5).track(high=0.5, start=0.6)
    return {"tracks": tracks, "people": tracks.count()}


FPS = 10
SPIKE = (0.35, 0.75)
"""Start and end of the street's load spike, as fractions of the scene."""

_BURST_S = 0.7  # seconds of each burst of motion on a quiet camera
_MOVING_STEP = FPS // 5
_STILL_STEP = FPS * 2  # capture removes a longer gap as a timestamp jump


@dataclass(frozen=True, slots=True)
class Scene:
    """A demo node and its camera, which share the name.

    shot: the start and end of the clip in the video, in seconds.
    service_ms: the emulated accelerator's time per frame.
    period_s: the seconds between bursts of motion outside the spike; 0 means constant motion.
    """

    name: str
    description: str
    asset: str
    shot: tuple[float, float]
    size: tuple[int, int]
    service_ms: int
    period_s: float
    spike: bool = False

    def moves(self, time_s: float, length: float) -> bool:
        """Returns whether the video plays at second *time_s* of a scene of *length* seconds."""
        if self.in_spike(time_s, length):
            return True
        return self.period_s == 0 or time_s % self.period_s < _BURST_S

    def offered_frames(self, length: float) -> list[int]:
        """Returns the indices, at :data:`FPS`, of the frames that the camera delivers."""
        return [
            index
            for index in range(max(1, round(length * FPS)))
            if index % (_MOVING_STEP if self.moves(index / FPS, length) else _STILL_STEP) == 0
        ]

    def in_spike(self, time_s: float, length: float) -> bool:
        return self.spike and SPIKE[0] <= time_s / length < SPIKE[1]


SCENES = (
    Scene("street", "quiet, then a spike", "bikes.mp4", (1.2, 2.2), (640, 272), 400, 4, spike=True),
    Scene("crossing", "always busy", "bikes.mp4", (3.1, 5.4), (640, 272), 300, 0),
    Scene("hall", "quiet", "carphone.mp4", (0, 4), (352, 288), 200, 4),
    Scene("garden", "quiet, no people", "bigbuckbunny.mp4", (0, 4), (640, 360), 150, 5),
)


def write_video(
    scene: Scene,
    source: Path,
    target: Path,
    seconds: float,
    *,
    frozen: bool = False,
    sparse: bool = False,
) -> int:
    """Writes *seconds* of *scene* to *target* as H.264 and returns the number of frames.

    frozen: repeat the first frame. sparse: write only :meth:`Scene.offered_frames`. Raises
    CaptureError if *source* cannot be read or *target* cannot be written.
    """
    import av

    from edgesdk.errors import CaptureError

    frame_count = max(1, round(seconds * FPS))
    numbers = scene.offered_frames(seconds) if sparse else range(frame_count)
    try:
        images = list(islice(_read_clip(source, scene), 1 if frozen else None))
        with av.open(str(target), "w") as container:
            stream = container.add_stream("libx264", rate=FPS)
            stream.codec_context.width, stream.codec_context.height = scene.size
            stream.codec_context.pix_fmt = "yuv420p"
            # Frequent key frames start decoding quickly, and still frames compress to almost
            # nothing.
            stream.codec_context.options = {
                "preset": "ultrafast",
                "crf": "20",
                "g": str(FPS),
                "bf": "0",
            }

            indices = _indices(scene, frame_count, len(images), seconds)
            for number in numbers:
                frame = av.VideoFrame.from_ndarray(images[indices[number]], format="bgr24")
                frame.pts = number
                container.mux(stream.encode(frame))
            container.mux(stream.encode())
    except (av.FFmpegError, OSError) as error:
        raise CaptureError(f"cannot create the demo video {scene.name}: {error}") from None
    return len(numbers)


def read_frame(video: Path, index: int) -> NDArray[np.uint8]:
    """Reads frame *index* of *video* as BGR ``[h, w, 3]``."""
    import av

    image = None
    with av.open(str(video)) as container:
        for number, frame in enumerate(container.decode(video=0)):
            image = frame.to_ndarray(format="bgr24")
            if number == index:
                break
    if image is None:
        raise ValueError(f"{video} has no frame")
    return np.ascontiguousarray(image, np.uint8)


def _read_clip(source: Path, scene: Scene) -> Iterator[NDArray[np.uint8]]:
    """Reads the frames of the scene's clip from *source* at :data:`FPS`."""
    import av
    import cv2

    due_s, end_s = scene.shot
    with av.open(str(source)) as container:
        for frame in container.decode(video=0):
            time_s = frame.time or 0.0
            if time_s >= end_s:
                return
            if time_s >= due_s:
                due_s += 1 / FPS
                yield np.asarray(cv2.resize(frame.to_ndarray(format="bgr24"), scene.size), np.uint8)


def _indices(scene: Scene, frame_count: int, clip_frames: int, seconds: float) -> Sequence[int]:
    """Returns the clip index of each frame.

    The clip plays back and forth, because a cut would look like motion.
    """
    indices = []
    position = 0
    for number in range(frame_count):
        if scene.moves(number / FPS, seconds):
            position += 1
        phase = position % max(1, 2 * clip_frames - 2)
        indices.append(phase if phase < clip_frames else 2 * clip_frames - 2 - phase)
    return indices
