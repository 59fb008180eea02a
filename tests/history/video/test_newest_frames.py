"""Playback at the edges of recordings: a file that is being written, and gaps."""

import time
from contextlib import closing

import av
import pytest

from edgesdk.capture.recording.recorder import Recorder
from edgesdk.core.ring import FrameProperties, PixelFormat
from edgesdk.errors import HistoryError
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from tests.history.scenes import SIZE, record
from tests.history.stored import DAY, SECOND
from tests.history.web_nodes import START
from tests.waiting import wait_for

START_MS = START // 10**6
FUTURE_MS = 2**41


@pytest.fixture
def history(tmp_path):
    return HistoryPage(tmp_path / "history", lambda: None)


@pytest.mark.parametrize("codec", ["libx264", "mjpeg"])
@pytest.mark.parametrize("frames", [1, 2, 3, 4, 11, 13])
def test_a_file_that_is_being_written_is_not_called_damaged(history, tmp_path, codec, frames):
    camera = tmp_path / "history" / "door"
    start_ns = time.time_ns()
    record(camera, start_ns - 3 * SECOND, 2, codec)
    source = record(tmp_path / "source", START, 2, codec)
    with av.open(str(source)) as video, closing(Recorder(camera)) as recorder:
        for number, packet in zip(range(frames), video.demux(), strict=False):
            place = recorder.append(packet, video.streams.video[0])
            utc_ns = recorder.taken_ns(place)
            properties = FrameProperties(*SIZE, PixelFormat.I420, SIZE[0], utc_ns, utc_ns)
            recorder.note(place, number, 2, properties, 0)
        archive = Archive(camera.parent)
        wait_for(lambda: len(archive.video_rows("door", 0, 2**62)) == 20 + frames, "the index")

        newest = {"camera": "door", "at": FUTURE_MS}
        assert history.call("image", newest)
        clip = history.call("playback", newest)
        assert clip.start_ms * 10**6 > start_ns - 2 * SECOND
        while clip is not None:
            assert not clip.damaged
            clip = history.call("playback", newest | {"at": clip.next_ms, "seek": False})
        period = {"at": start_ns // 10**6 - 5000, "until": start_ns // 10**6 + 600_000}
        assert not history.call("export", newest | period).damaged


def test_a_file_that_lacks_many_frames_is_damaged(history, tmp_path):
    record(tmp_path / "history" / "door", START, 2).write_bytes(b"damaged")
    with pytest.raises(HistoryError, match="is damaged"):
        history.call("playback", {"camera": "door", "at": FUTURE_MS})


@pytest.mark.parametrize("gap_ms", [12_000, 37_000, DAY // 10**6])
def test_a_step_into_a_gap_ends_on_its_other_side(history, tmp_path, gap_ms):
    before_ms = START_MS + 1900
    after_ms = before_ms + 5000 + gap_ms
    for start_ms in (START_MS - 60_000, START_MS, after_ms):
        record(tmp_path / "history" / "door", start_ms * 10**6, 2)

    def step(from_ms, distance_ms):
        span = {"from_ms": from_ms, "to_ms": from_ms + distance_ms}
        return history.step("", "door", **span)

    for distance_ms in (1000, 10_000):
        assert step(before_ms, distance_ms) == after_ms
        assert step(after_ms, -distance_ms) == before_ms
    assert step(START_MS, 1000) == START_MS + 1000
    assert step(after_ms, 10_000) == after_ms + 1900
    assert step(START_MS - 59_000, -10_000) == START_MS - 60_000
