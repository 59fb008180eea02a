"""Windows follow a time zone's clock, also when it is changed."""

import time
from datetime import datetime

import pytest

import edgesdk as edge
from edgesdk.errors import GraphError
from edgesdk.graph import FrameInfo
from edgesdk.graph.operators.window import Window
from edgesdk.support.time_units import DAY, HOUR, SECOND

QUARTER = HOUR // 4


def frames(start, hours, origin_ns=0):
    """Returns a frame for each quarter of an hour, from the ISO time *start*."""
    start_ns = int(datetime.fromisoformat(start).timestamp()) * SECOND
    times = range(0, int(hours * HOUR), QUARTER)
    return [FrameInfo(1, 1, 77 + t, start_ns + t, 8, 8, origin_ns=origin_ns) for t in times]


def lengths(window, infos):
    """Returns the frame count of each window that ends."""
    counts = []
    for info in infos:
        fields = window.step(1, info).fields
        if fields["running"] == 1 and fields["value"] is not None:
            counts.append(fields["value"])
    return counts


def window(length_ns, timezone=None):
    return Window(nanoseconds=length_ns, aggregate="sum", field=None, timezone=timezone)


@pytest.fixture
def los_angeles(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "America/Los_Angeles")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("timezone", [None, "local", "America/Los_Angeles"])
@pytest.mark.parametrize(
    ("start", "hours"), [("2026-03-07T22:00-08:00", 23), ("2026-10-31T22:00-07:00", 25)]
)
def test_a_day_ends_at_midnight_whatever_its_length(los_angeles, timezone, start, hours):
    assert lengths(window(DAY, timezone), frames(start, 52)) == [4 * 2, 4 * hours, 4 * 24]
    assert set(lengths(window(HOUR, timezone), frames(start, 8))) == {4}


def test_hours_follow_a_zone_with_half_an_hour_of_offset():
    infos = frames("2026-06-01T00:00+00:00", 2)
    assert lengths(window(HOUR, "Asia/Kolkata"), infos) == [2, 4]


def test_a_file_counts_from_its_first_frame_unless_a_zone_is_given():
    infos = frames("2026-06-01T00:15+00:00", 1.5, origin_ns=77)
    assert lengths(window(HOUR), infos) == [4]
    assert lengths(window(HOUR, "UTC"), infos) == [3]


def test_a_day_continues_on_another_node():
    infos = frames("2026-06-01T22:00+00:00", 3)
    here, there = window(DAY, "UTC"), window(DAY, "UTC")
    lengths(here, infos[:5])
    there.import_state(here.export_state())
    assert lengths(there, infos[5:]) == [8]


@pytest.mark.parametrize(
    ("seconds", "timezone", "message"),
    [("1d", "Mars/Olympus", "timezone.*Europe/Paris"), ("7m", "local", "divide an hour")],
)
def test_a_wrong_zone_or_length_is_refused(seconds, timezone, message):
    app = edge.app(name="a")(
        lambda camera: camera.detect("any").window(seconds=seconds, timezone=timezone)
    )
    with pytest.raises(GraphError, match=message):
        app.build()
