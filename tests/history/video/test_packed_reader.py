"""A series of readings of packed results starts one process, which does not stay."""

import pytest

from edgesdk.errors import HistoryError
from edgesdk.history.sql.packing import pack_file
from edgesdk.history.video import packed_reader
from edgesdk.history.video.overlay import results_between
from tests.history.scenes import seen, store_tracks
from tests.history.stored import SECOND
from tests.history.web_nodes import START
from tests.waiting import PATIENCE, wait_for


def test_a_series_shares_a_process_that_ends_when_idle(tmp_path, monkeypatch):
    store_tracks(tmp_path, seen(START, 5, {}), app="yard")
    pack_file(next(tmp_path.rglob("yard.jsonl")))

    def read(second):
        start_ns = START + second * SECOND
        results = results_between(tmp_path, start_ns, start_ns + SECOND)
        assert {(result.captured.utc_ns - START) // SECOND for result in results["yard"]} == {
            second
        }
        return list(packed_reader._idle)

    monkeypatch.setattr(packed_reader, "_IDLE_S", PATIENCE)
    (child,) = read(0)
    assert read(3) == [child]
    monkeypatch.setattr(packed_reader, "_IDLE_S", 0.0)
    read(1)
    wait_for(lambda: not child.is_running, "the end of the reader")

    next(tmp_path.rglob("*.parquet")).write_bytes(b"damaged")
    with pytest.raises(HistoryError, match="cannot be read"):
        read(0)
