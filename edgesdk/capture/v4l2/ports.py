"""Follows a USB camera by its port and identity, because the numbers of /dev/videoN change."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from edgesdk.capture.network.trust import write_private
from edgesdk.capture.source import Kind, Source
from edgesdk.errors import CaptureError
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger("edgesdk.capture")

LINKS = Path("/dev/v4l/by-path")
IDENTITIES = Path("/dev/v4l/by-id")
_USB_LINKS = "*-usb-*"
_NUMBERED = re.compile(r"/dev/video\d+")
_SCHEMA = 1


class _Memory(msgspec.Struct, frozen=True):
    """Holds the *link* and *identity* of the camera that is configured as *device*, and the ports
    and identities of other cameras that were seen at the same time.

    Identities are not used once it *has_seen_twins*: equal cameras without a serial number.
    """

    device: str
    link: str = ""
    identity: str = ""
    other_ports: frozenset[str] = frozenset()
    other_identities: frozenset[str] = frozenset()
    has_seen_twins: bool = False
    schema: int = _SCHEMA


def is_numbered(source: Source) -> bool:
    """Returns whether *source* names a V4L2 device by its number."""
    return source.kind is Kind.V4L2 and _NUMBERED.fullmatch(source.location) is not None


def is_usb_source(source: Source) -> bool:
    """Returns whether *source* names a V4L2 device by its number, or by the link of a USB port."""
    is_link = source.kind is Kind.V4L2 and Path(source.location).match(f"{LINKS}/{_USB_LINKS}")
    return is_link or is_numbered(source)


def usb_links() -> dict[str, str]:
    """Returns udev's link for each USB video device, by device. On other buses, several devices
    may compete for one link."""
    return {os.path.realpath(link): str(link) for link in sorted(LINKS.glob(_USB_LINKS))}


def _identities(links: dict[str, str]) -> dict[str, str]:
    """Returns udev's link with the model and serial number, for each of the *links* of ports.

    Equal cameras without a serial number compete for one link, so then there are none.
    """
    by_device = {os.path.realpath(link): str(link) for link in IDENTITIES.glob("usb-*")}
    if not links.keys() <= by_device.keys():
        return {}
    return {link: by_device[device] for device, link in links.items()}


def _port_of(link: str) -> str:
    """Returns what the links of one USB device have in common."""
    return link.rpartition(":")[0]


class CameraPort:
    """Remembers the port of the camera *name*, whose *source* :func:`is_usb_source`. It uses the
    source's ``trust_file``, if there is one. For one thread."""

    def __init__(self, name: str, source: Source) -> None:
        self._name = name
        self._source = source
        self._file = Path(source.trust_file) if source.trust_file else None
        self._memory = _Memory(source.location, "" if is_numbered(source) else source.location)
        self._device = os.path.realpath(source.location)
        try:
            stored = self._file and read_dispensable_document(
                self._file, _Memory, _SCHEMA, CaptureError
            )
        except CaptureError:  # a newer file stays as it is
            self._file = stored = None
        lacks_udev = os.path.exists(source.location) and not usb_links()  # as in a container
        if stored and stored.device == source.location and not lacks_udev:
            self._memory = stored

    @property
    def identity(self) -> str:
        """The link with the camera's model and serial number; empty if that is not known."""
        return self._memory.identity

    def present_source(self) -> Source:
        """Returns the source with the link at which :meth:`locate` would look. Notes nothing."""
        links = usb_links()
        memory = _updated(self._memory, links, _identities(links))
        return replace(self._source, location=memory.link or memory.device)

    def locate(self, configured: Container[str] = ()) -> Source:
        """Returns the source with the link of its port, as soon as that is known.

        While a camera with another of the *configured* identities has that port, the source has
        the link of its own identity, which does not exist.
        """
        links = usb_links()
        identities = _identities(links)
        memory = _updated(self._memory, links, identities)
        if memory != self._memory:
            self._memory = memory
            if self._file is not None:
                with suppress(OSError):
                    write_private(self._file, memory)

        occupant = identities.get(memory.link, "")
        if occupant in memory.other_identities and occupant in configured:
            return replace(self._source, location=memory.identity)
        for device, link in links.items():
            if link == memory.link and device != self._device:
                self._device = device
                log.warning("camera %s: following it to %s", self._name, device)
        return replace(self._source, location=memory.link or memory.device)


def _updated(memory: _Memory, links: dict[str, str], identities: dict[str, str]) -> _Memory:
    """Returns the *memory* after a look at the present *links* and their *identities*. Pure."""
    link = _present_link(memory, links, identities)
    if not link:
        return memory

    ports = set(map(_port_of, links.values()))
    memory = replace(memory, link=link, other_ports=(memory.other_ports | ports) - {_port_of(link)})
    if not identities and len(ports) > 1:
        return replace(memory, identity="", other_identities=frozenset(), has_seen_twins=True)
    if not identities or memory.has_seen_twins:
        return memory

    others = [name for other, name in identities.items() if _port_of(other) != _port_of(link)]
    other_identities = memory.other_identities.union(others) - {identities[link]}
    return replace(memory, identity=identities[link], other_identities=other_identities)


def _present_link(memory: _Memory, links: dict[str, str], identities: dict[str, str]) -> str:
    """Returns the link of the camera's port; empty if it is absent. Pure."""
    others = {link for link, name in identities.items() if name in memory.other_identities}
    if memory.link in links.values() and memory.link not in others:
        return memory.link  # a camera that was never seen before replaces it
    for link, identity in identities.items():
        if identity == memory.identity:
            return link
    if memory.device in links.values() and memory.device not in others:
        return memory.device

    # The device with its number is only taken for it if that cannot be one of the other cameras.
    link = links.get(memory.device, "")
    are_others_present = memory.other_ports <= set(map(_port_of, links.values()))
    is_other = link in others or _port_of(link) in memory.other_ports
    return link if are_others_present and not is_other else ""
