"""Finds a camera's main stream and sub-stream from its address, for ``edgesdk init``."""

from __future__ import annotations

import socket
import time
from collections.abc import Collection, Sequence
from typing import NamedTuple
from urllib.parse import quote

from edgesdk.capture import onvif
from edgesdk.capture.onvif import OnvifStream
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics import vendors
from edgesdk.node.diagnostics.probing import StreamProbe, at_host, open_ports
from edgesdk.support.redaction import redact, redact_url

_ONVIF_TIMEOUT_S = 5.0
_USEFUL_WIDTH = 480  # a narrower sub-stream hides the motion of distant people

# Without ONVIF, the search for channels ends after a gap that exceeds either of these.
_MAX_GAP_CHANNELS = 32
_MAX_GAP_S = 60.0
# A device that answers this number is taken to ignore it. Some paths have only two digits.
_UNLIKELY_CHANNEL = 99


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


class DeviceStreams(NamedTuple):
    """Holds the *channels* that deliver frames, by number from 1, and *notes* for the user."""

    channels: dict[int, ChannelStreams]
    notes: list[str]


class LoginRejected(CaptureError):
    """Reports a camera that has refused the user name or password, or needs them."""


def find_streams(
    host: str, account: CameraAccount, port: int | None = None, services: Sequence[str] = ()
) -> list[ChannelStreams]:
    """Returns the channels that :func:`search_device` finds, in order."""
    return list(search_device(host, account, port, services).channels.values())


def search_device(
    host: str,
    account: CameraAccount,
    port: int | None = None,
    services: Sequence[str] = (),
    numbers: Collection[int] | None = None,
) -> DeviceStreams:
    """Returns the streams of the device at *host*: of all its channels, or those with *numbers*.

    Without ONVIF, only the first channel is tried unless *numbers* are given.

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

    search = _Search(host, account, numbers)
    channels = search.ask_onvif(services)
    if not channels and port is not None:
        channels = search.try_ports([port], {"rtsp": [port], "http": [port]})
    if not channels:
        channels = search.try_ports(onvif.PORTS, vendors.PORTS)
    if not channels:
        raise search.failure()
    if search.scope:
        search.notes.append(f"{host} lists no channels through ONVIF, and {search.scope}.")
    return DeviceStreams(channels, search.notes)


_Channels = dict[int, ChannelStreams]


class _Search:
    def __init__(self, host: str, account: CameraAccount, numbers: Collection[int] | None) -> None:
        self.notes: list[str] = []
        self.scope = ""  # why a search without ONVIF may have missed channels, and the remedy
        self._numbers = numbers
        self._stream_failure = ""  # of one that ONVIF has listed
        self._host = host
        self._account = account
        self._probe = StreamProbe(account.in_url)
        self._camera: onvif.OnvifCamera | None = None
        self._open_ports: set[int] = set()

    def ask_onvif(self, services: Sequence[str]) -> _Channels:
        if self._camera is not None or self._probe.is_rejected or not services:
            return {}
        self._camera = onvif.ask_onvif_service(services, *self._account, timeout=_ONVIF_TIMEOUT_S)
        if self._camera is None:
            return {}

        channels = {}
        for main, *others in self._camera.channels():
            if not self._wants(main.number):
                continue
            substreams = [at_host(stream.uri, self._host) for stream in _by_preference(others)]
            channel = self._verified(at_host(main.uri, self._host), substreams)
            if channel is None:
                self._stream_failure = self._probe.failure
            else:
                channels[main.number] = channel
        if channels:
            self.scope = ""
        return dict(sorted(channels.items()))

    def _wants(self, number: int) -> bool:
        return self._numbers is None or number in self._numbers

    def try_ports(
        self, onvif_ports: Sequence[int], ports_by_scheme: vendors.PortsByScheme
    ) -> _Channels:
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
        if self._camera is not None and (cause := self._onvif_cause(self._camera)):
            return CaptureError(f"no stream was found at {host}: {cause}")
        message = (
            f"no stream was found at {host}; enable ONVIF and RTSP in the camera's settings, or "
            "give the stream's URL from its manual"
        )
        return CaptureError(f"{message} ({self.scope})" if self.scope else message)

    def _onvif_cause(self, camera: onvif.OnvifCamera) -> str:
        numbers = sorted({stream.number for stream in camera.streams})
        if camera.problem:
            problem = redact(camera.problem, [self._account.password])
            return f"ONVIF lists none ({problem}); give the stream's URL from the camera's manual"
        if not any(map(self._wants, numbers)):
            return f"its channels are {', '.join(map(str, numbers))}; choose one of those"
        if self._stream_failure:
            return f"ONVIF lists {self._stream_failure}; enable RTSP in the camera's settings"
        return ""

    def _may_guess(self, scheme: str, port: int) -> bool:
        if not self._wants(1) and self._camera is not None and self._camera.streams:
            return False
        # ONVIF and the camera's web pages usually have the same accounts.
        is_refused = self._camera is not None and self._camera.is_refused
        return port not in vendors.UNIFI_PORTS.values() and not (scheme == "http" and is_refused)

    def _try_usual_paths(self, scheme: str, port: int) -> _Channels:
        make = "" if self._camera is None else self._camera.make
        urls_by_make = vendors.usual_urls(scheme, self._host, port, make)
        first_by_make = self._try_first_channel(urls_by_make) if self._wants(1) else {}
        channels = {}
        if first_by_make:
            channels[1] = max(first_by_make.values(), key=lambda channel: bool(channel.substream))

        patterns = vendors.channel_patterns(scheme, self._host, port, first_by_make or urls_by_make)
        numbers = [number for number in sorted(self._numbers or ()) if number not in channels]
        if channels:
            self.scope = ""  # of another port
        if self._numbers is None:
            advice = f"only channel 1 was tried; for a recorder, give {self._host}#all"
            self.scope = advice if patterns else ""
        elif patterns:
            channels |= self._try_further_channels(patterns, numbers)
        elif numbers:
            self.scope = "the paths of further channels are unknown; give their URLs"
        return channels

    def _try_first_channel(
        self, urls_by_make: dict[str, vendors.VendorPaths]
    ) -> dict[str, ChannelStreams]:
        """Returns the streams that work, by manufacturer."""
        channels = {}
        for make, urls in urls_by_make.items():
            if channel := self._guess(urls):
                channels[make] = channel
                # Some cameras answer any path with one stream, so only a pair ends the search.
                if channel.substream:
                    break
        return channels

    def _try_further_channels(
        self, patterns: list[vendors.VendorPaths], numbers: Sequence[int]
    ) -> _Channels:
        """Tries *numbers* in order with each of *patterns*, and keeps to the first that works."""
        channels: _Channels = {}
        gap = 0
        gap_start_s = time.monotonic()
        for number in numbers:
            if gap > _MAX_GAP_CHANNELS or time.monotonic() - gap_start_s > _MAX_GAP_S:
                example = f"{self._host}#{number}"
                self.scope = f"channels from {number} on were not tried; name them, as in {example}"
                break

            gap += 1
            ignores_number = False
            for pattern in patterns:
                channel = self._guess(pattern.of_channel(number))
                if channel and not channels and self._answers_any_number(pattern):
                    ignores_number = True
                elif channel:
                    channels[number] = channel
                    patterns = [pattern]
                    gap = 0
                    gap_start_s = time.monotonic()
                    break

            if ignores_number and not channels:
                self.scope = "it answers any channel number; for a recorder, give each one's URL"
                break
            if self._probe.is_rejected:
                self.scope = f"it rejects the login for channel {number}; give any further URLs"
                break
        return channels

    def _answers_any_number(self, pattern: vendors.VendorPaths) -> bool:
        probe = StreamProbe(self._account.in_url)  # so that a refusal does not end the search
        url = pattern.of_channel(_UNLIKELY_CHANNEL).main
        return probe.frame_size(url, is_guess=True) is not None

    def _guess(self, urls: vendors.VendorPaths) -> ChannelStreams | None:
        return self._verified(urls.main, [urls.substream] if urls.substream else [], is_guess=True)

    def _verified(
        self, main: str, substreams: Sequence[str], *, is_guess: bool = False
    ) -> ChannelStreams | None:
        """Returns *main* if it delivers frames, with the first of *substreams* that delivers
        smaller ones at the same time."""
        probe = self._probe
        failed = []
        with probe.playing(main, is_guess=is_guess) as main_size:
            if main_size is None:
                return None
            for substream in substreams:
                size = probe.frame_size(substream, is_guess=is_guess)
                if size is None:
                    failed.append(substream)
                elif size[0] < main_size[0]:
                    return ChannelStreams(probe.with_login(main), probe.with_login(substream))

        if failed and probe.frame_size(failed[0], is_guess=is_guess) is not None:
            self.notes.append(
                f"{redact_url(failed[0])} is left out: the camera does not admit it beside the "
                "main stream. To save CPU time, allow more connections, and set it as substream."
            )
        return ChannelStreams(probe.with_login(main))


def _by_preference(streams: Sequence[OnvifStream]) -> list[OnvifStream]:
    """Sorts candidates for a sub-stream: the smallest that is wide enough comes first."""
    wide = [stream for stream in streams if stream.width >= _USEFUL_WIDTH]
    narrow = [stream for stream in streams if stream.width < _USEFUL_WIDTH]
    wide.sort(key=lambda stream: stream.width)
    narrow.sort(key=lambda stream: stream.width, reverse=True)
    return wide + narrow
