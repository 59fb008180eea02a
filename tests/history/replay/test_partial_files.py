"""A selection may play parts of a recorded file, in any order."""

import numpy as np
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.readers.recordings import VIDEO_FOLDER, RecordingReader
from edgesdk.history.store.archive import Archive
from tests.history.scenes import record
from tests.history.stored import HOUR


@pytest.mark.parametrize("codec", ["libx264", "libx265", "mjpeg"])
def test_parts_from_a_keyframe_or_between_two_lose_no_frame(tmp_path, codec):
    start_ns = 490_000 * HOUR
    record(tmp_path / VIDEO_FOLDER, start_ns, 4, codec)
    rows = Archive(tmp_path).frame_rows(VIDEO_FOLDER, start_ns, start_ns + HOUR)
    keyframe = np.flatnonzero(rows["key"])[2]
    selection = np.concatenate([rows[keyframe : keyframe + 15], rows[3:14]])
    selection["incarnation"][15:] += 1
    selection["decode"] = True
    selection.tofile(tmp_path / "selection")

    reader = RecordingReader(parse_source(f"recording:{tmp_path / 'selection'}"))

    assert [frame.taken_ns for frame in reader] == selection["mono_ns"].tolist()
    assert reader.damaged == 0
