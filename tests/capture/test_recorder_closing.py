"""A worker with two streams closes its recorder while the main stream's thread still records."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import Mock

import av
import cv2
import numpy as np

from edgesdk.capture.recording.recorder import Recorder
from tests.waiting import PATIENCE

SIZE = 64, 64


def test_closing_waits_for_the_packet_that_is_being_written(tmp_path):
    jpeg = cv2.imencode(".jpg", np.zeros((*SIZE, 3), np.uint8))[1].tobytes()
    recorder = Recorder(tmp_path)
    recorder.write_image(jpeg, "mjpeg", SIZE)
    muxer = recorder._container
    is_writing = threading.Event()
    may_continue = threading.Event()

    def mux_slowly(packet):
        is_writing.set()
        may_continue.wait(PATIENCE)
        muxer.mux_one(packet)

    recorder._container = Mock(wraps=muxer, mux_one=mux_slowly)
    with ThreadPoolExecutor() as threads:
        writing = threads.submit(recorder.write_image, jpeg, "mjpeg", SIZE)
        assert is_writing.wait(PATIENCE)
        closing = threads.submit(recorder.close, PATIENCE)
        closed_early = wait([closing], 0.1).done
        may_continue.set()

    assert not closed_early
    assert writing.result().file is not None
    assert closing.exception() is None
    (file,) = tmp_path.rglob("*.mp4")
    with av.open(file) as video:
        assert len(list(video.decode(video=0))) == 2
