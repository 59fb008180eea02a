"""A job's state, share and results say what happened."""

import csv
import io
import json
import os
import signal

import pytest

from edgesdk.errors import ProgramError
from edgesdk.fleet.portal.cameras.errors import Reasons
from edgesdk.fleet.portal.jobs import retention
from edgesdk.fleet.portal.jobs.final_state import final_state
from edgesdk.fleet.portal.jobs.process import JobProcess
from edgesdk.fleet.portal.jobs.results import results_csv
from edgesdk.fleet.portal.jobs.view import _eta
from edgesdk.runtime.accounting.totals import saved_totals
from edgesdk.runtime.scripts.sandbox import check_sandbox
from tests.models.tiny_detector import write_detector
from tests.waiting import wait_for


def write_results(folder, times_s, outputs=None):
    """Writes a record for each time, of a camera that delivers 10 frames per second."""
    records = [
        {
            "camera": "c1",
            "state": "ok",
            "reason": None,
            "sequence": 10 * time_s + 1,
            "captured": {"utc_ns": (1000 + time_s) * 10**9},
            "outputs": outputs,
        }
        for time_s in times_s
    ]
    file = folder / "results.jsonl"
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    return file


@pytest.mark.parametrize(
    ("times_s", "held", "share"),
    [
        (range(45), 0, 1),
        (range(8), 0, 8 / 46),  # the camera died
        ([0, 1, 2, 12, 22, 32], 40, 1),  # a still scene
        ([0, 1, 2, 12, 22, 32, 42], 0, 1),  # the same on a cluster, whose counts are not known
    ],
)
def test_the_share_covers_the_whole_job(tmp_path, times_s, held, share):
    write_results(tmp_path, times_s)
    process = JobProcess(tmp_path)
    process.frame_counter.fps = 1
    row = {"fps": 1, "seconds": 45, "ended": 9999}
    assert _eta(row, process, {"c1": {"frames": {"held": held}}}, 1) == round(share, 4)


def test_every_saved_field_has_its_own_column(tmp_path):
    saved = {"type": "script", "count": 3, "items": ["a"], "time": 5, "car": {"type": "van"}}
    file = write_results(tmp_path, [0], {"output": saved})
    header, row = csv.reader(io.StringIO(b"".join(results_csv(file, {})).decode()))
    assert dict(zip(header[7:], row[7:], strict=True)) == {
        "count": "3",
        "items": '["a"]',
        "output.time": "5",
        "car.type": "van",
    }


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        ("OSError: cannot read from the camera: line 3",) * 2,
        ("see https://numpy.org/a.html line 3", "see https://… line 3"),
        ('Capture("rtsp://me:it\'s a@host/a b") line 3', 'Capture("rtsp://…") line 3'),
        ("f('src pw=a uri=rtsp://host pw=b') line 3", "f('rtsp://…') line 3"),
        ("can't open rtsp://host/a line 3", "can't open rtsp://… line 3"),
        ("Output: http://host/front door: code 404", "Output: the camera 404"),
        (
            'File "a", line 5, in main get("http://a/", auth=("me", "pw")) File "b", line 3',
            'File "a", line 5, in main get("http://… File "b", line 3',
        ),
        ("Capture('rtsp://me:cut off", "Capture('rtsp://…"),
    ],
)
def test_a_scripts_error_loses_only_its_addresses(error, shown):
    reasons = Reasons(["http://host/front door: code", ""], admin=False)
    assert reasons(f"job-1: script.py: {error}") == f"job-1: script.py: {shown}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "advice"), [({"model": "person-ssdlit"}, "did you mean"), ({"fps": 9}, "frame rate")]
)
def test_a_parameter_that_cannot_work_is_refused_at_once(demo_portal, params, advice):
    job = {"program": "watch", "cameras": [1], "fps": 1, "seconds": 4, "params": params}
    answer = demo_portal.client().post("/api/jobs", json={**job, "trial": True})
    assert answer.status_code == 400
    assert advice in answer.text
    assert ".py" not in answer.text


@pytest.mark.slow
def test_a_job_that_a_signal_stops_resumes_with_its_totals(demo_portal, tmp_path):
    model = write_detector(tmp_path / "models" / "site.onnx", "helmet")
    params = {"model": str(model), "classes": "helmet", "regions": "frame"}
    job = {"program": "watch", "cameras": [1], "fps": 5, "seconds": 86400, "params": params}
    admin, jobs = demo_portal.client("admin"), demo_portal.parts.jobs
    admin.post("/api/jobs", json=job).raise_for_status()
    state = jobs.process(1).folder / "state"
    wait_for(lambda: jobs.row(1)["state"] == "running", "a result", every=0.1)
    wait_for(lambda: saved_totals(state), "saved totals", every=0.1)

    jobs._loop.stop(timeout_s=None)
    for pid in jobs.process(1).pids():
        os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not jobs.process(1).running(), "its exit", every=0.1)
    file = state / "totals" / "totals.json"
    document = json.loads(file.read_text())
    for total in document["totals"]:
        total["counts"] = dict.fromkeys(total["counts"], 1000)
    file.write_text(json.dumps(document))

    jobs._supervise()

    def total():
        return admin.get("/api/jobs/1").json()["shown"][0]["numbers"]["objects.total"]

    assert jobs.row(1)["state"] == "running"
    wait_for(lambda: total() >= 1000, "the continued total", every=0.2)


@pytest.mark.slow
def test_a_script_keeps_its_one_image_and_then_fails_for_good(demo_portal):
    try:
        check_sandbox()
    except ProgramError as error:
        pytest.skip(f"scripts need bubblewrap: {error}")
    script = (
        "import cv2\nvideo = cv2.VideoCapture(0)\n"
        "frame = video.read()[1]\ncv2.imshow('in/out', frame)\nvideo.read()\n"
        "raise OSError('cannot read from the camera:\\nsee http://host/secret')\n"
    )
    author = demo_portal.client("author")
    author.post("/api/programs?name=broken", content=script).raise_for_status()
    author.post("/api/jobs", json={"program": "broken", "cameras": [1], "fps": 1, "seconds": 600})

    wait_for(lambda: author.get("/api/jobs/1").json()["state"] == "failed", "its end", every=0.2)

    job = author.get("/api/jobs/1").json()
    assert "script.py: OSError: cannot read from the camera" in job["reason"]
    assert "line 6" in job["reason"]
    assert "secret" not in json.dumps(job)
    assert job["has_images"]
    assert author.get("/api/jobs/1/newest/1/in%2Fout.jpg").is_success


LOOP = "while (frame := video.read()[1]) is not None:\n    cv2.imshow(winname='all', mat=frame)\n"
SNAPSHOT = "cv2.imshow('all', frame := video.read()[1]); cv2.imwrite('still.jpg', frame)"
SCRIPTS = [
    ("ValueError: late", f"{LOOP}video.release()\nraise ValueError('late')"),
    ("exited with code 3", f"{SNAPSHOT}\nvideo.release()\nsys.exit(3)"),
    (
        "",
        "video.read()\nvideo.release()\ncv2.namedWindow('all', flags=0)\n"
        f"video = cv2.VideoCapture(0, apiPreference=cv2.CAP_ANY)\n{LOOP}"
        "    cv2.imwrite(filename='still.jpg', img=frame)\nvideo.release()",
    ),
    ("", f"{SNAPSHOT}\nvideo.release()"),
    # The sleep stands for a model that loads for longer than the job lasts.
    ("", f"time.sleep(9)\n{LOOP}    cv2.imwrite('still.jpg', frame)"),
    ("", f"while True:\n    {SNAPSHOT}; video.release(); time.sleep(1); video.open(0)"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("error", "body"), SCRIPTS)
def test_a_job_is_done_only_if_its_script_never_failed(demo_portal, error, body):
    try:
        check_sandbox()
    except ProgramError as refusal:
        pytest.skip(f"scripts need bubblewrap: {refusal}")
    author = demo_portal.client("author")
    script = f"import sys, time, cv2\nvideo = cv2.VideoCapture(0)\n{body}\n"
    author.post("/api/programs?name=mine", content=script).raise_for_status()
    author.post("/api/jobs", json={"program": "mine", "cameras": [1], "fps": 2, "seconds": 5})

    def job():
        return author.get("/api/jobs/1").json()

    wait_for(lambda: job()["ended"] and job()["state"] != "stopping", "its end", every=0.2)
    assert job()["state"] == ("failed" if error else "done")
    assert error in job()["reason"]
    assert error or job()["shown"][0]["pictures"] == ["all", "still"]


def test_a_job_whose_program_fails_on_every_frame_fails_with_the_reason(tmp_path):
    def state():
        return final_state({"starts": 1}, JobProcess(tmp_path))

    assert state() == ("failed", "no camera delivered a frame")
    file = write_results(tmp_path, [0], {"a": 1})
    good = file.read_text()
    failed = {**json.loads(good), "state": "failed", "reason": "it raised", "outputs": None}
    file.write_text(f"{json.dumps(failed)}\n")
    assert state() == ("failed", "it raised")
    file.write_text(f"{good}{json.dumps(failed)}\n")
    assert state() == ("done", "")


def test_an_interrupted_job_says_for_how_long(tmp_path):
    file = write_results(tmp_path, [0, 1, 46, 47], {"output": {}})
    file.write_text(file.read_text().replace('"sequence": 4', '"incarnation": 2, "sequence": 4'))
    process = JobProcess(tmp_path)
    process.frame_counter.fps = 1
    assert final_state({}, process) == ("done", "it was interrupted, so 44 s have no results")


@pytest.mark.parametrize(("times_s", "is_noted"), [([0, 1, 46, 47], True), ([0, 1, 46, 91], False)])
def test_a_freeze_is_an_interruption_but_a_slow_camera_is_none(tmp_path, times_s, is_noted):
    file = write_results(tmp_path, times_s, {"output": {}})
    records = [json.loads(line) for line in file.read_text().splitlines()]
    lines = [json.dumps({**record, "sequence": number}) for number, record in enumerate(records)]
    file.write_text("\n".join(lines) + "\n")
    process = JobProcess(tmp_path)
    process.frame_counter.fps = 1
    reason = final_state({"starts": 1}, process)[1]
    assert reason == ("it was interrupted, so 44 s have no results" if is_noted else "")


def test_results_expire_with_time_but_not_with_a_wrong_clock(tmp_path, monkeypatch):
    def expired_at(day):
        monkeypatch.setattr(retention.time, "time_ns", lambda: (20_000 + day) * 86_400 * 10**9)
        ages = retention.ResultAges(tmp_path / "clock.json")
        ages.observe_clock()
        return ages.expired([(1, 20_000 * 86_400.0)])

    days = 0, 365, 1, 10, 20, 29, 32, 34
    assert [day for day in days if expired_at(day)] == [34]
