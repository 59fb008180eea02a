"""Looks for a camera that is lost, or whose address another has, and adds that to its status.

Any device can claim a camera's identity. So the address is only reported, and never connected to.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Literal

from msgspec.structs import replace

from edgesdk.capture.network.reachability import DHCP_ADVICE, REFUSED, UNREACHABLE, lan_address
from edgesdk.capture.policies.address_search import SearchSchedule
from edgesdk.capture.policies.camera_identity import IdentityCheck, Lease
from edgesdk.capture.source import Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.errors import CaptureError

log = logging.getLogger("edgesdk.capture")

# Another camera may have another password, or other paths.
_REJECTIONS = ("(401)", "(403)", "(404)")


class MovedCameras:
    """Serves all cameras of a supervisor with one search. For one thread, which it never blocks."""

    def __init__(self) -> None:
        self._schedule = SearchSchedule()
        self._addresses: dict[str, str] = {}  # by ONVIF id, as of the last search
        self._searched_s = -math.inf  # when that search began
        self._streamed_s: dict[str, float] = {}  # by ONVIF id
        self._names: dict[Lease, str] = {}  # of the configured cameras
        self._checks: dict[Lease, IdentityCheck] = {}
        self._thread: threading.Thread | None = None
        self._results: deque[tuple[float, dict[Lease, str]]] = deque()  # with their start times

    def search_if_due(
        self, cameras: Iterable[tuple[str, Source, CameraStatus]], now_s: float
    ) -> None:
        lost_ids = set()
        self._names = {}
        for name, source, status in cameras:
            if lease := _lease_of(source):
                self._names.setdefault(lease, name)
            if source.onvif_id and _is_lost(source, status):
                lost_ids.add(source.onvif_id)

        is_searching = self._thread is not None and self._thread.is_alive()
        self._update_checks()
        is_due = not is_searching and any(check.is_due(now_s) for check in self._checks.values())
        if self._schedule.begins_search(lost_ids, now_s) or is_due:
            self._thread = threading.Thread(target=self._search, name="camera search", daemon=True)
            self._thread.start()

    def note_status(
        self, source: Source, previous: CameraStatus, status: CameraStatus, now_s: float
    ) -> None:
        """Schedules a check of the camera's identity if its address has begun to answer."""
        if previous.state is CameraState.STREAMING:
            self._streamed_s[source.onvif_id] = now_s

        has_changed = _answer_of(status) not in ("", _answer_of(previous))
        if has_changed and (lease := _lease_of(source)):
            self._checks.setdefault(lease, IdentityCheck(lease)).note_return(now_s)

    def explain(self, source: Source, status: CameraStatus) -> CameraStatus:
        """Returns a worker's *status*, with advice if the camera is not at its address."""
        advice = ""
        lease = _lease_of(source) if _answer_of(status) else None
        if lease in self._checks:
            check = self._checks[lease]
            advice = self._describe_wrong_camera(lease)
            status = replace(status, is_unverified=check.is_awaited(time.monotonic()))
            if check.wrong_id:
                status = replace(status, wrong_camera=advice)
            elif advice:
                status = replace(status, advice=(*status.advice, advice))

        advice = advice or self._address_advice(source, status)
        if not advice:
            return status
        problem, separator, next_try = (status.reason or "").partition(NEXT_TRY)
        reason = "; ".join(filter(None, (problem, advice)))
        return replace(status, reason=f"{reason}{separator}{next_try}")

    def _address_advice(self, source: Source, status: CameraStatus) -> str:
        is_lost = _is_lost(source, status)
        if not is_lost and not (_is_rejected(status) and _lease_of(source)):
            return ""

        address = self._addresses.get(_comparable(source.onvif_id))
        is_stale = self._searched_s < self._streamed_s.get(source.onvif_id, -math.inf)
        if not address or is_stale:
            return DHCP_ADVICE if is_lost else ""
        if address == lan_address(source):
            return ""
        return (
            f"DHCP seems to have moved it to {address}: if that is this camera, put that "
            "address in the configuration, and make it a fixed one in the router"
        )

    def _describe_wrong_camera(self, lease: Lease) -> str:
        check = self._checks[lease]
        if not check.wrong_id and not check.moved_to:
            return ""

        occupant = "another camera"
        for camera, name in self._names.items():
            if camera.onvif_id == check.wrong_id:
                occupant = f"camera {name}"
        whereabouts = f"is at {check.moved_to}" if check.moved_to else "does not answer"
        return (
            f"{lease.address} now belongs to {occupant}, and this camera {whereabouts}; put its "
            "address in the configuration, and make it a fixed one in the router. If the change "
            "is intended, delete its onvif_id"
        )

    def _update_checks(self) -> None:
        for lease in self._checks.keys() - self._names.keys():
            del self._checks[lease]

        while self._results:
            began_s, found = self._results.popleft()
            for check in self._checks.values():
                check.note_search(began_s, found, self._names)

    def _search(self) -> None:
        from edgesdk.capture.onvif_discovery import addresses_by_id, discover_devices

        began_s = time.monotonic()
        found = {}
        try:
            devices = discover_devices()
            addresses = addresses_by_id(devices)
            self._addresses = {_comparable(onvif_id): host for onvif_id, host in addresses.items()}
            self._searched_s = began_s
            for device in devices:
                found[Lease(_comparable(device.id), device.host)] = device.name
        except (CaptureError, OSError) as error:
            log.info("cannot search for cameras: %s", error)
        finally:  # a failed search counts too, or it would be repeated every second
            self._results.append((began_s, found))


def _lease_of(source: Source) -> Lease | None:
    """Returns None for a camera whose identity cannot be checked."""
    if source.onvif_id and (address := lan_address(source)):
        return Lease(_comparable(source.onvif_id), address)
    return None


def _answer_of(status: CameraStatus) -> Literal["", "frames", "rejection"]:
    if status.state is CameraState.STREAMING:
        return "frames"
    return "rejection" if _is_rejected(status) else ""


def _is_rejected(status: CameraStatus) -> bool:
    is_failing = status.state is CameraState.RECONNECTING
    return is_failing and any(code in (status.reason or "") for code in _REJECTIONS)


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
