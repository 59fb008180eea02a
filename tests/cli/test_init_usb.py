"""The formats that ``edgesdk init`` chooses for cameras on one USB bus."""

import pytest

from edgesdk.cli import init_usb
from edgesdk.errors import CaptureError

DOOR = "v4l2:/dev/video0?fps=5"
YARD = "v4l2:/dev/video2"
RAW_ONLY = "v4l2:/dev/video4"
ON_ANOTHER_BUS = "v4l2:/dev/video8"
CHOSEN = "v4l2:/dev/video6?format=yuyv422"


def fit(monkeypatch, uris, max_raw_streams):
    def failure_of_devices(uris):
        if f"{RAW_ONLY}?format=mjpeg" in uris:
            return "no such format"
        raw_streams = [uri for uri in uris if "mjpeg" not in uri and uri != ON_ANOTHER_BUS]
        return "bus full" if len(raw_streams) > max_raw_streams else ""

    monkeypatch.setattr(init_usb, "failure_of_devices", failure_of_devices)
    return init_usb.fit_on_bus(uris)


@pytest.mark.parametrize(
    ("uris", "max_raw_streams", "expected"),
    [
        ([DOOR, YARD], 2, [DOOR, YARD]),
        ([DOOR, YARD], 1, [DOOR, f"{YARD}?format=mjpeg"]),
        ([DOOR, YARD], 0, [f"{DOOR}&format=mjpeg", f"{YARD}?format=mjpeg"]),
        ([DOOR, RAW_ONLY], 1, [f"{DOOR}&format=mjpeg", RAW_ONLY]),
        ([DOOR, CHOSEN], 1, [f"{DOOR}&format=mjpeg", CHOSEN]),
        ([DOOR, ON_ANOTHER_BUS, RAW_ONLY], 1, [f"{DOOR}&format=mjpeg", ON_ANOTHER_BUS, RAW_ONLY]),
    ],
)
def test_mjpeg_is_chosen_where_it_is_needed(monkeypatch, uris, max_raw_streams, expected):
    assert fit(monkeypatch, uris, max_raw_streams) == expected


def test_cameras_that_cannot_fit_are_refused(monkeypatch):
    with pytest.raises(CaptureError, match="bus full"):
        fit(monkeypatch, [CHOSEN, RAW_ONLY], 1)
