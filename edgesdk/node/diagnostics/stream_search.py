"""Finds a camera's main stream and sub-stream from its address, for ``edgesdk init``."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote

from edgesdk.capture import onvif
from edgesdk.capture.onvif import OnvifStream
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics import vendors
from edgesdk.node.diagnostics.probing import StreamProbe, at_host, open_ports

_ONVIF_TIMEOUT_S = 5.0
_USEFUL_WIDTH = 480  # a narrower sub-stream hides the motion of distant people


class CameraAccount(NamedTuple):
    """Holds a camera's *user* and *password*, which are empty if it needs none."""

    user: str = ""
    password: str = ""

    @property
    def in_url(self) -> str:
        if not self.user:
            return ""
        parts = [quote(part, safe="", errors="surrogateescape") for part in self]
        return ":".join(parts)


class ChannelStreams(NamedTuple):
    """Holds the URLs, with credentials, of one lens or of one input of a recorder."""

    main: str
    substream: str = ""


class LoginRejected(CaptureError):
    """Reports a camera that has refused the user name or password, or needs them."""


def find_streams(
    host: str,
    account: CameraAccount,
    port: int | None = None,
    services: Sequence[str] = (),
) -> list[ChannelStreams]:
    """Returns the streams of each channel of the device at *host* that delivers frames.

    *port* is tried first, for ONVIF and for the streams. *services* are the URLs of its ONVIF
    service, if they are known. A rejected password is sent to at most ONVIF and one stream, since
    many cameras have separate accounts for the two. Raises CaptureError.
    """
    try:
        socket.getaddrinfo(host, None)
    except (OSError, UnicodeError):
        raise CaptureError(
            f"{host} is neither a file nor a known host; use the camera's IP address"
        ) from None

    search = _Search(host, account)
    channels = search.ask_onvif(services)
    if not channels and port is not None:
        channels = search.try_ports([port], {"rtsp": [port], "http": [port]})
    if not channels:
        channels = search.try_ports(onvif.PORTS, vendors.PORTS)
    if not channels:
        raise search.failure()
    return channels


class _Search:
    def __init__(self, host: str, account: CameraAccount) -> None:
        self._host = host
        self._account = account
        self._probe = StreamProbe(account.in_url)
        self._camera: onvif.OnvifCamera | None = None
        self._open_ports: set[int] = set()

    def ask_onvif(self, services: Sequence[str]) -> list[ChannelStreams]:
        if self._camera is not None or self._probe.is_rejected or not services:
            return []
        self._camera = onvif.ask_onvif_service(services, *self._account, timeout=_ONVIF_TIMEOUT_S)
        if self._camera is None:
            return []

        channels = []
        for main, *others in self._camera.channels():
            substreams = [at_host(stream.uri, self._host) for stream in _by_preference(others)]
            channel = self._verified(at_host(main.uri, self._host), substreams)
            if channel is not None:
                channels.append(channel)
        return channels

    def try_ports(
        self, onvif_ports: Sequence[int], ports_by_scheme: vendors.PortsByScheme
    ) -> list[ChannelStreams]:
        """Tries ONVIF, and then the vendors' paths, at those ports that are open."""
        stream_ports = [port for ports in ports_by_scheme.values() for port in ports]
        self._open_ports.update(open_ports(self._host, [*onvif_ports, *stream_ports]))

        ports = [port for port in onvif_ports if port in self._open_ports]
        channels = self.ask_onvif(onvif.service_urls(self._host, ports))
        for scheme in ("rtsp", "http"):
            for port in ports_by_scheme[scheme]:
                if not channels and port in self._open_ports and self._may_guess(scheme, port):
                    channels = self._try_usual_paths(scheme, port)
        return channels

    def failure(self) -> CaptureError:
        host = self._host
        if self._probe.is_rejected or (self._camera is not None and self._camera.is_refused):
            if not self._account.user:
                return LoginRejected(f"{host} needs a user name and password; add --user")
            return LoginRejected(
                f"{host} rejects the user name or password; check them in the camera's settings, "
                "because it may lock the account after further failures"
            )
        if not self._open_ports.isdisjoint(vendors.UNIFI_PORTS.values()):
            return CaptureError(f"no stream was found at {host}; {vendors.UNIFI_ADVICE}")
        if not self._open_ports and self._camera is None:
            return CaptureError(
                f"{host} does not answer on the usual ports; check the address, and that RTSP or "
                "ONVIF is enabled in the camera's settings"
            )
        return CaptureError(
            f"no stream was found at {host}; enable ONVIF and RTSP in the camera's settings, or "
            "give the stream's URL from its manual"
        )

    def _may_guess(self, scheme: str, port: int) -> bool:
        # ONVIF and the camera's web pages usually have the same accounts.
        is_refused = self._camera is not None and self._camera.is_refused
        return port not in vendors.UNIFI_PORTS.values() and not (scheme == "http" and is_refused)

    def _try_usual_paths(self, scheme: str, port: int) -> list[ChannelStreams]:
        make = "" if self._camera is None else self._camera.make
        channels = []
        for urls in vendors.usual_urls(scheme, self._host, port, make).values():
            substreams = [urls.substream] if urls.substream else []
            channel = self._verified(urls.main, substreams, is_guess=True)
            if channel is not None and channel.substream:
                return [channel]
            # Some cameras answer any path with one stream, so another vendor's may still fit.
            if channel is not None:
                channels.append(channel)
        return channels[:1]

    def _verified(
        self, main: str, substreams: Sequence[str], *, is_guess: bool = False
    ) -> ChannelStreams | None:
        """Returns *main* if it delivers frames, with the first of *substreams* that delivers
        smaller ones."""
        probe = self._probe
        main_size = probe.frame_size(main, is_guess=is_guess)
        if main_size is None:
            return None

        for substream in substreams:
            size = probe.frame_size(substream, is_guess=is_guess)
            if size is not None and size[0] < main_size[0]:
                return ChannelStreams(probe.with_login(main), probe.with_login(substream))
        return ChannelStreams(probe.with_login(main))


def _by_preference(streams: Sequence[OnvifStream]) -> list[OnvifStream]:
    """Sorts candidates for a sub-stream: the smallest that is wide enough comes first."""
    wide = [stream for stream in streams if stream.width >= _USEFUL_WIDTH]
    narrow = [stream for stream in streams if stream.width < _USEFUL_WIDTH]
    wide.sort(key=lambda stream: stream.width)
    narrow.sort(key=lambda stream: stream.width, reverse=True)
    return wide + narrow
