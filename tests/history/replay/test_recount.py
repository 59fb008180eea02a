"""``edgesdk counts --recompute`` counts recordings with the present lines and zones."""

import json
import re
import shutil
import sqlite3
import sys
from contextlib import closing
from datetime import datetime
from types import SimpleNamespace

import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from edgesdk.capture.readers.geometry import TAG_KEY, CameraGeometry
from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE
from edgesdk.cli import recount
from edgesdk.cli.counts import counts
from edgesdk.cli.replay import Span, run_over
from edgesdk.config import load_config
from edgesdk.errors import ModelNotFound, UsageError
from edgesdk.history.replay.configured import configured_applications
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.values import VALUES_FILE, KeptValue, write_values
from edgesdk.models import ModelRegistry
from edgesdk.models.corrections.false_objects import FalseObject, colour_grid, tolerance_of
from edgesdk.models.score_head import Corrections, ScoreHead
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, heads_file, write_heads
from edgesdk.runtime.pipeline.tracking import VIEW_MOVES_KEY, VIEW_SPEED_KEY
from tests.history.corrections.yard import PERSON, POSTER, POSTER_BOX, START, Yard, image_of
from tests.history.scenes import SIZE, record
from tests.history.stored import HOUR, SECOND

pytestmark = pytest.mark.slow

ZONE = "zones = { wall = [[0.3, 0], [0.6, 0], [0.6, 1], [0.3, 1]] }\n"
PIXEL_APP = """
import numpy as np
import edgesdk as edge

@edge.operator(version=1)
def green(frame) -> edge.Detections:
    ys, xs = np.nonzero(frame[..., 1] > 180)
    boxes = np.array([[xs.min(), ys.min(), xs.max(), ys.max()]] if len(xs) else [], np.float32)
    ones = np.ones(len(boxes), np.float32)
    return edge.Detections(boxes.reshape(-1, 4), ones, ones.astype(np.int32), ("x",) * len(ones))

@edge.app
def app(camera, *, lines, **others):
    return {"gate": camera.apply(green).track().line_count(line=lines["gate"])}
"""


@pytest.fixture(scope="module")
def analysed(tmp_path_factory):
    """Two people cross the yard, and a poster stands in a zone while the hour changes."""
    yard = Yard(tmp_path_factory.mktemp("yard"))
    with (yard.folder / "node.toml").open("a") as file:
        file.write(ZONE)
    for start_s in (60, 300):
        hour = record(
            yard.folder / "history/yard",
            START + start_s * SECOND,
            9,
            draw=lambda number: image_of([PERSON] if number < 40 else [], number),
        ).parent
    record(hour.parents[1], START + HOUR - 2 * SECOND, 4, draw=lambda _: image_of([POSTER], 0))

    run_from(yard.folder, hour / "yard.jsonl")
    return yard.folder


def run_from(folder, out):
    """Returns the inferences of a run over the recordings, and its last outputs."""
    config = load_config(folder / "node.toml")
    span = Span(Archive(folder / "history"), START, START + 2 * HOUR)
    node = run_over(span, configured_applications(config, span, []), [], out=out, config=config)
    outputs = json.loads(out.read_text().splitlines()[-1])["outputs"]
    return sum(node.summary().inferences.values()), outputs


@pytest.fixture
def folder(analysed, tmp_path):
    return shutil.copytree(analysed, tmp_path / "node")


def edit(folder, old, new):
    (folder / "node.toml").write_text((folder / "node.toml").read_text().replace(old, new))


def printed(folder, *options):
    first, last = (datetime.fromtimestamp(at // SECOND).date() for at in (START, START + 4 * HOUR))
    words = ["--config", folder / "node.toml", "--from", first, "--to", last, *options]
    command = typer.Typer()
    command.command()(counts)
    return CliRunner().invoke(command, list(map(str, words)), catch_exceptions=False).stdout


def counters(folder, *options):
    report = json.loads(printed(folder, "--json", *options))
    return {counter["name"]: counter for counter in report["counters"]}


def totals(folder, *options):
    figures = {name: counter["total"] for name, counter in counters(folder, *options).items()}
    return {name: total["in"] + (total["out"] or 0) for name, total in figures.items()}


def test_unchanged_settings_give_the_stored_counts(folder):
    stored = counters(folder)
    for name, counter in counters(folder, "--recompute").items():
        for figures, live in zip(counter["periods"], stored[name]["periods"], strict=True):
            assert figures == live | {"recorded_on": []}
    assert totals(folder, "--recompute") == {"gate": 2, "wall": 3}


def test_a_later_ground_and_line_give_speeds_and_origins(folder):
    ground = "ground = [[0, 0, 0, 0], [1, 0, 8, 0], [1, 1, 8, 6], [0, 1, 0, 6]]\n"
    edit(folder, ZONE, ZONE + ground)
    edit(
        folder,
        "gate = [[0.7, 0], [0.7, 1]]",
        "gate = [[0.7, 0], [0.7, 1]], new = [[0.4, 0], [0.4, 1]]",
    )

    assert "speeds" not in counters(folder)["gate"]["total"]
    total = counters(folder, "--recompute", "--name", "gate")["gate"]["total"]
    (speeds,) = total["speeds"].values()
    (origins,) = total["origins"].values()
    assert (speeds["count"], sum(origins["new"])) == (2, 2)


def test_new_lines_need_no_video_and_change_nothing_stored(folder, monkeypatch):
    monkeypatch.delattr(recount, "run_over")
    for video in folder.rglob("*.mp4"):
        video.write_bytes(b"")
    edit(
        folder,
        "gate = [[0.7, 0], [0.7, 1]]",
        "gate = [[0, 0.1], [1, 0.1]], new = [[0.4, 0], [0.4, 1]]",
    )
    contents = {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}

    assert totals(folder, "--recompute") == {"gate": 0, "new": 2, "wall": 3}
    assert totals(folder, "--recompute", "--name", "new") == {"new": 2}
    assert totals(folder) == {"gate": 2, "wall": 3}
    assert all(
        file.read_bytes() == data for file, data in contents.items() if "-shm" not in file.name
    )


def test_another_detector_setting_analyses_the_video_once(folder, monkeypatch):
    edit(folder, ZONE, 'regions = "frame"')
    assert totals(folder, "--recompute") == {"gate": 2}
    monkeypatch.delattr(recount, "run_over")
    assert totals(folder, "--recompute") == {"gate": 2}


def test_an_operator_on_pixels_gets_the_video(folder):
    (folder / "pixels.py").write_text(PIXEL_APP)
    edit(folder, "edgesdk.programs:watch", "pixels.py:app")
    assert totals(folder, "--recompute") == {"gate": 2}


@pytest.mark.parametrize(
    ("keys", "crossings"),
    [([VIEW_MOVES_KEY], 1), ([VIEW_MOVES_KEY, f"{VIEW_SPEED_KEY} 0"], 2)],
    ids=["unknown speed", "drift"],
)
def test_a_moving_view_limits_counting_as_it_did_live(folder, keys, crossings):
    times_ns = range(START + 60 * SECOND, START + 64 * SECOND, SECOND // 10)
    moves = [KeptValue("yard", at, 1, at // 10**8, key, True) for at in times_ns for key in keys]
    write_values(next(folder.rglob("yard.jsonl")).parent, moves)
    total = counters(folder, "--recompute")["gate"]["total"]
    assert total["in"] + total["out"] == crossings
    assert "unreliable" in total["marks"]


def test_a_restart_does_not_count_a_zones_occupant_again(folder):
    camera = folder / "history/yard"
    hour = record(
        camera,
        START + 2 * HOUR,
        4,
        draw=lambda _: np.roll(image_of([POSTER], 0), (28, -28), (0, 1)),
    ).parent
    rows = np.fromfile(hour / FRAMES_FILE, FRAME_ROW)
    rows["incarnation"] = 2
    rows["sequence"] = 1 + np.arange(len(rows))
    rows.tofile(hour / FRAMES_FILE)
    assert totals(folder, "--recompute") == {"gate": 2, "wall": 3}


def test_time_without_video_is_marked_and_names_its_node(folder, monkeypatch):
    for video in folder.rglob("*.mp4"):
        video.unlink()
    (folder / "history/yard").rename(folder / "expired")
    span_us = START // 1000, (START + 60 * SECOND) // 1000
    monkeypatch.setattr(recount, "recorded_elsewhere", lambda *_: {"yard": {"barn": [span_us]}})
    assert "barn" not in printed(folder, "--recompute")  # another camera of the same name

    edit(
        folder,
        'uri = "synthetic:"',
        'uri = "rtsp://127.0.0.1:1/"\nnodes = ["house", "barn"]\n[cluster]\nbundle = "absent"',
    )
    rows = printed(folder, "--recompute", "--csv", "--name", "gate").splitlines()[1:]
    assert all(",,,not analysed" in row for row in rows)
    assert sum(row.endswith("; recorded on barn") for row in rows) == 1
    assert "not analysed, recorded on barn" in printed(folder, "--recompute")


@pytest.mark.parametrize("option", ["--camera", "--name"])
def test_an_unknown_name_is_an_error(folder, option):
    with pytest.raises(UsageError, match=r"there is no line or zone.*'typo'"):
        printed(folder, "--recompute", option, "typo")


def notes(folder):
    return json.loads(printed(folder, "--json", "--recompute"))["notes"]


def edit_values(folder, sql):
    for file in folder.rglob(VALUES_FILE):
        with closing(sqlite3.connect(file)) as database, database:
            database.execute(sql)


def test_an_occupant_from_before_an_outage_of_days_does_not_enter(folder):
    later = START + 72 * HOUR
    moved_poster = np.roll(image_of([POSTER], 0), (28, -28), (0, 1))
    hour = record(folder / "history/yard", later, 2, draw=lambda _: moved_poster).parent
    rows = np.fromfile(hour / FRAMES_FILE, FRAME_ROW)
    rows["incarnation"] = 2
    rows["sequence"] = 1 + np.arange(len(rows))
    rows.tofile(hour / FRAMES_FILE)
    day = datetime.fromtimestamp(later // SECOND).date()
    assert totals(folder, "--recompute", "--from", day, "--to", day) == {"gate": 0, "wall": 0}


def test_the_seconds_before_a_crash_are_analysed_again(folder, monkeypatch):
    first_lost = (START + 301 * SECOND) // 10**8
    for table in ("vals", "gates"):
        edit_values(folder, f"DELETE FROM {table} WHERE sequence >= {first_lost}")
    for index in folder.rglob(FRAMES_FILE):  # the video of the poster is from after the crash
        rows = np.fromfile(index, FRAME_ROW)
        rows[rows["utc_ns"] < START + 400 * SECOND].tofile(index)

    with monkeypatch.context() as patch:
        patch.setattr(recount, "run_over", fail_to_load)
        (note,) = notes(folder)
    assert note.startswith("yard lacks some seconds between")
    assert totals(folder, "--recompute")["gate"] == 2


def fail_to_load(*arguments, **options):
    raise ModelNotFound("no runtime")


def set_rotate(folder, degrees):
    edit(folder, '"synthetic:"', f'"rtsp://127.0.0.1:1/?edge.rotate={degrees}&edge.aspect=16:9"')


def crossings(folder, *options):
    total = counters(folder, *options)["gate"]["total"]
    return total["in"], total["out"]


@pytest.mark.parametrize(
    ("degrees", "line"),
    [
        (0, [[0.5, 0.1], [0.5, 0.8]]),
        (90, [[0.9, 0.5], [0.2, 0.5]]),
        (180, [[0.5, 0.9], [0.5, 0.2]]),
        (270, [[0.1, 0.5], [0.8, 0.5]]),
    ],
)
def test_a_line_that_is_redrawn_after_rotating_counts_the_same(folder, degrees, line):
    set_rotate(folder, degrees)
    edit(folder, "[[0.7, 0], [0.7, 1]]", str(line))
    assert crossings(folder, "--recompute") == crossings(folder)
    assert ["another rotation" in note for note in notes(folder)] == [True] * bool(degrees)


def test_a_run_rotates_ignored_areas_too_and_keeps_the_recorded_boxes(folder):
    _, before = run_from(folder, folder / "before.jsonl")
    set_rotate(folder, 90)
    edit(folder, ZONE, "ignore = { sky = [[0.9, 0], [1, 0], [1, 1], [0.9, 1]] }")
    _, outputs = run_from(folder, folder / "sky.jsonl")
    assert outputs["tracks"] == before["tracks"]

    edit(folder, "[[0.9, 0], [1, 0], [1, 1], [0.9, 1]]", "[[0, 0.5], [1, 0.5], [1, 0.7], [0, 0.7]]")
    _, outputs = run_from(folder, folder / "wall.jsonl")
    assert outputs["tracks"]["items"] == []


@pytest.mark.parametrize("is_remounted", [False, True])
def test_a_rotation_that_keeps_the_view_moves_no_line(folder, is_remounted):
    landscape = image_of([PERSON], 0)  # as at the start of the analysed files
    camera = folder / "history/yard"
    upside_down = landscape[::-1, ::-1].copy()
    sent = upside_down if is_remounted else landscape
    record(camera, START + 30 * HOUR, 1, draw=lambda _: sent, incarnation=2)
    tags = {TAG_KEY: CameraGeometry(180).tag}
    record(camera, START + 31 * HOUR, 1, draw=lambda _: sent, tags=tags, incarnation=3)
    night = np.zeros_like(sent)
    record(camera, START + 40 * HOUR, 1, draw=lambda _: night, tags=tags, incarnation=3)
    set_rotate(folder, 180)

    stored = crossings(folder)
    assert crossings(folder, "--recompute") == (stored if is_remounted else stored[::-1])


def test_raw_frames_that_were_rotated_before_recording_move_no_line(folder):
    edit(folder, '"synthetic:"', '"v4l2:/dev/video0?rotate=180"')
    assert crossings(folder, "--recompute") == crossings(folder)
    assert "does not say its rotation" in notes(folder)[0]


def set_update(folder, *boxes):
    """Makes the camera's update remove what *boxes* show in a frame with the poster."""
    examples = []
    for box in boxes:
        fractions = np.array(box) / (SIZE * 2)
        grid = colour_grid(image_of([POSTER], 0), fractions)
        fields = {"box": tuple(fractions.tolist()), "grids": (grid,), "label": "person"}
        examples.append(FalseObject(mark="1", event="1", tolerance=tolerance_of(grid), **fields))

    corrections = Corrections(false_objects=tuple(examples))
    head = ScoreHead(seen_ns=1, mean=(), spread=(), weights={}, corrections=corrections)
    card = ModelRegistry(folder / "cache").resolve(str(folder / "mock.toml"))
    model = AdaptedModel(name=card.name)
    write_heads(folder / "state", "yard", card.digest, model.accept(head) if boxes else model)


def test_an_update_removes_false_objects_from_the_past_without_inference(folder):
    why_before = Yard.why(SimpleNamespace(folder=folder), 60)
    set_update(folder, POSTER_BOX)
    inferences, outputs = run_from(folder, folder / "again.jsonl")
    assert (inferences, outputs["wall"]["total"]) == (0, 2)
    assert totals(folder, "--recompute") == {"gate": 2, "wall": 2}
    assert notes(folder) == []

    assert totals(folder) == {"gate": 2, "wall": 3}
    assert Yard.why(SimpleNamespace(folder=folder), 60) == why_before
    set_update(folder)
    assert totals(folder, "--recompute") == {"gate": 2, "wall": 3}


def test_undoing_an_update_recovers_its_objects_from_the_video(folder, monkeypatch):
    set_update(folder, POSTER_BOX)
    edit_values(folder, "DELETE FROM vals")
    assert totals(folder, "--recompute")["wall"] == 2

    # Without the node's state, nothing says that the update was undone.
    heads_file(folder / "state", "yard").unlink()
    assert totals(folder, "--recompute")["wall"] == 2

    set_update(folder)
    with monkeypatch.context() as patch:
        patch.setattr(recount, "run_over", fail_to_load)
        (note,) = notes(folder)
    assert note.startswith("yard is counted without its present update between")
    assert totals(folder, "--recompute")["wall"] == 3
    monkeypatch.delattr(recount, "run_over")
    assert totals(folder, "--recompute")["wall"] == 3


def other_model(folder, keys=""):
    text = (folder / "mock.toml").read_text().replace("mock-yolox", "other")
    (folder / "other.toml").write_text(keys + text)
    return folder / "other.toml"


def totals_with(folder, model):
    report = json.loads(printed(folder, "--json", "--recompute", "--model", model))
    assert "all frames" in report["model_note"]
    pairs = zip(report["counters"], report["with_model"], strict=True)
    return {old["name"]: (old["total"]["in"], new["total"]["in"]) for old, new in pairs}


def test_another_model_is_counted_beside_the_configured_one(folder, monkeypatch):
    messages = []
    monkeypatch.setattr(recount.console, "print", lambda text="", **_: messages.append(str(text)))
    model = other_model(folder, "thresholds = { high = 1.0, start = 1.0 }\n")

    assert totals_with(folder, model)["wall"] == (3, 0)
    assert "frames with other will take about" in "".join(messages)
    assert totals(folder) == {"gate": 2, "wall": 3}

    table = printed(folder, "--recompute", "--model", model, "--name", "wall")
    assert re.search(r"total\s+3\s+\S+\s+0\s", table), table
    assert "No frame of this period is left" in "".join(messages)


def test_false_objects_serve_another_model(folder):
    set_update(folder, POSTER_BOX)
    assert totals_with(folder, other_model(folder))["wall"] == (2, 2)


def test_a_model_needs_a_recount_and_must_exist(folder):
    with pytest.raises(UsageError, match="--model needs --recompute"):
        printed(folder, "--model", "yolox-s")
    with pytest.raises(ModelNotFound, match="did you mean"):
        printed(folder, "--recompute", "--model", "yolox-ss")


def test_an_unknown_model_is_named_without_the_cluster_extra(folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    monkeypatch.setitem(sys.modules, "edgesdk.node.recount.peer_model", None)
    with pytest.raises(ModelNotFound, match="did you mean"):
        printed(folder, "--recompute", "--model", "yolox-ss")
