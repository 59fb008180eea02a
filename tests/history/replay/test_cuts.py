"""A replay of a file whose timestamps jump has the frames and the stays of the live run."""

import json

import av
import pytest

from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.runtime import Node
from tests.history.conftest import NEVER
from tests.node.loop.test_assumed_rate import FPS, images, measuring
from tests.waiting import PATIENCE


def write_export(file):
    with av.open(str(file), "w") as container:
        options = {"width": 160, "height": 96, "options": {"bf": "0"}}
        stream = container.add_stream("libx264", rate=FPS, **options)
        for number, image in enumerate(images()):
            frame = av.VideoFrame.from_ndarray(image, format="bgr24")
            frame.pts = number + 600 * FPS * (number >= 15)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())


def stays(records):
    zones = [record["outputs"]["zone"] for record in records]
    return [(zone["exits"], len(zone["unmeasured"])) for zone in zones]


@pytest.mark.slow
def test_a_stay_across_a_cut_has_no_length_in_a_replay(tmp_path):
    write_export(tmp_path / "export.mkv")
    live = []
    history = LiveHistory(tmp_path / "past", {"door": NEVER}, NEVER, 0)
    cameras = {"door": f"{tmp_path / 'export.mkv'}?pace=fast"}
    with Node([measuring], cameras, on_result=live.append, history=history) as node:
        assert node.wait(PATIENCE)

    out = tmp_path / "replay.jsonl"
    with replay_node(Archive(tmp_path / "past"), [measuring], [], 0, NEVER, out=out) as node, node:
        assert node.wait(PATIENCE)
    assert stays(map(json.loads, out.read_text().splitlines())) == stays(live)
    assert ([], 1) in stays(live)
