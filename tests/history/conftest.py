"""A short film, and an application that follows what is bright in it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

import edgesdk as edge
from tests.waiting import PATIENCE

FRAMES = 40
NEVER = 1 << 62


@pytest.fixture(scope="module")
def film(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Forty pictures with a bright square that walks from left to right; it has B-frames."""
    path = tmp_path_factory.mktemp("film") / "walk.mp4"
    with av.open(str(path), "w") as output:
        stream = output.add_stream(
            "libx264", rate=10, options={"g": "10", "bf": "2", "preset": "veryfast"}
        )
        stream.codec_context.width = 320
        stream.codec_context.height = 320
        stream.codec_context.pix_fmt = "yuv420p"
        for number in range(FRAMES):
            picture = np.zeros((320, 320, 3), np.uint8)
            picture[80:160, number * 6 : number * 6 + 80] = 255
            output.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
        output.mux(stream.encode())
    return path


def walkers(card: str, score: float) -> edge.Application[Any]:
    @edge.app(deadline="60s", name="walkers")
    def walkers(camera: edge.Camera) -> dict[str, object]:
        tracks = camera.sample(fps=5).gate().detect(card, score=score).track()
        return {"tracks": tracks, "all": tracks.count()}

    return walkers


@pytest.fixture(autouse=True)
def private_state(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes of the same application on other test workers would compete for its ledger."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))


@pytest.fixture(autouse=True)
def whole_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a search would end its page early, and counts would be pending."""
    monkeypatch.setattr("edgesdk.history.events.index._SEARCH_SECONDS", PATIENCE)
    monkeypatch.setattr("edgesdk.history.operations._COUNTING_S", PATIENCE)
