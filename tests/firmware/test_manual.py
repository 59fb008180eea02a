"""The manual's C snippets compile and run as printed."""

from __future__ import annotations

import os
import re
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.core.packets import PacketReader
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter, unlink
from tests.waiting import PATIENCE, wait_for

from . import square
from .test_camera_app import ROOT, App, need

pytestmark = pytest.mark.slow

# The client is a separate library, with its own tests.
PAGES = [page for page in sorted(ROOT.glob("docs/**/*.md")) if "client" not in page.name]
COMPILE = [
    "cc",
    "-std=c11",
    "-Wall",
    "-Wextra",
    "-Wpedantic",
    "-Werror",
    f"-I{ROOT}/native/include",
]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    need("cc")
    folder = tmp_path_factory.mktemp("manual")
    manual = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    snippets = re.findall(r"^```c\n(.*?)^```$", manual, re.MULTILINE | re.DOTALL)
    main = Path(__file__).with_name("manual_main.c").read_text()
    for snippet in snippets:
        subprocess.run(
            [*COMPILE, "-fsyntax-only", "-xc", "-"], input=snippet, text=True, check=True
        )
        (function,) = re.findall(r"^\w+ (\w+\()", snippet, re.MULTILINE)
        assert function in main, "call the snippet's function in manual_main.c"
    (folder / "main.c").write_text("\n".join([*snippets, main]))
    sources = [folder / "main.c", *ROOT.glob("native/src/*.c")]
    options = ["-D_GNU_SOURCE", "-pthread", "-o", folder / "manual"]
    subprocess.run([*COMPILE, *options, *sources], check=True)
    return folder / "manual"


def test_firmware_without_capture_times_receives_its_line_count(
    program: Path, tmp_path: Path
) -> None:
    card, ring = str(square.write(tmp_path)), f"test.manual.{os.getpid()}"

    @edge.app(deadline="30s")
    def squares(camera: edge.Camera):
        tracks = camera.sample(fps=25).detect(card, score=0.5).track()
        line = tracks.line_count(line=[(0.5, 0.0), (0.5, 1.0)])
        return {"tracks": tracks, "squares": tracks.count(), "line": line}

    started = time.monotonic_ns(), time.time_ns()
    config = Config(node=NodeConfig(state=str(tmp_path / "state")))  # totals outlive the node
    with edge.start_node(config, apps=[squares], cameras={"door": f"ring:{ring}"}) as node:
        app = App([str(program), "publish", ring])
        try:
            wait_for(lambda: {"in 0, out 1", "in 1, out 0"} & set(app.lines))
            wait_for(lambda: "squares: 1 objects" in app.lines)
        finally:
            app.end()
            unlink(ring)
    times = [record["captured"] for record in node.results()]
    assert len({captured["mono_ns"] for captured in times}) == len(times) > 1
    for captured in times:
        assert started[0] < captured["mono_ns"] < time.monotonic_ns()
        assert started[1] < captured["utc_ns"] < time.time_ns()


def test_both_outputs_reach_their_readers(program: Path) -> None:
    ring = f"test.manual.{os.getpid()}"
    app = App([str(program), "outputs", ring])
    try:
        wait_for(lambda: "published" in app.lines)
        with RingReader(ring) as frames, PacketReader(ring) as packets:
            assert wait_for(frames.take)[0].properties.width == 640
            assert packets.take().is_keyframe
    finally:
        app.end()
        unlink(ring)
        unlink(f"{ring}.packets")


def test_a_detection_reaches_a_reader(program: Path) -> None:
    ring = f"test.manual.{os.getpid()}"
    subprocess.run([program, "person", ring], timeout=PATIENCE, check=True)
    try:
        with RingReader(ring) as frames:
            found = frames.take()[0].detections
    finally:
        unlink(ring)
    assert (found.labels, found.boxes.tolist()) == (("person",), [[80, 40, 130, 190]])


def test_the_reader_receives_frames_until_the_stream_ends(program: Path) -> None:
    ring = f"test.manual.{os.getpid()}"
    with RingWriter(ring, slot_bytes=24) as writer:
        writer.publish(np.zeros(24, np.uint8), FrameProperties(6, 4, PixelFormat.GRAY, 6, 0, 0))
        writer.end()
        output = subprocess.check_output([program, "read", ring], text=True, timeout=PATIENCE)
    assert output == "frame 6x4\n"
