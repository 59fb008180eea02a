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

_GLIMPSE = 0.7  # seconds of each burst of motion on a quiet camera
_MOVING_STEP = FPS // 5
_STILL_STEP = FPS * 2  # capture removes a longer gap as a timestamp jump


@dataclass(frozen=True, slots=True)
class Scene:
    """A demo node and its camera, which share the name.

    shot: the start and end of the clip in the video, in seconds.
    service_ms: the emulated accelerator's time per frame.
    every: the seconds between bursts of motion outside the spike; 0 means constant motion.
    """

    name: str
    words: str
    asset: str
    shot: tuple[float, float]
    size: tuple[int, int]
    service_ms: int
    every: float
    spike: bool = False

    def moves(self, at: float, length: float) -> bool:
        """Returns whether the video plays at second *at* of a scene of *length* seconds."""
        if self.in_spike(at, length):
            return True
        return self.every == 0 or at % self.every < _GLIMPSE

    def offered_frames(self, length: float) -> list[int]:
        """Returns the indices, at :data:`FPS`, of the frames that the camera delivers."""
        return [
            index
            for index in range(max(1, round(length * FPS)))
            if index % (_MOVING_STEP if self.moves(index / FPS, length) else _STILL_STEP) == 0
        ]

    def in_spike(self, at: float, length: float) -> bool:
        return self.spike and SPIKE[0] <= at / length < SPIKE[1]


SCENES = (
    Scene("street", "quiet, then a spike", "bikes.mp4", (1.2, 2.2), (640, 272), 400, 4, spike=True),
    Scene("crossing", "always busy", "bikes.mp4", (3.1, 5.4), (640, 272), 300, 0),
    Scene("hall", "quiet", "carphone.mp4", (0, 4), (352, 288), 200, 4),
    Scene("garden", "quiet, no people", "bigbuckbunny.mp4", (0, 4), (640, 360), 150, 5),
)


def film(
    scene: Scene,
    source: Path,
    target: Path,
    seconds: float,
    *,
    still: bool = False,
    sparse: bool = False,
) -> int:
    """Writes *seconds* of *scene* to *target* as H.264 and returns the number of frames.

    still: repeat the first frame. sparse: write only :meth:`Scene.offered_frames`. Raises
    CaptureError if *source* cannot be read or *target* cannot be written.
    """
    import av

    from edgesdk.errors import CaptureError

    wanted = max(1, round(seconds * FPS))
    numbers = scene.offered_frames(seconds) if sparse else range(wanted)
    try:
        pictures = list(islice(_shot(source, scene), 1 if still else None))
        with av.open(str(target), "w") as container:
            stream = container.add_stream("libx264", rate=FPS)
            stream.width, stream.height = scene.size
            stream.pix_fmt = "yuv420p"
            # Frequent key frames start decoding quickly, and still frames compress to almost
            # nothing.
            stream.options = {"preset": "ultrafast", "crf": "20", "g": str(FPS), "bf": "0"}
            indices = _indices(scene, wanted, len(pictures), seconds)
            for number in numbers:
                frame = av.VideoFrame.from_ndarray(pictures[indices[number]], format="bgr24")
                frame.pts = number
                container.mux(stream.encode(frame))
            container.mux(stream.encode())
    except (av.FFmpegError, OSError) as error:
        raise CaptureError(f"cannot create the demo video {scene.name}: {error}") from None
    return len(numbers)


def picture_of(video: Path, index: int) -> NDArray[np.uint8]:
    """Reads frame *index* of *video* as BGR ``[h, w, 3]``."""
    import av

    picture = None
    with av.open(str(video)) as container:
        for number, frame in enumerate(container.decode(video=0)):
            picture = frame.to_ndarray(format="bgr24")
            if number == index:
                break
    if picture is None:
        raise ValueError(f"{video} has no frame")
    return np.ascontiguousarray(picture, np.uint8)


def _shot(source: Path, scene: Scene) -> Iterator[NDArray[np.uint8]]:
    """Reads the frames of the scene's clip from *source* at :data:`FPS`."""
    import av
    import cv2

    due, end = scene.shot
    with av.open(str(source)) as container:
        for frame in container.decode(video=0):
            at = frame.time or 0.0
            if at >= end:
                return
            if at >= due:
                due += 1 / FPS
                yield np.asarray(cv2.resize(frame.to_ndarray(format="bgr24"), scene.size), np.uint8)


def _indices(scene: Scene, wanted: int, there: int, seconds: float) -> Sequence[int]:
    """Returns the clip index of each frame. Plays back and forth, because a cut looks like
    motion.
    """
    found = []
    at = 0
    for number in range(wanted):
        if scene.moves(number / FPS, seconds):
            at += 1
        turn = at % max(1, 2 * there - 2)
        found.append(turn if turn < there else 2 * there - 2 - turn)
    return found
