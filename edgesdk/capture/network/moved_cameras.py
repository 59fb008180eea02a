"""Looks for the new address of a camera that cannot be reached, and adds it to its status.

Any device can claim a camera's identity. So the address is only reported, and never connected to.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable

import msgspec

from edgesdk.capture.network.reachability import DHCP_ADVICE, REFUSED, UNREACHABLE, lan_address
from edgesdk.capture.policies.address_search import SearchSchedule
from edgesdk.capture.source import Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.errors import CaptureError

log = logging.getLogger("edgesdk.capture")


class MovedCameras:
    """Serves all cameras of a supervisor with one search. Its methods never block."""

    def __init__(self) -> None:
        self._schedule = SearchSchedule()
        self._addresses: dict[str, str] = {}  # by ONVIF id, as of the last search

    def search_if_due(self, cameras: Iterable[tuple[Source, CameraStatus]], now_s: float) -> None:
        lost_ids = set()
        for source, status in cameras:
            if source.onvif_id and _is_lost(source, status):
                lost_ids.add(source.onvif_id)
            elif status.state is CameraState.STREAMING:
                # It would be stale at the next outage.
                self._addresses.pop(_comparable(source.onvif_id), None)

        if self._schedule.begins_search(lost_ids, now_s):
            threading.Thread(target=self._search, name="camera search", daemon=True).start()

    def explain(self, source: Source, status: CameraStatus) -> CameraStatus:
        """Returns a worker's *status*, with advice on the address if the camera is lost."""
        if not _is_lost(source, status):
            return status
        address = self._addresses.get(_comparable(source.onvif_id))
        if address == lan_address(source):
            return status

        advice = DHCP_ADVICE
        if address:
            advice = (
                f"DHCP seems to have moved it to {address}: if that is this camera, put that "
                "address in the configuration, and make it a fixed one in the router"
            )
        problem, separator, next_try = (status.reason or "").partition(NEXT_TRY)
        return msgspec.structs.replace(status, reason=f"{problem}; {advice}{separator}{next_try}")

    def _search(self) -> None:
        from edgesdk.capture.onvif_discovery import addresses_by_id, discover_devices

        try:
            addresses = addresses_by_id(discover_devices())
        except (CaptureError, OSError) as error:
            log.info("cannot search for lost cameras: %s", error)
            return
        self._addresses = {_comparable(onvif_id): host for onvif_id, host in addresses.items()}


def _comparable(onvif_id: str) -> str:
    """Tools show a UUID in either case, and with or without its prefix."""
    return onvif_id.strip().lower().removeprefix("urn:").removeprefix("uuid:")


def _is_lost(source: Source, status: CameraStatus) -> bool:
    if status.state is not CameraState.RECONNECTING:
        return False
    # A refusal may come from the device that has a camera's former address now. Without an id, a
    # stopped server such as go2rtc is likelier.
    reason = status.reason or ""
    is_refused = REFUSED in reason and bool(source.onvif_id)
    return (UNREACHABLE in reason or is_refused) and bool(lan_address(source))
