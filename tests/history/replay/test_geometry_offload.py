"""Only peers that apply a recording's geometry may process it."""

from __future__ import annotations

import logging
from contextlib import closing
from pathlib import Path

import pytest

from edgesdk.capture.readers.recordings import VIDEO_FOLDER
from edgesdk.history.replay.segment_offload import Helpers
from tests.capture.test_geometry import record, stored_frames, write_video
from tests.waiting import wait_for


@pytest.mark.parametrize(
    ("rotate", "is_current", "frames_done"), [(90, True, 2), (90, False, 0), (0, False, 2)]
)
def test_an_older_peer_helps_only_with_unchanged_video(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    rotate: int,
    is_current: bool,
    frames_done: int,
) -> None:
    caplog.set_level(logging.INFO, "edgesdk.history.replay.segment_offload")
    record(tmp_path, f"{write_video(tmp_path)}?rotate={rotate}")
    stored_frames(tmp_path)  # writes the selection
    mock_answer = {"done": 2, "applies_geometry": True} if is_current else {"done": 2}

    helpers = Helpers(
        tmp_path / VIDEO_FOLDER,
        tmp_path / "selection",
        "app.py:app",
        [],
        nodes=["mock"],
        ask=lambda *_: mock_answer,
        local_progress=lambda: -1,
    )
    with closing(helpers):
        wait_for(lambda: helpers.frames_done if frames_done else "upgrade it" in caplog.text)
    assert helpers.frames_done == frames_done
