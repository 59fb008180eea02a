"""Lists the ONVIF cameras of the portal's network for import."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlsplit

from edgesdk.capture.onvif import OnvifCamera, ask_onvif_service
from edgesdk.capture.onvif_discovery import discover_devices
from edgesdk.errors import CaptureError, PortalError
from edgesdk.fleet.portal.cameras.addresses import public_text
from edgesdk.support.redaction import split_url

__all__ = ["find_cameras", "onvif_list", "unusable_devices"]


def find_cameras(seconds: float = 3.0) -> list[str]:
    """Returns one address for each ONVIF device that answers a probe within *seconds*. Raises
    PortalError where the probe cannot be sent."""
    return [urlsplit(urls[0])._replace(path="/").geturl() for urls in _discover(seconds)]


def _discover(seconds: float) -> list[list[str]]:
    """Returns the service URLs of each device."""
    try:
        return [list(device.urls) for device in discover_devices(seconds)]
    except CaptureError as error:
        raise PortalError(str(error)) from None


def onvif_list(user: str, password: str, seconds: float = 3.0) -> bytes:
    """Returns the discovered cameras as a JSON list for
    :func:`~edgesdk.fleet.portal.lists.reader.read_camera_list`, with one row per channel of each
    device. Their URLs contain the credentials.
    """
    login = f"{quote(user, safe='')}:{quote(password, safe='')}@" if user else ""
    devices = _discover(seconds)
    if not devices:
        raise PortalError("no ONVIF camera answers in the portal's network")

    def describe(urls: list[str]) -> list[dict[str, object]]:
        camera = ask_onvif_service(urls, user, password, timeout=5.0)
        camera = camera or OnvifCamera("", "", (), "its service does not answer")
        return _rows(urls[0], camera, login)

    with ThreadPoolExecutor(16) as pool:
        camera_rows = [row for rows in pool.map(describe, devices) for row in rows]
    if not any(row["url"] for row in camera_rows):
        first = camera_rows[0]
        raise PortalError(f"no ONVIF camera here can be used; {first['key']}: {first['problem']}")
    return json.dumps(camera_rows).encode()


def unusable_devices(list_json: bytes) -> dict[str, str]:
    """Returns the name and the problem of each device in the result of :func:`onvif_list` that has
    no stream, by the label of its row."""
    return {
        f"row {number}": public_text(f"{row['name']}: {row['problem']}")[:300]
        for number, row in enumerate(json.loads(list_json), 1)
        if "problem" in row
    }


def _rows(service: str, camera: OnvifCamera, login: str) -> list[dict[str, object]]:
    """Returns each channel's largest stream. A device without streams becomes an invalid row."""
    device = urlsplit(service)
    name = f"{camera.make} {camera.model} {device.hostname}".strip()
    device_row = {
        "key": device.netloc,
        "name": name,
        "url": "",
        "width": 0,
        "height": 0,
        "tags": "onvif",
    }

    channels = camera.channels()
    rows = []
    for main_stream, *_ in channels:
        channel = main_stream.channel
        uri = split_url(main_stream.uri)
        netloc = uri.netloc
        if uri.hostname == "0.0.0.0":  # noqa: S104 (the address that its server is bound to)
            netloc = netloc.replace(uri.hostname, str(device.hostname))
        is_named_by_channel = channel or len(channels) > 1
        channel_fields = {
            "key": f"{device.netloc}/{channel}" if channel else device.netloc,
            "name": f"{name} channel {main_stream.number}" if is_named_by_channel else name,
            "url": uri._replace(netloc=f"{login}{netloc}").geturl(),
            "width": main_stream.width,
            "height": main_stream.height,
        }
        rows.append(device_row | channel_fields)
    return rows or [device_row | {"problem": camera.problem}]
