"""OpenCV scripts in their sandbox: those of honest people, and hostile ones."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk import load_application
from edgesdk.camera import FrameHeader
from edgesdk.errors import ProgramError
from edgesdk.inference import host
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.runtime.scripts import application, sandbox
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

try:
    sandbox.check_sandbox()
except ProgramError as error:
    pytest.skip(f"scripts need bubblewrap: {error}", allow_module_level=True)

SCENE = "synthetic:?width=96&height=64&fps=10&frames={}&pace=fast"
BEGIN = """
import cv2, edgesdk.camera as camera
video = camera.open()
"""
LOOP = """
while True:
    there, frame = video.read()
    if not there:
        break
"""
IMAGE = np.full((64, 96, 3), 100, np.uint8)


def write(folder: Path, body: str, name: str = "script.py") -> Path:
    file = folder / name
    file.write_text(BEGIN + textwrap.dedent(body))
    return file


def looker(file: Path) -> Callable[[], Any]:
    """Shows the script a frame, each time it is called, and returns what it saved."""
    application = load_application(str(file)).build()
    (output,) = application.outputs.values()
    (custom, params) = output.node.custom, output.node.params
    assert custom is not None
    step, keeper = custom.start(params)
    frames = iter(range(1, 1000))

    def look() -> Any:
        info = edge.FrameInfo(next(frames), 1, 0, 10**18, 96, 64, 10.0)
        return step([IMAGE], info).to_json()

    look.keeper = keeper  # type: ignore[attr-defined]  # its end ends the script
    return look


def test_output_is_in_the_results_of_a_script_that_asks_for_it(tmp_path: Path) -> None:
    text = f"""{BEGIN}
video = camera.open()
for text in ("one", "x" * 100_000 + "end", "last"):
    video.read()
    print(text)
raise ValueError("broken")
"""
    (tmp_path / "quiet.py").write_text(text)
    assert "stdout" not in looker(tmp_path / "quiet.py")()
    (tmp_path / "loud.py").write_bytes(text.encode() + sandbox.KEEP_OUTPUT)
    look = looker(tmp_path / "loud.py")
    assert look()["stdout"] == {"type": "log", "text": "one"}
    long = look()["stdout"]["text"]
    assert (long[-4:], len(long) < 2100) == ("xend", True)
    with pytest.raises(ProgramError, match=r"(?s)ValueError: broken.*before the error:\nlast$"):
        look()


def test_output_after_the_video_is_released_is_kept(tmp_path: Path) -> None:
    body = f"video.read()\nvideo.release()\nprint('total')\n{sandbox.KEEP_OUTPUT.decode()}"
    assert looker(write(tmp_path, body))()["stdout"]["text"] == "total"
    with pytest.raises(ProgramError, match=r"(?s)division by zero.*before the error:\ntotal$"):
        looker(write(tmp_path, f"{body}\n1 / 0", "failing.py"))()


def test_a_script_may_pause_before_it_opens_its_video_again(tmp_path: Path) -> None:
    body = "import time\nvideo.read()\ncamera.save(probe=1)\nvideo.release()\ntime.sleep(2.5)\n"
    look = looker(write(tmp_path, f"{body}video = camera.open(){LOOP}    camera.save(looped=1)"))
    assert ["looped" in look() for _ in range(3)] == [False, True, True]


SNAPSHOT = "import time, threading\nvideo.read()\ncamera.save(seen=1)\nvideo.release()\n"


@pytest.mark.parametrize(
    "pause", ["time.sleep(600)", "while True: time.sleep(1)", "threading.Event().wait()"]
)
def test_a_script_that_polls_with_long_pauses_starts_anew(tmp_path: Path, pause: str) -> None:
    look = looker(write(tmp_path, SNAPSHOT + pause))
    assert [look()["seen"] for _ in range(2)] == [1, 1]


def test_a_script_may_wait_by_the_clock_before_it_prints(tmp_path):
    wait = "end = time.time() + 1\nwhile time.time() < end: time.sleep(0.1)\nprint('over')"
    look = looker(write(tmp_path, f"{sandbox.KEEP_OUTPUT.decode()}\n{SNAPSHOT}{wait}"))
    assert look()["stdout"]["text"] == "over"


def test_a_script_may_sleep_for_its_other_threads(tmp_path: Path) -> None:
    body = "threading.Thread(target=threading.Event().wait, daemon=True).start()\n"
    body += "start = time.monotonic()\ntime.sleep(1)\ncamera.save(s=time.monotonic() - start)"
    assert looker(write(tmp_path, SNAPSHOT + body))()["s"] >= 1


def test_a_script_that_fails_after_a_long_pause_has_failed(tmp_path: Path) -> None:
    with pytest.raises(ProgramError, match="division by zero"):
        looker(write(tmp_path, f"{SNAPSHOT}for _ in range(60): time.sleep(10)\n1 / 0"))()


def test_a_reopened_video_grabs_every_frame(tmp_path: Path) -> None:
    body = "while video.open(0) and video.grab():\n    camera.save(seen=1)\n    video.release()"
    look = looker(write(tmp_path, body))
    assert [look()["seen"] for _ in range(3)] == [1, 1, 1]


def test_output_after_the_end_of_the_stream_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    look = looker(write(tmp_path, f"{LOOP}print('total')\n{sandbox.KEEP_OUTPUT.decode()}"))
    look()
    sandbox.finish_scripts()
    wait_for(lambda: f"after frame {10**15}: total" in caplog.messages)


def test_a_ported_script_gives_a_result_for_each_frame(
    tmp_path: Path, records: Callable[[Path], list[dict[str, Any]]]
) -> None:
    file = write(
        tmp_path,
        """
        import argparse, sys
        words = argparse.ArgumentParser()
        words.add_argument("film")
        words.add_argument("--least", type=int, required=True)
        assert words.parse_args().least is None
        camera.open(cv2.samples.findFile(sys.argv[1]))
        cv2.createTrackbar("least", "window", 50, 255, print)
        while video.isOpened() and cv2.getWindowProperty("window", cv2.WND_PROP_VISIBLE) > 0:
            there, frame = video.read()
            if not there:
                break
            edges = cv2.Canny(frame, cv2.getTrackbarPos("least", "window"), 100)
            cv2.imshow("window", frame)
            if cv2.waitKey(1) == ord("q"):
                break
            camera.save(width=video.get(cv2.CAP_PROP_FRAME_WIDTH), edges=edges)
        """,
        "edges.py",
    )
    out = tmp_path / "out.jsonl"
    application = load_application(str(file)).at_rate(10)
    with Node([application], {"cam": SCENE.format(12)}, out=out) as node:
        assert node.wait(PATIENCE)
    found = records(out)
    assert [(r["app"], r["sequence"], r["state"]) for r in found] == [
        ("edges", n, "ok") for n in range(1, 13)
    ]
    for record in found:
        output = record["outputs"]["output"]
        assert output["width"] == 96
        assert all((tmp_path / output[name]["file"]).exists() for name in ("edges", "window"))


def test_a_script_that_knows_nothing_of_edgesdk_runs_as_it_is(tmp_path: Path) -> None:
    file = tmp_path / "plain.py"
    file.write_text(
        "import cv2, sys\n"
        "video = cv2.VideoCapture()\n"
        "video.open(sys.argv[1])\n"
        "film = cv2.VideoWriter('out/film.avi', cv2.VideoWriter.fourcc(*'XVID'), 5, (96, 64))\n"
        "faces = cv2.CascadeClassifier(r'C:\\haar\\haarcascade_frontalface_default.xml')\n"
        "for number in range(int(video.get(cv2.CAP_PROP_FRAME_COUNT))):\n"
        "    there, frame = video.read()\n"
        "    faces.detectMultiScale(frame)\n"
        "    cv2.imwrite(f'seen-{number:03}.jpg', frame)\n"
        "    film.write(frame)\n"
    )
    look = looker(file)
    for _ in range(3):
        found = look()
        assert found["seen"]["type"] == found["film"]["type"] == "picture"


def test_a_script_that_ends_after_a_frame_is_begun_again(tmp_path: Path) -> None:
    look = looker(write(tmp_path, "video.read()\ncamera.save(seen=1)\n"))
    assert [look()["seen"] for _ in range(3)] == [1] * 3


def test_every_image_of_a_frame_is_kept_also_after_the_release(tmp_path: Path) -> None:
    body = """
        frame = video.read()[1]
        video.release()
        for name in ("crop_7_0", "crop_7_1", "crop_7_1", "crop_7_2", "photo"):
            cv2.imwrite(f"{name}.jpg", frame)
        """
    look = looker(write(tmp_path, body))
    for _ in range(2):
        assert look().keys() == {"type", "crop", "crop_2", "crop_3", "photo"}


def test_a_burst_of_images_or_a_clip_does_not_restart_the_script(tmp_path: Path) -> None:
    body = """
        import numpy
        noise = numpy.random.default_rng(0).integers(0, 255, (1080, 1920, 3), "uint8")
        while video.read()[0]:
            clip = cv2.VideoWriter("clip.avi")
            for number in range(12):
                clip.write(noise)
                cv2.imwrite(f"shot_{number}.jpg", noise)
        """
    names = looker(write(tmp_path, body))().keys()
    assert {"clip", "shot", "shot_2"} <= names
    assert not {"clip_2", "shot_12"} & names


def test_an_error_counts_if_the_stream_ends_during_a_slow_frame(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "_EXIT_S", PATIENCE)
    body = "import time\nvideo.read()\nprint('slow')\ntime.sleep(3)\n1 / 0\n"
    file = write(tmp_path, f"{sandbox.KEEP_OUTPUT.decode()}\n{body}")
    process = sandbox.ScriptProcess(file, file)
    header = FrameHeader(1, 1.0, 10.0, 96, 64)

    with ThreadPoolExecutor() as pool:
        pool.submit(process.process_frame, header, IMAGE)
        wait_for(lambda: b"slow" in process._stderr_tail, "the slow frame")
        process.finish()
    process.join()

    assert process.last_error == "ZeroDivisionError: division by zero"


def test_a_script_can_be_finished_while_it_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_pid = sandbox._child

    def finish_meanwhile(descriptor: int) -> int:
        for process in list(sandbox._printing):
            process.finish()
        return read_pid(descriptor)

    monkeypatch.setattr(sandbox, "_child", finish_meanwhile)
    file = write(tmp_path, f"{sandbox.KEEP_OUTPUT.decode()}\nvideo.read()\n")
    with pytest.raises(ProgramError, match="exited"):
        sandbox.ScriptProcess(file, file)


HOSTILE = {
    "network": """
        import socket
        try:
            socket.create_connection(("127.0.0.1", PORT), timeout=2)
        except OSError as error:
            camera.save(error=type(error).__name__)
        """,
    "fork": """
        import os
        try:
            while True:
                os.fork()
        except OSError as error:
            camera.save(error=type(error).__name__)
        """,
    "subprocess": """
        import subprocess
        try:
            subprocess.run(["true"])
        except OSError as error:
            camera.save(error=type(error).__name__)
        """,
    "threads": """
        import threading, time
        try:
            while True:
                threading.Thread(target=time.sleep, args=(9,), daemon=True).start()
        except (RuntimeError, MemoryError) as error:
            camera.save(error=type(error).__name__)
        """,
    "memory": """
        held = []
        try:
            while True:
                held.append(bytearray(64 << 20))
        except MemoryError as error:
            camera.save(error=type(error).__name__)
        """,
    "memory in files": """
        import ctypes, os
        try:
            # conda-forge's Python has no os.memfd_create.
            file = ctypes.CDLL(None).memfd_create(b"x", 0)
            while True:
                os.write(file, bytes(1 << 20))
        except OSError as error:
            camera.save(error=type(error).__name__)
        """,
    "others' files": """
        import glob, os, pathlib
        secret = pathlib.Path(SECRET)
        camera.save(seen=[str(p) for p in (secret, pathlib.Path("/etc/passwd")) if p.exists()],
                    homes=glob.glob("/home/*") + glob.glob("/root/.*"), error="none")
        """,
    "writes": """
        import os, tempfile
        done = []
        for folder in ("/", "/tmp", "/dev/shm", "/usr", os.path.dirname(__file__)):
            try:
                open(os.path.join(folder, "x"), "w").write("x")
                done.append(folder)
            except OSError:
                pass
        camera.save(seen=done, error="none")
        """,
}


@pytest.mark.parametrize("attack", HOSTILE)
def test_a_hostile_script_gets_nowhere(
    attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import socket

    # To fill two gigabytes takes a busy machine more than the 10 s of a frame.
    monkeypatch.setattr(sandbox, "FRAME_S", PATIENCE)
    secret = tmp_path / "secret"
    secret.write_text("s3cret")
    with socket.create_server(("127.0.0.1", 0)) as server:
        body = textwrap.dedent(HOSTILE[attack])
        body = body.replace("PORT", str(server.getsockname()[1])).replace(
            "SECRET", repr(str(secret))
        )
        folder = tmp_path / "script"
        folder.mkdir()
        found = looker(write(folder, "video.read()\n" + body))()
    assert found["error"]
    assert found.get("seen", []) == []
    python = [str(path) for path in (*Path(sys.base_prefix).parents, *Path(sys.prefix).parents)]
    assert [home for home in found.get("homes", []) if home not in python] == []


def test_a_script_that_hangs_is_ended_and_begun_again_so_many_times_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "FRAME_S", 0.3)
    monkeypatch.setattr(application, "RESTARTS", 1)
    look = looker(write(tmp_path, "video.read()\nwhile True: pass\n"))
    for _ in range(1 + application.RESTARTS):
        with pytest.raises(ProgramError, match=r"script.py: took more than 0.3 s"):
            look()
    with pytest.raises(ProgramError, match="restarted 1 time"):
        look()


def test_the_traceback_is_reported(tmp_path: Path) -> None:
    look = looker(write(tmp_path, LOOP + "    frame.no_such_thing\n"))
    with pytest.raises(ProgramError) as caught:
        look()
    text = str(caught.value)
    assert text.startswith("script.py: AttributeError: ")
    assert 'script.py", line' in text
    assert "edgesdk" not in text


def test_the_numbers_of_a_frame_are_bounded_but_its_images_are_not(tmp_path: Path) -> None:
    noise = "import numpy as np\nnoise = np.random.bytes(9 << 17)\n"
    picture = "p = np.frombuffer(noise, np.uint8).reshape(1024, -1)\n"
    look = looker(write(tmp_path, noise + picture + LOOP + "    camera.save(n=1, p=p)\n"))
    assert len(look()["p"]["jpeg"]) > sandbox.VALUE_BYTES
    for value, words in (("'x' * 300_000", "at most 262144"), ("[" * 40 + "]" * 40, "32 levels")):
        with pytest.raises(ProgramError, match=words):
            looker(write(tmp_path, f"{LOOP}    camera.save(n={value})\n"))()


def test_printing_never_blocks_a_script(tmp_path: Path) -> None:
    look = looker(write(tmp_path, LOOP + "    print('x' * 300_000)\n    camera.save(n=1)\n"))
    assert [look()["n"], look()["n"]] == [1, 1]


def test_the_process_ends_with_the_operator(tmp_path: Path) -> None:
    look = looker(write(tmp_path, LOOP))
    look()
    process = look.keeper._process._process  # type: ignore[attr-defined]
    del look
    wait_for(lambda: process.poll() is not None, "the end of the script")


def test_without_bubblewrap_nothing_runs(tmp_path: Path) -> None:
    file = write(tmp_path, LOOP)
    done = subprocess.run(
        [
            *(sys.executable, "-c", "from edgesdk.cli.entry import main; main()"),
            *("run", str(file), "--camera", f"a={SCENE.format(3)}"),
        ],
        env={"PATH": "/nowhere", "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 2
    assert "apt-get install bubblewrap" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_scripts_resource_use_counts_as_the_nodes(tmp_path: Path) -> None:
    look = looker(write(tmp_path, LOOP + "    sum(range(3_000_000))\n"))
    before = set(host.helpers)
    look()
    (pid,) = host.helpers - before
    assert host.cpu_seconds(pid) > 0
    assert host.proportional_bytes(pid) > 1 << 20
    look.keeper._process.close()  # type: ignore[attr-defined]
    assert host.helpers == before


def test_nonsense_from_a_script_costs_its_frame_only(tmp_path: Path) -> None:
    nonsense = "import os\nos.write(int(os.environ['EDGESDK_CAMERA']), b'\\xff' * 100)\n"
    look = looker(write(tmp_path, "video.read()\n" + nonsense + LOOP))
    with pytest.raises(ProgramError, match=r"script.py: malformed result"):
        look()


def test_a_script_that_never_reads_a_frame_gets_advice(tmp_path: Path) -> None:
    file = tmp_path / "other.py"
    file.write_text("print('done')")
    with pytest.raises(ProgramError, match=r"other.py: exited without .*camera.open"):
        looker(Path(f"{file}:script"))()


def test_a_program_of_several_files_has_its_folders_name_and_sees_them(tmp_path: Path) -> None:
    folder = tmp_path / "levels"
    folder.mkdir()
    (folder / "tools.py").write_text("LEVEL = 7\n")
    file = write(folder, "import tools\nvideo.read()\ncamera.save(n=tools.LEVEL)\n", "__main__.py")
    assert load_application(str(file)).name == "levels"
    assert looker(file)()["n"] == 7


def test_the_operator_id_of_a_script_is_that_of_7956fbe8(tmp_path: Path) -> None:
    script = tmp_path / "s.py"
    script.write_text("import cv2\nv=cv2.VideoCapture(0)\nv.read()\n")
    applications = [(load_application(str(script)), "camera")]
    plan = edge.compile_applications(applications, ModelRegistry(tmp_path).resolve)
    assert plan.operators[-1].id.startswith("2bf6456f8642")


@pytest.mark.parametrize("logger", ["edgesdk.scripts.sandbox", sandbox.__name__])
def test_last_output_is_recognised_in_the_logs_of_all_releases(logger: str) -> None:
    line = f"W {logger}: after frame 17: finished\n"
    assert sandbox.LAST_OUTPUT.findall(line) == [("17", "finished")]
