"""Video that was held up gets the times at which it was captured; other video keeps its own."""

from __future__ import annotations

import random
from datetime import datetime, timezone

import numpy as np
import pytest

from edgesdk.capture.policies.arrivals import ArrivalCorrector, PacketBatcher, ReceivedPacket
from edgesdk.capture.readers.hls_times import HlsSegment, Playout, SegmentTimes, parse_segments
from tests.capture.test_clock import CAMERA_CLOCKS

SECOND = 10**9
START_S = 1000


def corrected(frames):
    """Returns the corrected arrivals of *frames*, which are (arrival, stamp) in seconds."""
    corrector = ArrivalCorrector()
    released = []
    for number, (arrival_s, stamp_s) in enumerate(frames):
        stamp_ns = None if stamp_s is None else round(stamp_s * SECOND)
        arrived_ns = round((START_S + arrival_s) * SECOND)
        released += corrector.add(ReceivedPacket(number, 1, False, stamp_ns, arrived_ns))
    released += corrector.settle(arrived_ns)

    assert [packet.data for packet in released] == list(range(len(frames)))
    times = np.array([packet.arrived_ns / SECOND - START_S for packet in released])
    assert (np.diff(times) >= 0).all()
    return times


def held_up(taken, *, start_s, end_s, speed):
    """Returns the arrivals over a link that stalls, and then carries *speed* times the stream."""
    arrivals = []
    for taken_s in taken:
        if start_s <= taken_s:
            interval_s = taken[1] - taken[0]
            taken_s = max(taken_s, end_s, arrivals[-1] + interval_s / speed)
        arrivals.append(taken_s)
    return arrivals


STAMPS = {
    "true": lambda taken_s: taken_s,
    "slow": lambda taken_s: taken_s * 10 / 12,
    "fast": lambda taken_s: taken_s * 1.2,
    "standing": lambda taken_s: 5.0,
    "missing": lambda taken_s: None,
}


@pytest.mark.parametrize("speed", [1.5, 100])
@pytest.mark.parametrize("stall_s", [1, 4, 30])
@pytest.mark.parametrize("fps", [5, 25])
@pytest.mark.parametrize("stamps", STAMPS)
def test_a_burst_after_a_stall_keeps_its_capture_times(stamps, fps, stall_s, speed):
    taken = np.arange(120 * fps) / fps
    arrivals = held_up(taken, start_s=15, end_s=15 + stall_s, speed=speed)
    times = corrected(list(zip(arrivals, map(STAMPS[stamps], taken), strict=True)))
    assert np.abs(times - taken).max() < 0.1


@pytest.mark.parametrize("stamps", STAMPS)
def test_a_camera_that_drops_frames_during_a_stall_delivers_old_ones_and_then_new_ones(stamps):
    taken = np.array([*np.arange(0, 17, 0.1), *np.arange(35.1, 50, 0.1)])
    arrivals = held_up(taken, start_s=15, end_s=35, speed=100)
    times = corrected(list(zip(arrivals, map(STAMPS[stamps], taken), strict=True)))
    assert np.abs(times - taken).max() < 0.1


@pytest.mark.parametrize("fps", [0.5, 4, 30])
@pytest.mark.parametrize("clock", CAMERA_CLOCKS)
def test_no_camera_clock_makes_prompt_frames_old(clock, fps):
    jitter = random.Random(1)
    taken = np.arange(30 * fps) / fps
    frames = []
    for index, taken_s in enumerate(taken):
        frames.append((taken_s + jitter.random() / 100, CAMERA_CLOCKS[clock](taken_s, index)))
    assert np.abs(corrected(frames) - taken)[taken > 1].max() < 0.3


def test_a_camera_that_pauses_or_slows_down_is_not_taken_for_a_stall():
    taken = np.array([*np.arange(0, 10, 0.04), *np.arange(13, 20, 0.04), *np.arange(20, 40, 2.0)])
    times = corrected([(taken_s, None) for taken_s in taken])
    assert np.abs(times - taken).max() < 0.01


def test_buffered_video_at_the_start_of_a_connection_is_old():
    taken = np.arange(-4, 5, 0.04)
    arrivals = [max(taken_s, index / 1000) for index, taken_s in enumerate(taken)]
    assert np.abs(corrected(list(zip(arrivals, taken, strict=True))) - taken).max() < 0.05


def test_a_playlist_gives_durations_dates_and_byte_ranges():
    playlist = """#EXTM3U
#EXTINF:2.5,title
a.ts
#EXT-X-PROGRAM-DATE-TIME:2026-01-01T01:00:00.500+0100
#EXTINF:2,
#EXT-X-BYTERANGE:100@50
b.ts
#EXTINF:2,
#EXT-X-BYTERANGE:70
b.ts
#EXT-X-PROGRAM-DATE-TIME:2026-13-45T00:00:00Z
#EXTINF:1,
c.ts
"""
    date_ns = round((datetime(2026, 1, 1, tzinfo=timezone.utc).timestamp() + 0.5) * SECOND)
    assert parse_segments(playlist) == [
        HlsSegment(("a.ts", 0), 2_500_000_000, None),
        HlsSegment(("b.ts", 50), 2 * SECOND, date_ns),
        HlsSegment(("b.ts", 150), 2 * SECOND, date_ns + 2 * SECOND),
        HlsSegment(("c.ts", 0), SECOND, None),
    ]


def start_error_s(fetch_times_s, *, clock_error_s=None, age_s=0):
    """Returns the error in the start of the newest of segments that begin every six seconds."""
    times = SegmentTimes()
    for now_s in fetch_times_s:
        segments = []
        for number in range(int(now_s // 6))[-4:]:
            date_ns = None if clock_error_s is None else (6 * number + clock_error_s) * SECOND
            segments.append(HlsSegment((str(number), 0), 6 * SECOND, date_ns))
        now_ns = round(now_s * SECOND)
        times.update(segments, now_ns, now_ns, age_s * SECOND)
    return times.spans_ns[str(number), 0][0] / SECOND - 6 * number


def test_segments_are_dated_by_the_best_evidence():
    assert start_error_s([65]) == 5
    assert start_error_s([65], clock_error_s=0) == 0
    assert start_error_s([65], age_s=4) == 1
    assert start_error_s([65, 72.5, 83]) == 0.5


def test_wrong_dates_of_a_server_cost_at_most_a_segment():
    assert start_error_s([65], clock_error_s=-3600) == 5
    assert start_error_s([65], clock_error_s=3600) == 5
    assert abs(start_error_s([65], age_s=3600)) <= 6


def test_segments_are_played_evenly_and_the_delay_of_a_stall_does_not_last():
    playout = Playout()
    due_s = []
    for number in range(100):
        playout.begin_segment((START_S + 2 * number) * SECOND, 2 * SECOND)
        arrival_s = START_S + max(2 * number + 2.5, 50 if number >= 10 else 0)
        for frame in range(20 * number, 20 * number + 20):
            captured_ns, delay_ns = playout.place(frame * SECOND // 10, round(arrival_s * SECOND))
            assert captured_ns == START_S * SECOND + frame * SECOND // 10
            due_s.append((captured_ns + delay_ns) / SECOND - START_S)

    assert np.allclose(np.diff(due_s[:200]), 0.1, atol=0.1)
    assert due_s[200] < 50 - 20, "old segments are overdue, and so are skipped"
    assert due_s[-1] - 199.9 < 2.6


def read_in_batches(read_s):
    """Simulates 10 s of a reader of a 20 FPS stream, whose reads take *read_s*. Returns the batches
    and how far it is behind at the end."""
    batcher = PacketBatcher()
    batches = []
    now_ns = 0
    for sent_ns in range(0, 10 * SECOND, SECOND // 20):
        batcher.read_start_ns = now_ns
        now_ns = max(now_ns + round(read_s * SECOND), sent_ns)
        batch = batcher.add(ReceivedPacket(sent_ns, 1, False, sent_ns, now_ns))
        if batch:
            batches.append(batch)
            now_ns += batcher.pause_after(batch[-1], SECOND // 5)
    return batches, (now_ns - sent_ns) / SECOND


def test_packets_that_are_read_in_batches_keep_their_arrival_times():
    batches, _ = read_in_batches(read_s=0.0001)
    assert {len(batch) for batch in batches[3:]} == {5}
    for batch in batches[3:]:
        assert [packet.arrived_ns for packet in batch] == [packet.data for packet in batch]
        assert {packet.due_ns for packet in batch} == {batch[-1].data}


def test_a_reader_on_a_busy_cpu_does_not_fall_behind_by_pausing():
    _, behind_s = read_in_batches(read_s=0.01)
    assert behind_s < 0.5
