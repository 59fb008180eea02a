"""An owner sets up a camera with a password, counts the people at a line, and exports a clip."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import av
import pytest

from edgesdk.models import ModelRegistry
from edgesdk.support.listen import free_port
from tests.samples import share_compiled_models
from tests.waiting import PATIENCE, wait_for

from .servers import PASSWORD, MediaMtx

EDGESDK = Path(sys.executable).with_name("edgesdk")
DETECTOR = "person-ssdlite"  # the one that is installed without its publisher's host
LINE = "lines = { middle = [[0.5, 0], [0.5, 1]] }"
CLIP_FRAMES = 20


@pytest.fixture
def street(tmp_path):
    """Serves the first 8 s of the sample video, in which several people cross the middle."""
    (tmp_path / "videos").mkdir()
    source = "-t", "8", "-i", ModelRegistry().asset("vtest.avi")
    encoding = "-c:v", "libx264", "-preset", "ultrafast", "-g", "10", "-pix_fmt", "yuv420p"
    subprocess.run(
        ["ffmpeg", "-v", "error", *source, *encoding, tmp_path / "videos/h264.mp4"], check=True
    )
    with MediaMtx(tmp_path, tmp_path / "videos", "digest") as server:
        yield server


@pytest.fixture
def owner(tmp_path):
    """Returns the options for the owner's commands, whose cache has the detector."""
    registry = ModelRegistry()
    card = registry.resolve(DETECTOR)
    registry.pull([card])
    cache = tmp_path / "CACHE" / "edgesdk"
    shutil.copytree(card.directory, cache / "models" / DETECTOR)
    share_compiled_models(cache)
    ModelRegistry(cache).choose("detect, has class person", DETECTOR)
    homes = {f"XDG_{kind}_HOME": str(tmp_path / kind) for kind in ("STATE", "CACHE")}
    return {"cwd": tmp_path, "env": os.environ | homes, "text": True}


def test_init_the_agent_a_count_and_a_clip(street, owner, tmp_path):
    def edgesdk(*words):
        done = subprocess.run([EDGESDK, *words], capture_output=True, **owner)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def crossings():
        assert agent.poll() is None, log.read_text()
        report = edgesdk("counts", "--config", "node.toml", "--from", "yesterday", "--json")
        totals = [counter["total"] for counter in json.loads(report)["counters"]]
        return sum(total["in"] + total["out"] for total in totals)

    edgesdk("init", "--camera", f"door={street.url()}", "--web", f"127.0.0.1:{free_port()}")
    config = tmp_path / "node.toml"
    written = '\nparams = { classes = ["person"]'
    assert config.read_text().count(written) == 1
    config.write_text(config.read_text().replace(written, f"{written}, {LINE}"))

    log = tmp_path / "agent.log"
    with log.open("w") as output:
        command = [EDGESDK, "agent", "--config", "node.toml"]
        agent = subprocess.Popen(command, stdout=output, stderr=output, **owner)
    try:
        wait_for(lambda: agent.poll() is not None or any(tmp_path.rglob("*.jsonl")), "a result")
        wait_for(lambda: crossings() >= 2, "two crossings", every=1)
    finally:
        agent.send_signal(signal.SIGTERM)
        agent.wait(PATIENCE)
    assert agent.returncode == 0
    assert PASSWORD[:4] not in log.read_text()

    edgesdk("export", "door", "10m", "now", "--config", "node.toml", "--out", "clip.mp4")
    # Debian's FFmpeg is another player than the PyAV that wrote the clip.
    play = ["ffmpeg", "-v", "error", "-xerror", "-i", tmp_path / "clip.mp4", "-f", "null", "-"]
    subprocess.run(play, check=True)
    with av.open(tmp_path / "clip.mp4") as clip:
        sizes = [(frame.width, frame.height) for frame in clip.decode(video=0)]
    assert len(sizes) >= CLIP_FRAMES
    assert set(sizes) == {(768, 576)}
