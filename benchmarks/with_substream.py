"""Gives a video file an emulated sub-stream, for the benchmarks of counts.

usage: python benchmarks/with_substream.py SUBSTREAM.MP4 COMMAND [ARGUMENT ...]

The pipeline gets the sub-stream's pixels, and the file's own only for the frames whose regions
need them. Unlike a camera's streams, the two are exactly in step, and no request fails.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import av

from edgesdk.capture.demand import FrameTag
from edgesdk.cli.entry import main
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline import camera
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
from edgesdk.runtime.pipeline.frame_views import view_of
from edgesdk.runtime.pipeline.regions import RegionControl, RegionFrame

HEIGHT = 360
BIT_RATE = "256k"
GOP_FRAMES = 10  # 2 s at 5 FPS


def encode_substream(clip: Path) -> Path:
    """Writes a small H.264 copy of *clip* beside it, and returns its path."""
    substream = clip.with_suffix(".sub.mp4")
    command = ["ffmpeg", "-nostdin", "-loglevel", "error", "-y", "-i", str(clip)]
    command += ["-vf", f"scale=-2:{HEIGHT}", "-preset", "veryfast", "-threads", "1", "-bf", "0"]
    command += ["-g", str(GOP_FRAMES), "-b:v", BIT_RATE, "-maxrate", BIT_RATE, "-bufsize", BIT_RATE]
    subprocess.run([*command, str(substream)], check=True)
    return substream


def decoded_frames(requests: Iterable[int]) -> int:
    """Returns how many frames a camera's worker would decode for these ascending frame numbers."""
    frames_by_gop = {number // GOP_FRAMES: number % GOP_FRAMES + 1 for number in requests}
    return sum(frames_by_gop.values())


@contextlib.contextmanager
def emulated_substream(substream: Path) -> Iterator[list[int]]:
    """Applies to one run on one file. Yields the numbers of the frames requested so far, from 0."""
    requests: list[int] = []
    begin = RegionControl.begin

    def reduced_view_of(frame: Any, max_pixels: int) -> FrameView:
        number = FrameTag.read(frame.data).sequence - 1
        small_frame = next(image for index, image in small_frames if index == number)
        full_view = view_of(frame, max_pixels)

        def fetch(reduced: ReducedFrame) -> None:
            requests.append(number)
            reduced.settle(full_view)

        small_view = FrameView(small_frame.to_ndarray(format="bgr24"))
        reduced = ReducedFrame(small_view, full_view.size, fetch)
        return FrameView.of_reduced(reduced)

    def begin_and_request(
        control: RegionControl, view: FrameView, info: FrameInfo, port: Any, *, exact: bool
    ) -> RegionFrame:
        frame = begin(control, view, info, port, exact=exact)
        if view.reduced is not None and view.reduced.lacks_detail(frame.plan.finest_scale):
            view.reduced.request_detail(lambda: None)
        return frame

    # The pipeline's own request would plan a file's frames before the earlier ones have finished.
    with (
        av.open(str(substream)) as container,
        patch.object(camera, "view_of", reduced_view_of),
        patch.object(CameraPipeline, "_awaits_detail", lambda *_: False),
        patch.object(RegionControl, "begin", begin_and_request),
    ):
        small_frames = enumerate(container.decode(video=0))
        yield requests


if __name__ == "__main__":
    with emulated_substream(Path(sys.argv.pop(1))):
        main()
