"""With live=True, an iterable is a camera. Without it, a camera's pace gives one warning."""

import inspect
import itertools
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import edgesdk as edge
from edgesdk.core.ring import RingWriter
from edgesdk.errors import CaptureError, RingError, UsageError
from edgesdk.node.loop import camera_pace, live_images
from edgesdk.node.loop.camera_pace import Read, has_camera_pace
from tests.leaks import assert_leaves_nothing
from tests.node.loop.test_run import grey, levels, mean_level, means, node_threads
from tests.waiting import PATIENCE


def test_frames_have_their_own_pixels_sizes_and_arrival_times():
    was_received = threading.Semaphore(0)
    yielded_ns = []

    def camera():
        buffer = grey(0)
        for level, frame in enumerate([buffer, buffer, grey(0, 241, 321), buffer[..., 0]]):
            frame[...] = level
            yielded_ns.append(time.monotonic_ns())
            yield frame
            frame[...] = 99
            was_received.acquire(timeout=PATIENCE)

    results = []
    for result in edge.run(levels, camera(), live=True, fps=1):
        assert yielded_ns[-1] <= result.info.capture_mono_ns <= time.monotonic_ns()
        results.append(result)
        was_received.release()
    assert means(results) == [result.index for result in results] == [0, 1, 2, 3]
    assert [result.info.width for result in results] == [64, 64, 321, 64]


def test_a_slow_loop_gets_the_newest_frames_and_the_rest_are_counted():
    has_ended = threading.Event()

    def camera():
        yield from map(grey, range(100))
        has_ended.set()

    run = edge.run(levels, camera(), live=True)
    indices = [result.index for result in run if has_ended.wait(PATIENCE)]
    assert indices[-1] == 99
    assert run.dropped == 100 - len(indices) > 0


@pytest.mark.parametrize("last_height", [48, 241])
def test_the_loop_ends_although_no_sampler_picks_the_last_frames(last_height):
    @edge.app(deadline="60s")
    def rarely(camera):
        return {"level": camera.sample(fps=0.01).apply(mean_level)}

    was_received = threading.Event()

    def camera():
        yield grey(0)
        was_received.wait(PATIENCE)
        yield from (grey(1), grey(2), grey(3, last_height))

    results = []
    for result in edge.run(rarely, camera(), live=True):
        results.append(result)
        was_received.set()
    assert results[0].index == 0
    assert len(results) < 4


def test_errors_reach_the_loop(make_clip):
    def unplugged():
        yield grey(1)
        raise OSError("unplugged")

    run = edge.run(levels, unplugged(), live=True)
    assert next(run).index == 0
    with pytest.raises(OSError, match="unplugged"):
        next(run)
    with pytest.raises(CaptureError, match="is empty"):
        list(edge.run(levels, iter([]), live=True))
    with pytest.raises(UsageError, match="frame 0 is a NoneType"):
        list(edge.run(levels, iter([None]), live=True))
    with pytest.raises(UsageError, match="pace=real"):
        edge.run(levels, make_clip(2), live=True)


@pytest.mark.slow
def test_leaving_the_loop_closes_the_generator_and_leaves_nothing(monkeypatch):
    monkeypatch.setattr(live_images, "STOP_S", PATIENCE)

    def life_cycle():
        camera = (grey(1, 120, 160) for _ in itertools.count())
        for _ in edge.run(levels, camera, live=True):
            break
        assert inspect.getgeneratorstate(camera) == inspect.GEN_CLOSED
        assert not node_threads()

    assert_leaves_nothing(life_cycle)


def test_the_ring_of_a_killed_loop_is_removed():
    name = f"live-loop-{time.monotonic_ns():016x}"
    RingWriter(name, slot_bytes=1).close(unlink=False)
    list(edge.run(levels, iter([grey(1)]), live=True))
    assert not list(Path("/dev/shm").glob(f"*{name}*"))


def run_in_64_mb():
    """Runs in a process whose /dev/shm has Docker's default size."""
    live_images._RELEASE_S = PATIENCE

    def start(*sizes):
        def camera():
            for level, (width, height) in enumerate(sizes):
                yield grey(level, height, width)
                was_received.acquire(timeout=PATIENCE)

        was_received = threading.Semaphore(0)
        for result in edge.run(levels, camera(), live=True):
            yield result.index, result["level"].fields["mean"], result.frame.shape[1]
            was_received.release()

    # The last two rings do not fit side by side.
    growing = start((640, 480), (2688, 1520), (2880, 1620), (640, 480))
    assert list(growing) == [(0, 0, 640), (1, 1, 2688), (2, 2, 2880), (3, 3, 640)]

    loops = [start((1920, 1080)) for _ in range(4)]
    assert [next(loop) for loop in loops[:3]] == [(0, 0, 1920)] * 3
    with pytest.raises(RingError, match=r"1920x1080 need 19 MB in /dev/shm.*--shm-size"):
        next(loops[3])
    for loop in loops[:3]:
        assert list(loop) == []
    assert not list(Path("/dev/shm").iterdir())


@pytest.mark.slow
def test_large_frames_adapt_to_a_small_shared_memory(tmp_path):
    mount = "mount -t tmpfs -o size=64m tmpfs /dev/shm"
    if os.geteuid() != 0 or subprocess.call(["unshare", "-m", "sh", "-c", mount]):
        pytest.skip("capability: mounting a small tmpfs needs root")

    # The checkout comes last in the path, so that it does not hide the installed package.
    program = f"import sys; sys.path.append({str(Path(__file__).parents[3])!r}); "
    program += "from tests.node.loop.test_live import run_in_64_mb; run_in_64_mb()"
    command = ["unshare", "-m", "sh", "-c", f'{mount} && exec "$@"', "sh", sys.executable]
    subprocess.run([*command, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.parametrize(
    ("pause_ms", "durations_ms", "has_slept", "is_camera"),
    [
        (1, [32, 33], True, True),
        (200, [9, 30, 120], True, True),  # the analysis is slower than the camera
        (1, [32, 33], False, False),  # a decoder
        (1, [9, 30, 60], True, False),  # a decoder on other threads
        (200, [1], False, False),
    ],
)
def test_the_pace_of_a_camera(pause_ms, durations_ms, has_slept, is_camera):
    reads = [Read(0, 0, False)]
    for duration_ms in durations_ms * 12:
        started_at = reads[-1].ended_at + pause_ms / 1000
        reads.append(Read(started_at, started_at + duration_ms / 1000, has_slept))
    assert has_camera_pace(reads) == is_camera


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "live", "count"), [(iter, None, 1), (iter, False, 0), (list, None, 0)]
)
def test_the_warning_comes_at_most_once(kind, live, count, monkeypatch, caplog):
    monkeypatch.setattr(camera_pace, "has_camera_pace", lambda reads: True)
    assert len(list(edge.run(levels, kind([grey(1)] * 3), live=live))) == 3
    assert caplog.text.count("live=True") == count
