"""Cards of generated videos, and studies of them with ``watch`` and a mock of YOLOX."""

import threading
import time
from fractions import Fraction

import av
import numpy as np

from edgesdk.capture import parse_source
from edgesdk.config import load_config
from edgesdk.history.replay.configured import applications_on
from edgesdk.history.web_view import HistoryPage
from edgesdk.node.survey.probe import find_videos
from edgesdk.node.survey.study import Study
from edgesdk.node.survey.timeline import timeline
from edgesdk.runtime.models.manager import no_progress
from tests.history.corrections.yard import mock_yolox

FPS = 10
WALK_FRAMES = 50  # a person walks to the right in every 5 s, and passes the middle after 2.1 s


def left_of(number):
    return 3 * (number % WALK_FRAMES)


def film(path, numbers, *, codec="libx264", options=None, stamp=lambda number: number):
    """Writes the frames with these *numbers*. *stamp* gets the index of each."""
    path.parent.mkdir(parents=True, exist_ok=True)
    options = {"g": "20", "preset": "veryfast", **(options or {})} if codec == "libx264" else {}
    with av.open(str(path), "w") as container:
        pixels = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        stream = container.add_stream(codec, FPS, options, width=160, height=96, pix_fmt=pixels)
        for index, number in enumerate(numbers):
            image = np.full((96, 160, 3), 40, np.uint8)
            if left_of(number) <= 126:
                image[20:90, left_of(number) : left_of(number) + 32, 1] = 255
            frame = av.VideoFrame.from_ndarray(image, format="bgr24")
            frame.pts, frame.time_base = stamp(index), Fraction(1, FPS)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def new_study(folder, *, is_kept=True):
    """Returns the study in ``folder/study``, which has a line across the middle."""
    study = Study(folder / "study", is_kept=is_kept)
    study.manifest.camera = "yard"
    study.write_settings(
        f'[node]\nstate = ".state"\ncache = "{folder}/cache"\n[history]\npath = "."\n'
        f'[apps.yard]\napp = "edgesdk.programs:watch"\n[apps.yard.params]\n'
        f'model = "{mock_yolox(folder)}"\nlines = {{ gate = [[0.5, 1], [0.5, 0]] }}\n'
    )
    return study


def sources_of(study, *videos):
    return find_videos(list(map(str, videos)), parse_source("camera.mp4"), study.folder)


def add(study, *videos, start="name"):
    files = study.read_files(sources_of(study, *videos), no_progress)
    study.add(timeline(files, start, time.time_ns()))


def count(study, progress=no_progress, cancel=None):
    """Brings *study* up to date, and returns the view of its pages."""
    settings = load_config(study.folder / "study.toml")
    study.save(no_progress)
    apps = applications_on(settings, "yard", "yard")
    study.count(settings, apps, progress, cancel or threading.Event())
    return HistoryPage(study.folder, lambda: None, config=settings)


def crossings(page):
    """Returns how many have crossed to the right, and to the left."""
    while not (report := page.counts({})).complete:
        pass
    (counter,) = report.counters
    return counter.total.came_in, counter.total.went_out
