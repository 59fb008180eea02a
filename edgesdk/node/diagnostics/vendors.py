"""Lists the ports and paths at which cameras usually serve their streams."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

PortsByScheme = Mapping[str, Sequence[int]]


class VendorPaths(NamedTuple):
    """Holds the paths of a main stream and, if it is known, of its sub-stream. One that begins
    with a colon has its own port."""

    main: str
    substream: str = ""

    def of_channel(self, number: int) -> VendorPaths:
        """Fills in one of :func:`channel_patterns`."""
        return VendorPaths(*(path.format(number=number, index=number - 1) for path in self))


PATHS = {
    "rtsp": {
        "Hikvision, Annke, EZVIZ": VendorPaths(
            "/Streaming/Channels/101", "/Streaming/Channels/102"
        ),
        "Dahua, Amcrest, Imou": VendorPaths(
            "/cam/realmonitor?channel=1&subtype=0", "/cam/realmonitor?channel=1&subtype=1"
        ),
        "Reolink": VendorPaths("/Preview_01_main", "/Preview_01_sub"),
        "older Reolink": VendorPaths("/h264Preview_01_main", "/h264Preview_01_sub"),
        "TP-Link Tapo, VIGI": VendorPaths("/stream1", "/stream2"),
        "Axis": VendorPaths("/axis-media/media.amp", "/axis-media/media.amp?resolution=640x360"),
        "Uniview": VendorPaths("/media/video1", "/media/video2"),
        "Uniview recorders": VendorPaths("/unicast/c1/s0/live", "/unicast/c1/s1/live"),
        "Hanwha, Samsung": VendorPaths("/profile2/media.smp"),
        "Foscam": VendorPaths("/videoMain", "/videoSub"),
        "Vivotek, D-Link": VendorPaths("/live.sdp", "/live2.sdp"),
        "no-name cameras": VendorPaths("/11", "/12"),
        "others": VendorPaths("/live"),
    },
    "http": {
        "Hikvision": VendorPaths("/ISAPI/Streaming/channels/101/picture"),
        "Dahua, Amcrest": VendorPaths("/cgi-bin/snapshot.cgi"),
        "Axis": VendorPaths("/axis-cgi/mjpg/video.cgi"),
        "ESP32-CAM": VendorPaths(":81/stream"),
        "IP Webcam for Android": VendorPaths("/video"),
        "others": VendorPaths("/video.mjpg"),
    },
}
"""By protocol and manufacturer."""

# The paths of further channels, with the keys of PATHS. A number begins at 1, and an index at 0.
_CHANNEL_PATHS = {
    "rtsp": {
        "Hikvision, Annke, EZVIZ": VendorPaths(
            "/Streaming/Channels/{number}01", "/Streaming/Channels/{number}02"
        ),
        "Dahua, Amcrest, Imou": VendorPaths(
            "/cam/realmonitor?channel={number}&subtype=0",
            "/cam/realmonitor?channel={number}&subtype=1",
        ),
        "Reolink": VendorPaths("/Preview_{number:02}_main", "/Preview_{number:02}_sub"),
        "older Reolink": VendorPaths(
            "/h264Preview_{number:02}_main", "/h264Preview_{number:02}_sub"
        ),
        "Axis": VendorPaths(
            "/axis-media/media.amp?camera={number}",
            "/axis-media/media.amp?camera={number}&resolution=640x360",
        ),
        "Uniview recorders": VendorPaths(
            "/unicast/c{number}/s0/live", "/unicast/c{number}/s1/live"
        ),
        "Hanwha, Samsung": VendorPaths("/{index}/profile2/media.smp"),
    },
    "http": {
        "Hikvision": VendorPaths("/ISAPI/Streaming/channels/{number}01/picture"),
        "Dahua, Amcrest": VendorPaths("/cgi-bin/snapshot.cgi?channel={number}"),
        "Axis": VendorPaths("/axis-cgi/mjpg/video.cgi?camera={number}"),
    },
}

UNIFI_PORTS = {"rtsps": 7441, "rtsp": 7447}
UNIFI_ADVICE = (
    "UniFi Protect has a secret path for each stream: enable RTSP in the camera's settings there, "
    "and copy the URL that it shows"
)

PORTS: PortsByScheme = {
    "rtsp": (554, 8554, 10554, UNIFI_PORTS["rtsp"]),
    "rtsps": (322, 443, UNIFI_PORTS["rtsps"]),
    "http": (80, 8080, 81),
    "https": (443, 8443),
}
"""By URL scheme, with its default first."""


def usual_urls(scheme: str, host: str, port: int, make: str = "") -> dict[str, VendorPaths]:
    """Returns the usual URLs at *host* by manufacturer; only those of *make*, if it is known."""
    paths_by_make = PATHS[scheme.removesuffix("s")]
    matching = {}
    for makes, paths in paths_by_make.items():
        if make and make.casefold() in makes.casefold():
            matching[makes] = paths

    urls = {}
    for makes, paths in (matching or paths_by_make).items():
        has_port = paths.main.startswith(":")
        base = origin(scheme, host, None if has_port else port)
        urls[makes] = VendorPaths(base + paths.main, paths.substream and base + paths.substream)
    return urls


def channel_patterns(scheme: str, host: str, port: int, makes: Container[str]) -> list[VendorPaths]:
    """Returns the URL patterns at *host* of those *makes* whose paths have a channel's number."""
    base = origin(scheme, host, port)
    patterns = []
    for make, paths in _CHANNEL_PATHS[scheme].items():
        if make in makes:
            patterns.append(VendorPaths(*(path and base + path for path in paths)))
    return patterns


def origin(scheme: str, host: str, port: int | None) -> str:
    """Returns ``SCHEME://HOST:PORT``, without the scheme's default port."""
    if ":" in host:
        host = f"[{host}]"
    is_default = port in (None, PORTS[scheme][0])
    return f"{scheme}://{host}" if is_default else f"{scheme}://{host}:{port}"
