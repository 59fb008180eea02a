"""``edgesdk export`` warns only of the video that another node has of the clip's time."""

from datetime import datetime, timezone

import msgspec
import pytest

from edgesdk.support.snapshot import OwnerPeriod
from tests.history.scenes import record
from tests.history.stored import HOUR, SECOND

START_S = 490_000 * HOUR // SECOND


def moment(offset_s):
    return datetime.fromtimestamp(START_S + offset_s, timezone.utc).isoformat()


@pytest.mark.parametrize(
    ("period_s", "clip_s", "warns"),
    [
        pytest.param((-60, -30), (0, 1), False, id="before the clip"),
        pytest.param((30, 60), (0, 1), False, id="after the clip"),
        pytest.param((-60, 0), (-10, 1), True, id="at its start"),
        pytest.param((1, 60), (0, 10), True, id="at its end"),
        pytest.param((1, 1), (30, 60), True, id="still lasting"),
    ],
)
def test_a_failover_gives_a_warning_only_during_the_clip(
    in_process, tmp_path, period_s, clip_s, warns
):
    record(tmp_path / "history/door", START_S * SECOND, 1)
    period = OwnerPeriod("door", "attic", *((START_S + seconds) * 1000 for seconds in period_s))
    file = tmp_path / "state/edgesdk/site/owners.json"
    file.parent.mkdir(parents=True)
    file.write_bytes(msgspec.json.encode({"periods": [period]}))

    options = ("--history", "history", "--out", "clip.mp4")
    _, _, err = in_process("export", "door", *map(moment, clip_s), *options)

    assert ("has also run on attic" in err) == warns
    assert (tmp_path / "clip.mp4").exists() == (clip_s[0] <= 0)
