"""A scripted road whose application reports its own events, and settles colours."""

import json

import cv2

import edgesdk as edge
from edgesdk.capture.recording.files import hour_folder
from edgesdk.runtime import Node
from edgesdk.testing import ScriptedClassifier, ScriptedDetector
from tests.waiting import PATIENCE

NOTE = '=1+1 <b>"a"</b>'
SIZE = 640, 480


def _car(label, start_x, y, frame):
    x = start_x + 12 * frame
    return label, (x, y, x + 80, y + 60)


def _scene(upper, lower):
    """The upper car crosses in its first frames, before its colour can settle."""
    frames = [[_car(upper, 255, 100, n), _car(lower, 100, 300, n)] for n in range(20)]
    return [[]] * 5 + frames + [[]] * 15


DETECTOR = ScriptedDetector(_scene("car", "car"))
CLASSIFIER = ScriptedClassifier(_scene("red", "blue"))


@edge.operator(version=1, state=set)
def pairs(reported: set[int], tracks: edge.Detections) -> list[edge.Event]:
    """Reports the two cars once, with the upper one first, and then an event without tracks."""
    if len(tracks) < 2 or reported:
        return []
    reported.add(1)
    ids = tracks.track_ids[tracks.boxes[:, 1].argsort()]
    fields = {"metres": 1.2, "note": NOTE, "fast": True}
    return [edge.Event("close call", ids, fields), edge.Event("noise")]


@edge.app(deadline="60s")
def road(camera: edge.Camera):
    tracks = camera.detect("any").track().classify("paint", name="colour", settle=True)
    return {
        "tracks": tracks,
        "gate": tracks.line_count(line=[(0.5, 1), (0.5, 0)]),
        "bay": tracks.zone_count(polygon=[(0.5, 0), (1, 0), (1, 1), (0.5, 1)]),
        "near_miss": tracks.apply(pairs),
    }


def scripted(app=road):
    return CLASSIFIER.replace_in(DETECTOR.replace_in(app))


def write_video(file):
    """Writes the scene at 5 FPS, and returns its address."""
    writer = cv2.VideoWriter(str(file), cv2.VideoWriter.fourcc(*"MJPG"), 5, SIZE)
    for frame in DETECTOR.frames(*SIZE):
        writer.write(frame)
    writer.release()
    return f"{file}?pace=fast"


def results_of_road(folder):
    records = []
    cameras = {"road": write_video(folder / "road.avi")}
    with Node([scripted()], cameras, on_result=records.append) as node:
        assert node.wait(PATIENCE)
    return records


def store_results(camera, results, crossing_ns):
    """Stores the road's *results* so that its first crossing is at *crossing_ns*."""
    first_crossing = next(one for one in results if one["outputs"]["gate"]["crossings"])
    shift_ns = crossing_ns - first_crossing["captured"]["utc_ns"]
    for result in results:
        utc_ns = result["captured"]["utc_ns"] + shift_ns
        moved = {"camera": camera.name, "captured": {"utc_ns": utc_ns, "mono_ns": utc_ns}}
        file = hour_folder(camera, utc_ns) / "road.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as lines:
            print(json.dumps(result | moved), file=lines)
