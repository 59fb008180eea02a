"""Words the failures to connect to a camera, in the same way for all protocols."""

from __future__ import annotations

import errno
import ipaddress
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from edgesdk.capture.source import Source
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url

UNREACHABLE = "the camera is unreachable"
REFUSED = "the connection was refused; check the host and port"
REDIRECTED_ADVICE = (
    "redirected to {}, which requires authentication (401); if that is the camera, use that "
    "address in the URL"
)
NO_ROUTE_ERRORS = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN)

DHCP_ADVICE = "DHCP may have changed its address, so give it a fixed one in the router"

_ARP_TABLE = Path("/proc/net/arp")
_ARP_COMPLETE = 0x2


def unreachable(error_number: int = errno.ETIMEDOUT) -> str:
    """Returns the message for a connection that nothing has answered."""
    return f"{UNREACHABLE} ({os.strerror(error_number)}); check its power and network"


@contextmanager
def connecting() -> Iterator[None]:
    """Raises CaptureError if nothing answers the TCP connection that the block opens."""
    try:
        yield
    except TimeoutError:
        raise CaptureError(unreachable()) from None
    except OSError as error:
        if error.errno and error.errno in NO_ROUTE_ERRORS:
            raise CaptureError(unreachable(error.errno)) from None
        raise


def lan_address(source: Source) -> str:
    """Returns the host of *source* if it is an address that a LAN's DHCP server may have assigned,
    and otherwise an empty string."""
    if not source.is_network_camera or not source.private:
        return ""
    try:
        address = ipaddress.IPv4Address(split_url(source.location).hostname)
    except ValueError:
        return ""
    return str(address) if address.is_private and not address.is_loopback else ""


def mac_address(ip_address: str) -> str:
    """Returns the MAC address of a connected IPv4 host; empty unless it is on a local network."""
    with suppress(OSError):
        for line in _ARP_TABLE.read_text().splitlines()[1:]:
            address, _, flags, hardware_address, *_ = line.split()
            if address == ip_address and int(flags, 16) & _ARP_COMPLETE:
                return hardware_address
    return ""
