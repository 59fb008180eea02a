"""The video of moving objects is synced, and the files that a power cut tears stay usable."""

import os
import threading

import av
import numpy as np
import pytest

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.history.results import HistorySink
from edgesdk.history.store import file_syncer
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_files import hour_files
from edgesdk.history.store.spans import Span
from edgesdk.history.store.video_syncer import MovementDetector, _files_around
from edgesdk.history.video.export import export_clip
from edgesdk.support.records import CaptureTime, ResultRecord
from edgesdk.support.time_units import HOUR, SECOND
from edgesdk.values import Detections
from tests.history.scenes import record
from tests.waiting import PATIENCE, wait_for

TURN_NS = 499_311 * HOUR  # 2026-12-17 15:00
CAR = [100, 100, 300, 200]


def person_at(left):
    return [left, 50, left + 60, 200]


def detections(*boxes):
    count = len(boxes)
    corners = np.array(boxes, np.float32).reshape(-1, 4)
    return Detections(corners, np.ones(count, np.float32), np.zeros(count, np.int32), ("person",))


def is_active(detector, boxes, now_s):
    return detector.hold_s(boxes, ["car"] * len(boxes), now_s) > 0


def result(camera, outputs, utc_ns=TURN_NS):
    captured = CaptureTime(utc_ns=utc_ns, mono_ns=0)
    frame = {"incarnation": 1, "sequence": 1, "captured": captured, "width": 640, "height": 360}
    return ResultRecord(app="app", camera=camera, state="ok", outputs=outputs, **frame)


def test_parked_objects_rest_despite_jitter_and_missed_detections():
    random = np.random.default_rng(1)
    parked = np.array([CAR, person_at(400)])
    detector = MovementDetector()
    assert is_active(detector, parked, 0)
    for second in range(200):
        boxes = parked + random.uniform(-6, 6, parked.shape)
        assert not is_active(detector, boxes[random.random(2) < 0.6], second)


@pytest.mark.parametrize(("count", "found_share"), [(30, 0.6), (300, 0.95)])
def test_a_car_park_rests_although_no_frame_shows_every_car(count, found_share):
    random = np.random.default_rng(1)
    cars = np.array([person_at(100 * number) for number in range(count)])
    detector = MovementDetector()
    active = [
        is_active(detector, cars[random.random(count) < found_share], frame / 5)
        for frame in range(600)
    ]
    assert not any(active[450:])


@pytest.mark.parametrize("stays", [True, False])
def test_an_object_that_stops_is_active_for_a_minute_while_in_view(stays):
    detector = MovementDetector()
    is_active(detector, [CAR], 0)
    for second in range(10, 15):
        assert is_active(detector, [CAR, person_at(30 * second)], second)

    boxes = [CAR, person_at(30 * 14)] if stays else [CAR]
    active = [second for second in range(15, 200) if is_active(detector, boxes, second)]
    assert active == (list(range(15, 74)) if stays else [])


def test_a_poster_is_parked_from_the_start():
    detector = MovementDetector()
    holds_s = [detector.hold_s([person_at(400)], ["person"], second) for second in range(100)]
    assert not any(holds_s[1:])

    for left in 0, 100, 200:
        assert detector.hold_s([person_at(400), person_at(left)], ["person"] * 2, 100)
    assert not detector.hold_s([person_at(400)], ["person"], 101)


def test_each_visitor_who_stands_at_one_spot_is_active_for_an_hour():
    detector = MovementDetector()
    detector.hold_s([], [], 0)
    for arrival_s in 100, 10_000:
        for left in 200, 300, 400:
            detector.hold_s([person_at(left)], ["Person"], arrival_s)
        holds_s = [
            detector.hold_s([person_at(400)], ["Person"], arrival_s + 60 * minute)
            for minute in range(90)
        ]
        assert min(holds_s[:60]) > 20  # which outlasts one miss behind a gate
        assert not any(holds_s[60:])


@pytest.mark.parametrize("lefts", [range(0, 200, 2), [0, 10, 20, 10] * 25, [0, 200, 400] * 30])
def test_an_object_that_creeps_paces_or_repeats_a_path_keeps_moving(lefts):
    detector = MovementDetector()
    moved = [is_active(detector, [CAR, person_at(left)], 0) for left in lefts]
    assert all(any(moved[start : start + 5]) for start in range(len(moved) - 5))


@pytest.mark.parametrize(
    ("starts_s", "now_s", "synced_s"),
    [
        ([-70, -50, -30, -10, 10], 12, [-30, -10, 10]),  # the turn of an hour
        ([-21, -1, 1], -2, [-21, -1, 1]),  # the result is older than the newest file
        ([-600, -300], 5, [-300]),  # rare key frames
        ([100, 120, 900, 920], 125, [100, 120]),  # the clock was set back
    ],
)
def test_the_files_that_can_be_unsynced(tmp_path, starts_s, now_s, synced_s):
    videos = {}
    for start_s in starts_s:
        hour = hour_folder(tmp_path, TURN_NS + start_s * SECOND)
        hour.mkdir(parents=True, exist_ok=True)
        videos[start_s] = hour / video_name(start_s % 3600 * 1000)
        videos[start_s].touch()

    expected = {videos[start_s] for start_s in synced_s}
    expected |= {video.with_name(FRAMES_FILE) for video in expected}
    assert set(_files_around(tmp_path, TURN_NS + now_s * SECOND)) == expected


@pytest.fixture
def sink(tmp_path):
    sink = HistorySink(tmp_path, tmp_path.joinpath)
    sink.start()
    yield sink
    sink.close()


def test_video_is_synced_for_boxes_crossings_and_the_detections_of_a_counter(
    tmp_path, sink, monkeypatch
):
    synced = []
    monkeypatch.setattr(file_syncer, "_sync_path", synced.append)
    outputs = {
        "empty": {"found": detections().to_json()},
        "boxes": {"found": detections(CAR).to_json()},
        "line": {"gate": {"crossed": [7]}},
        "counter": {"gate": {"crossed": []}},
    }
    videos = {camera: record(tmp_path / camera, TURN_NS, 1) for camera in outputs}
    for camera in outputs:
        sink.put(result(camera, outputs[camera]))
    assert sink.flush(PATIENCE)
    for camera in "empty", "counter":
        sink.note_values(camera, "model", TURN_NS, [detections(CAR), None])

    expected = set()
    for video in videos["boxes"], videos["line"], videos["counter"]:
        expected |= {video, video.with_name(FRAMES_FILE), *video.parents[:4]}
    wait_for(lambda: expected <= set(synced), skip_s=0.05)
    assert not any(path.is_relative_to(tmp_path / "empty") for path in synced)


def test_a_hanging_sync_holds_up_no_result(tmp_path, sink, monkeypatch):
    is_hanging = threading.Event()
    may_return = threading.Event()
    monkeypatch.setattr(file_syncer, "_sync_path", lambda _: is_hanging.set() or may_return.wait())
    record(tmp_path / "door", TURN_NS, 1)
    try:
        for left in 0, 100, 200:
            sink.put(result("door", {"found": detections(person_at(left)).to_json()}))
            assert sink.flush(PATIENCE)
            assert is_hanging.wait(PATIENCE)
    finally:
        may_return.set()


@pytest.mark.parametrize("zeros", [0, 8192], ids=["cut off", "zeros"])
@pytest.mark.parametrize("torn", ["video", "index", "both"])
def test_torn_files_are_exported_up_to_the_damage_and_can_expire(tmp_path, torn, zeros):
    first = record(tmp_path / "door", TURN_NS, 2)
    second = record(tmp_path / "door", TURN_NS + 2 * SECOND, 2)
    sizes = {}
    if torn != "index":
        sizes[second] = second.stat().st_size * 3 // 4
    if torn != "video":
        sizes[first.with_name(FRAMES_FILE)] = 30 * FRAME_ROW.itemsize + 20
    for file, size in sizes.items():
        os.truncate(file, size)
        os.truncate(file, size + zeros)

    span = Span(Archive(tmp_path), TURN_NS, TURN_NS + 10 * SECOND)
    export_clip(span, "door", tmp_path / "clip.mp4")
    with av.open(tmp_path / "clip.mp4") as clip:
        assert 28 <= len(list(clip.decode(video=0))) < 40
    assert not hour_files(first.parent).foreign


@pytest.mark.parametrize("size", [0, 20, 8192])
def test_new_files_that_a_cut_left_blank_can_expire(tmp_path, size):
    for name in video_name(0), FRAMES_FILE:
        (tmp_path / name).write_bytes(bytes(size))
    other = tmp_path / video_name(1)
    other.write_bytes(bytes(1 << 17) + b"of another program")
    assert hour_files(tmp_path).foreign == [other]


@pytest.mark.parametrize("size", [0, 8192])
def test_blank_files_of_other_programs_stay(tmp_path, size):
    others = [tmp_path / video_name(0), tmp_path / "labels.jsonl"]
    for file in others:
        file.write_bytes(bytes(size))
    assert hour_files(tmp_path).foreign == others


def test_an_index_that_continues_after_zeros_can_expire(tmp_path):
    index = record(tmp_path / "door", TURN_NS, 1).with_name(FRAMES_FILE)
    index.write_bytes(bytes(100 * FRAME_ROW.itemsize) + index.read_bytes())
    assert not hour_files(index.parent).foreign
