"""Finds the channels of a recorder without ONVIF. Its readers are mocks."""

from types import SimpleNamespace

import pytest

from edgesdk.capture.frames import CameraRefusal
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics import stream_search
from edgesdk.node.diagnostics.stream_search import CameraAccount, LoginRejected, search_device
from edgesdk.node.host.camera_arguments import ALL_CHANNELS

HOST = "127.0.0.1"
HIKVISION = "/Streaming/Channels/{0}01", "/Streaming/Channels/{0}02"


@pytest.fixture
def recorder(monkeypatch):
    """A mock with the frame *widths* of its paths. It refuses other paths with *status*."""
    mock = SimpleNamespace(widths={}, status=404, requests=[])

    def open_reader(source, _):
        path = source.location.partition(HOST)[2]
        mock.requests.append(path)
        if path not in mock.widths:
            raise CameraRefusal("refused", mock.status)
        yield SimpleNamespace(size=(mock.widths[path], 1))

    monkeypatch.setattr("edgesdk.capture.worker.open_reader", open_reader)
    monkeypatch.setattr(stream_search, "open_ports", lambda host, ports: [554])
    return mock


def connect(recorder, paths, numbers):
    for number in numbers:
        for path, width in zip(paths, (1920, 640), strict=True):
            recorder.widths[path.format(number)] = width


def search(numbers):
    return search_device(HOST, CameraAccount(), numbers=numbers)


@pytest.mark.parametrize("numbers", [[1, 2, 5, 16], [3, 33, 64]])
@pytest.mark.parametrize(
    "paths",
    [
        HIKVISION,
        ("/cam/realmonitor?channel={0}&subtype=0", "/cam/realmonitor?channel={0}&subtype=1"),
        ("/Preview_{0:02}_main", "/Preview_{0:02}_sub"),
        ("/h264Preview_{0:02}_main", "/h264Preview_{0:02}_sub"),
        ("/unicast/c{0}/s0/live", "/unicast/c{0}/s1/live"),
    ],
)
def test_all_channels_are_found_across_gaps(recorder, paths, numbers):
    connect(recorder, paths, numbers)
    device = search(ALL_CHANNELS)
    assert list(device.channels) == numbers
    for number, channel in device.channels.items():
        assert list(channel) == [f"rtsp://{HOST}{path.format(number)}" for path in paths]
    assert f"channels from {numbers[-1] + 34} on were not tried" in device.notes[0]


@pytest.mark.parametrize(
    "paths",
    [
        ("/axis-media/media.amp", "/axis-media/media.amp?camera=3"),
        ("/axis-media/media.amp?camera=1", "/axis-media/media.amp?camera=3"),
        ("/profile2/media.smp", "/2/profile2/media.smp"),
        ("/0/profile2/media.smp", "/2/profile2/media.smp"),
    ],
)
def test_the_first_channel_is_found_with_or_without_its_number(recorder, paths):
    recorder.widths = dict.fromkeys(paths, 1920)
    assert list(search(ALL_CHANNELS).channels) == [1, 3]


def test_only_the_named_channels_are_added(recorder):
    connect(recorder, HIKVISION, [1, 2, 3, 70])
    assert list(search((2, 70)).channels) == [2, 70]
    assert list(search(None).channels) == [1]
    assert f"{HOST}#all" in search(None).notes[0]


def test_a_camera_that_answers_every_number_is_added_once(recorder):
    connect(recorder, HIKVISION, ALL_CHANNELS)
    device = search(ALL_CHANNELS)
    assert list(device.channels) == [1]
    assert "answers any channel number" in device.notes[0]
    with pytest.raises(CaptureError, match="answers any channel number"):
        search((2,))


def test_a_path_without_a_channel_number_is_reported(recorder):
    recorder.widths = {"/stream1": 1920}
    assert "further channels are unknown" in search(ALL_CHANNELS).notes[0]


def test_a_forbidden_channel_is_a_gap(recorder):
    recorder.status = 403
    connect(recorder, HIKVISION, [1, 3])
    assert list(search(ALL_CHANNELS).channels) == [1, 3]


@pytest.mark.parametrize("status", [401, 403])
@pytest.mark.parametrize("numbers", [ALL_CHANNELS, (2, 3)])
def test_a_rejected_login_is_not_repeated_for_each_channel(recorder, numbers, status):
    recorder.status = status
    with pytest.raises(LoginRejected):
        search(numbers)
    assert len(recorder.requests) == 1
