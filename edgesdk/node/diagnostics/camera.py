"""Tests the connection to a camera step by step."""

from __future__ import annotations

import importlib
import signal
import socket
import ssl
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import pairwise
from typing import TYPE_CHECKING, Literal

import msgspec

from edgesdk.errors import CaptureError, RingError, RingStale, UsageError
from edgesdk.node.diagnostics import vendors
from edgesdk.node.diagnostics.probing import UDP_ADVICE, StreamProbe, at_host, login_of, open_ports
from edgesdk.support.child import (
    Child,
    ChildFailure,
    ChildTimeout,
    send_reply,
    signal_on_parent_exit,
    wait_for_close,
)
from edgesdk.support.durations import format_count, format_seconds
from edgesdk.support.model_references import WATCH_FPS
from edgesdk.support.records import Check, CheckState
from edgesdk.support.redaction import split_url
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.capture import Source
    from edgesdk.capture.frames import Reader
    from edgesdk.capture.onvif import OnvifCamera
    from edgesdk.core.ring import Frame, RingReader

WATCH_SECONDS = 5.0
RATE_STEP = "rate"  # is present only if the rate is too low
_RING_WATCH_S = 1.0  # after a first frame whose times look right
_PROCESS_START_S = 120.0
# A reader needs up to three of the source's timeouts to report damaged frames by itself.
_DEVICE_TIMEOUTS = 4
_SILENT_DEVICE_ADVICE = (
    "check the device's cable, power and input signal, and close other programs that use it"
)

# RTSP status codes (RFC 2326).
_NOT_ENOUGH_BANDWIDTH = 453
_UNSUPPORTED_TRANSPORT = 461


class CameraDoctorDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk doctor URI --json``.

    addresses: suggested URLs, without credentials.
    working: the suggestions that delivered a frame.
    fps: the measured frame rate of a V4L2 device.
    faster_formats: if that is too low, the rates that it lists for other values of ``format=``.
    """

    schema: Literal[1] = 1
    command: Literal["doctor"] = "doctor"
    camera: str
    ready: bool
    steps: list[Check]
    working: list[str] = []
    addresses: dict[str, str] = {}
    fps: float | None = None
    faster_formats: dict[str, float] = {}


def diagnose_camera(uri: str) -> CameraDoctorDocument:
    """Returns the result of each connection step.

    Raises UsageError for an invalid source, and for a client, to which nothing can connect.
    """
    from edgesdk.capture import Kind, parse_source

    source = parse_source(uri)
    if source.kind is Kind.CLIENT:
        raise UsageError(
            f"{source.redacted} cannot be tested, because a client sends its frames only to "
            "running nodes; start the agent, and see edgesdk top"
        )
    if source.kind is Kind.RING:
        steps = _check_ring(source)
        is_ready = all(step.state != "broken" for step in steps)
        return CameraDoctorDocument(camera=source.redacted, ready=is_ready, steps=steps)
    if source.kind in (Kind.V4L2, Kind.GST):
        # As recorded, it changes its format least, so the result also holds for init's cameras.
        return _examine_device(msgspec.structs.replace(source, is_recorded=True))
    return _Examination(source).run()


def _examine_device(source: Source) -> CameraDoctorDocument:
    """Tests a device in another process, because only a kill ends a wait inside its driver."""
    limit_s = _DEVICE_TIMEOUTS * source.timeout + WATCH_SECONDS
    with closing(Child(f"{__name__}:_examine_in_child")) as child:
        try:
            child.send(msgspec.json.encode(source))
            child.receive(time.monotonic() + _PROCESS_START_S)
            reply = child.receive(time.monotonic() + limit_s)
            return msgspec.json.decode(reply, type=CameraDoctorDocument)
        except ChildTimeout:
            detail = f"the device sends no frames; the test was ended after {limit_s:g} s"
            step = Check("pictures", "broken", detail, _SILENT_DEVICE_ADVICE)
        except ChildFailure as failure:
            step = Check("stream", "broken", f"the test failed: {source.conceal(str(failure))}")
        finally:
            child.kill()
    return CameraDoctorDocument(camera=source.redacted, ready=False, steps=[step])


def failure_of_devices(uris: Sequence[str]) -> str:
    """Streams from all the devices at once, each in a process of its own, as a node does.

    Returns the first failure, or an empty string if each has delivered a frame.
    """
    from edgesdk.capture import parse_source

    with ExitStack() as stack:
        for source in map(parse_source, uris):
            child = stack.enter_context(closing(Child(f"{__name__}:_stream_in_child")))
            stack.callback(child.kill)
            try:
                child.send(msgspec.json.encode(source))
                child.receive(time.monotonic() + _PROCESS_START_S)
                child.receive(time.monotonic() + _DEVICE_TIMEOUTS * source.timeout)
            except ChildTimeout:
                return f"{source.redacted}: no frames; its USB bus may lack bandwidth or power"
            except ChildFailure as failure:
                return str(failure)
    return ""


def _stream_in_child(request: bytes) -> None:
    """Replies after the first frame, and keeps the stream's bandwidth reserved."""
    from edgesdk.capture.worker import open_reader

    with closing(open_reader(_prepare_child(request), time.sleep)) as reader:
        for _ in reader:
            send_reply(b"")
            wait_for_close()
            return


def _examine_in_child(request: bytes) -> bytes:
    return msgspec.json.encode(_Examination(_prepare_child(request)).run())


def _prepare_child(request: bytes) -> Source:
    """Sends an empty reply once the libraries are loaded, which takes a slow board long."""
    from edgesdk.capture import Kind, Source

    signal_on_parent_exit(signal.SIGKILL)  # or it would hold the device for ever
    source = msgspec.json.decode(request, type=Source)
    importlib.import_module("edgesdk.capture.worker")
    if source.kind is Kind.GST:
        from edgesdk.capture.readers.gstreamer import load_gstreamer

        load_gstreamer()
    else:
        importlib.import_module("av")

    send_reply(b"")
    return source


def _check_ring(source: Source) -> list[Check]:
    """Examines the frames of a running writer of the ring."""
    from edgesdk.core.ring import RingReader

    advice = "start the program that publishes the frames, as the same user"
    try:
        with closing(RingReader(source.location)) as reader:
            steps = _examine_frames(reader, source.max_pixels)
    except RingError as error:
        return [Check("stream", "broken", str(error), advice)]
    return steps or [
        Check("stream", "broken", "no program is publishing frames in this ring", advice)
    ]


def _examine_frames(reader: RingReader, max_pixels: int) -> list[Check]:
    """Checks the layout and the times of a ring's frames. Returns [] if there are none."""
    from edgesdk.capture.policies.capture_times import CaptureTimeEstimator
    from edgesdk.capture.readers.ring_images import image_of, padding_advice

    estimator = CaptureTimeEstimator()
    steps: list[Check] = []
    ring_empty_ns = 0
    start_s = time.monotonic()
    for frame in _newest_frames(reader, start_s + WATCH_SECONDS):
        if frame is not None:
            properties = frame.properties
            size = f"{properties.width}x{properties.height}"
            steps = [Check("stream", "ok", f"{properties.format.name}, {size}")]
            try:
                image_of(frame, max_pixels)
            except (RingError, CaptureError) as error:
                advice = "correct the frame's size, format and stride in the firmware"
                return [*steps, Check("pictures", "broken", str(error), advice)]
            if advice := padding_advice(frame):
                steps.append(Check("pictures", "limited", advice))
            frame.release()
            estimator.times_of(properties, 0, time.monotonic_ns(), time.time_ns(), ring_empty_ns)

        ring_empty_ns = time.monotonic_ns()
        if estimator.advice:
            return [*steps, Check("times", "limited", estimator.advice)]
        if not steps:
            start_s = time.monotonic()
        elif estimator.is_on_node_clock and time.monotonic() > start_s + _RING_WATCH_S:
            break
    return steps


def _newest_frames(reader: RingReader, end_s: float) -> Iterator[Frame | None]:
    """Yields the frames of a running writer until *end_s*, and None after a wait without one."""
    while reader.writer_alive and not reader.ended and time.monotonic() < end_s:
        try:
            reader.wait(_RING_WATCH_S)
            frames = reader.take(latest=True)
        except RingStale:
            reader.reopen()
            continue
        yield frames[0] if frames else None


class _Examination:
    def __init__(self, source: Source) -> None:
        from edgesdk.capture import Kind

        self._source = source
        self._is_network = source.kind in (Kind.RTSP, Kind.HTTP)
        self._steps: list[Check] = []
        self._may_be_wrong_path = True  # whether a different URL path could help
        self._other_ports: list[int] = []  # that are open, if the URL's port is wrong
        self._fps: float | None = None
        self._faster_formats: dict[str, float] = {}
        self._probe = StreamProbe(login_of(source.location) if self._is_network else "")

    def run(self) -> CameraDoctorDocument:
        """Takes the steps in order, up to the first that fails."""
        ready = (not self._is_network or self._connect()) and self._read_stream(self._source)
        working: list[str] = []
        addresses: dict[str, str] = {}
        if self._is_network and not ready:
            onvif = self._ask_onvif()
            addresses = self._at_other_ports(self._source.redacted)
            working = self._working_urls(
                self._at_other_ports(self._source.location), shown=addresses
            )
            suggestions = self._suggestions(onvif)
            addresses |= suggestions
            working = working or self._working_urls(suggestions, shown=suggestions)
        return CameraDoctorDocument(
            camera=self._source.redacted,
            ready=ready,
            steps=self._steps,
            working=working,
            addresses=addresses,
            fps=self._fps,
            faster_formats=self._faster_formats,
        )

    def _step(self, name: str, state: CheckState, detail: str, next_step: str = "") -> bool:
        """Records the result of a step, and returns whether it is ok."""
        self._steps.append(Check(name, state, detail, next_step))
        return state == "ok"

    def _has_failed(self, name: str) -> bool:
        return any(step.name == name and step.state == "broken" for step in self._steps)

    def _connect(self) -> bool:
        """Resolves the host and connects to the port."""
        from edgesdk.capture.network.reachability import DHCP_ADVICE, UNREACHABLE, lan_address

        parts = split_url(self._source.location)
        host = parts.hostname or ""
        port = parts.port or vendors.PORTS[parts.scheme][0]
        try:
            *_, socket_address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            address = str(socket_address[0])
        except OSError as error:
            advice = "use the camera's IP address, which its app or your router shows"
            return self._step("name", "broken", f"{host}: {error.strerror}", advice)
        if address != host:
            self._step("name", "ok", f"{host} is {address}")

        try:
            socket.create_connection((host, port), self._source.timeout).close()
        except ConnectionRefusedError:
            detail = f"{host} answers, but nothing listens on port {port}"
            protocol = parts.scheme.upper()
            advice = f"enable {protocol} in the camera's settings, and check its port there"
            return self._step("connection", "broken", detail, self._port_advice(advice))
        except OSError as error:
            message = error.strerror or f"no answer within {self._source.timeout:g} s"
            advice = (
                "check that the camera is on, in this network and not behind a firewall: ping "
                + host
            )
            if lan_address(self._source):
                advice += f"; {DHCP_ADVICE}"
            detail = f"{host}, port {port}: {message}; {UNREACHABLE}"
            return self._step("connection", "broken", detail, self._port_advice(advice))

        self._step("connection", "ok", f"port {port} is open")
        return not parts.scheme.endswith("s") or self._check_tls(host, port)

    def _port_advice(self, fallback_advice: str) -> str:
        """Looks for open ports in place of the URL's, and returns what to try."""
        parts = split_url(self._source.location)
        usual_ports = vendors.PORTS[parts.scheme]
        own_port = parts.port or usual_ports[0]
        candidates = [port for port in usual_ports if port != own_port]
        self._other_ports = open_ports(parts.hostname or "", candidates)
        if not self._other_ports:
            return fallback_advice

        advice = f"try port {' or '.join(map(str, self._other_ports))}, which is open"
        if vendors.UNIFI_PORTS.get(parts.scheme) in self._other_ports:
            advice += f" ({vendors.UNIFI_ADVICE})"
        return f"{advice}; or {fallback_advice}"

    def _check_tls(self, host: str, port: int) -> bool:
        """Makes the TLS handshake, and verifies the certificate if the camera's reader will."""
        from edgesdk.capture import Kind
        from edgesdk.capture.tls import camera_tls_context

        source = self._source
        verify = source.verify_rtsps if source.kind is Kind.RTSP else source.verify
        context = camera_tls_context(verify=verify)
        try:
            with (
                socket.create_connection((host, port), self._source.timeout) as tcp_socket,
                context.wrap_socket(tcp_socket, server_hostname=host) as secure,
            ):
                return self._step("tls", "ok", str(secure.version()))
        except ssl.SSLCertVerificationError as error:
            detail = f"its certificate is not trusted ({error.verify_message})"
            advice = "this is common for cameras: set edge.verify=0 in the URL, after a '?' or '&'"
            return self._step("tls", "broken", detail, advice)
        except OSError as error:
            scheme = self._source.location.partition("s://")[0]
            message = (
                str(getattr(error, "reason", None) or "connection closed").lower().replace("_", " ")
            )
            detail = f"the TLS handshake on port {port} failed ({message})"
            return self._step("tls", "broken", detail, f"try {scheme}:// instead")

    def _read_stream(self, source: Source) -> bool:
        """Authenticates, opens the stream and reads frames for a few seconds."""
        from edgesdk.capture import Kind
        from edgesdk.capture.frames import CameraRefusal, Silent, TcpRefusal
        from edgesdk.capture.worker import open_reader
        from edgesdk.errors import CaptureError

        def error_text(error: Exception) -> str:
            return source.conceal(str(error)).removeprefix(f"{source.redacted}: ")

        reader: Reader | None = None
        try:
            reader = open_reader(source, time.sleep)
            return self._watch(reader)
        except TcpRefusal as error:
            self._may_be_wrong_path = False
            advice = "enable RTSP over TCP on the camera, or use a URL that does not require TCP"
            return self._step("stream", "broken", error_text(error), advice)
        except CameraRefusal as error:
            return self._explain_refusal(source, error.status, error_text(error))
        except Silent as error:
            advice = "the camera may have too many viewers: close other programs, or restart it"
            if source.kind is Kind.RTSP and source.transport == "tcp":
                advice += f"; {UDP_ADVICE}"
            elif source.kind is Kind.PACKETS:
                advice = ""  # the error has it
            elif not self._is_network:
                advice = _SILENT_DEVICE_ADVICE
            return self._step("pictures", "broken", error_text(error), advice)
        except CaptureError as error:
            advice = "check whether another program (VLC, ffplay) can play this URL"
            if error.cause == "codec":
                advice = "choose H.264 or H.265 in the camera's settings"
            elif error.cause == "web page":
                advice = "this is a web page; the stream has another path: see below"
            elif error.cause == "not rtsp":
                self._may_be_wrong_path = False
                advice = self._port_advice(
                    "try another port: RTSP normally uses 554, or the port in the camera's settings"
                )
            elif not self._is_network:
                advice = ""
            return self._step("stream", "broken", error_text(error), advice)
        finally:
            if reader is not None:
                reader.close()

    def _explain_refusal(self, source: Source, status: int, message: str) -> bool:
        """Records the step that the camera refused with an HTTP or RTSP *status*."""
        if status in (401, 403):
            advice = (
                "many cameras have a separate user for RTSP and ONVIF, set up in their app; "
                "some lock the account after several failed attempts: wait a few minutes"
            )
            if "@" not in source.redacted:
                advice = "add the credentials before the host: //USER:PASSWORD@HOST"
            return self._step("login", "broken", message, advice)

        if self._is_network:
            self._step("login", "ok", "accepted, or not required")
        if status == _NOT_ENOUGH_BANDWIDTH or status >= 500:
            advice = "close other programs that stream from this camera, or restart it"
            return self._step("pictures", "broken", message, advice)

        advice = "the path after the host is wrong: try the addresses below"
        if status == _UNSUPPORTED_TRANSPORT:
            advice = "enable unicast RTSP in the camera's settings"
            if source.transport == "udp":
                advice = "set edge.transport=tcp in the URL, after a '?' or '&'"
            self._may_be_wrong_path = False
        return self._step("stream", "broken", message, advice)

    def _watch(self, reader: Reader) -> bool:
        from edgesdk.capture import Kind
        from edgesdk.capture.readers.ffmpeg_open import DAMAGED_DEVICE_ADVICE

        start_s = time.monotonic()
        times_ns = []
        size = ""
        for frame in reader:
            times_ns.append(frame.taken_ns)
            size = f"{frame.width}x{frame.height}"
            if time.monotonic() - start_s > WATCH_SECONDS:
                break

        count = len(times_ns)
        seconds = max(time.monotonic() - start_s, 0.001)
        if self._is_network:
            self._step("login", "ok", "accepted, or not required")
        self._step("stream", "ok", f"{reader.codec}, {size}")

        damaged = reader.damaged
        detail = f"{count} in {format_seconds(seconds)}, {damaged} damaged"
        if damaged > count // 20:  # more than 5 %
            advice = (
                "the network is losing data: use a cable, or lower the bit rate in the camera's "
                "settings"
            )
            if self._source.kind is Kind.V4L2:
                advice = DAMAGED_DEVICE_ADVICE
            elif self._source.kind is Kind.PACKETS:
                advice = "publish every slice of every frame, or enlarge the buffer"
            self._step("pictures", "limited" if count > damaged else "broken", detail, advice)
            return count > damaged
        for advice in getattr(reader, "advice", ()):
            self._step("times", "limited", advice)
        has_frames = self._step("pictures", "ok" if count else "broken", detail)
        if has_frames and self._source.kind is Kind.V4L2:
            self._check_rate(times_ns, frame.width, frame.height)
        return has_frames

    def _check_rate(self, times_ns: Sequence[int], width: int, height: int) -> None:
        """Records a step if a device's frames of this size come too slowly."""
        from edgesdk.capture.v4l2.formats import faster_formats, reaches

        source = self._source
        intervals_ns = [later - earlier for earlier, later in pairwise(times_ns)]
        # The median ignores the pauses of a camera's start, and frames that a busy machine loses.
        interval_s = statistics.median(intervals_ns) / SECOND if intervals_ns else WATCH_SECONDS
        if interval_s <= 0:
            return
        self._fps = round(1 / interval_s, 1)
        needed_fps = source.fps or WATCH_FPS
        if reaches(self._fps, needed_fps):
            return

        self._faster_formats = faster_formats(source.location, width, height, self._fps)
        self._faster_formats.pop(source.input_format, None)
        rates = self._faster_formats.items()
        offers = [f"{fps:.3g} FPS with format={name}" for name, fps in rates]
        advice = "request a smaller width and height in the URI; dim light also slows a camera down"
        if offers:
            advice = f"it lists {' and '.join(offers)}; otherwise {advice}"
        need = "the URI requests" if source.fps else "watch analyses by default"
        detail = f"{self._fps:g} FPS at {width}x{height}, below the {needed_fps:g} FPS that {need}"
        self._step(RATE_STEP, "limited", detail, advice)

    def _ask_onvif(self) -> OnvifCamera | None:
        from edgesdk.capture.onvif import ask_onvif

        # Repeating a wrong password could lock the account.
        if self._has_failed("name") or self._has_failed("login"):
            return None
        onvif_camera = ask_onvif(self._source.location)
        if onvif_camera is None:
            detail = "the camera does not support ONVIF, or it is disabled"
            if self._has_failed("connection"):
                detail = "no answer either, so the camera may be off or unplugged"
            self._step("onvif", "missing", detail)
            return None
        product = " ".join(filter(None, (onvif_camera.make, onvif_camera.model))) or "a camera"
        if onvif_camera.problem:
            self._step(
                "onvif", "limited", f"{product}: {self._source.conceal(onvif_camera.problem)}"
            )
        else:
            self._step(
                "onvif",
                "ok",
                f"{product} reports {format_count(len(onvif_camera.streams), 'stream')}",
            )
        return onvif_camera

    def _at_other_ports(self, url: str) -> dict[str, str]:
        """Returns the path of *url*, if it has one, at each port that is open instead."""
        parts = split_url(self._source.location)
        path = "/" + url.partition("://")[2].partition("/")[2]
        if path == "/":
            return {}
        urls = {}
        for port in self._other_ports:
            urls[f"port {port}"] = vendors.origin(parts.scheme, parts.hostname or "", port) + path
        return urls

    def _suggestions(self, onvif: OnvifCamera | None) -> dict[str, str]:
        """Lists URLs to try: those that the camera reports, or else the manufacturers' defaults."""
        parts = split_url(self._source.location)
        host = parts.hostname or ""
        ports = self._other_ports
        if self._has_failed("stream") and self._may_be_wrong_path:
            ports = [parts.port or vendors.PORTS[parts.scheme][0]]

        urls = {}
        if onvif is not None and onvif.streams and (ports or self._has_failed("connection")):
            for stream in onvif.streams:
                label = f"{stream.name} ({stream.codec}, {stream.width}x{stream.height})"
                urls[label] = at_host(stream.uri, host)
        elif ports:
            make = "" if onvif is None else onvif.make
            for makes, usual in vendors.usual_urls(parts.scheme, host, ports[0], make).items():
                urls[makes] = usual.main
        return urls

    def _working_urls(self, urls: dict[str, str], shown: dict[str, str]) -> list[str]:
        """Returns those of *urls* that deliver a frame with the user's credentials, as *shown*."""
        working = []
        for label, url in urls.items():
            if self._probe.frame_size(url, is_guess=True) is not None:
                working.append(shown[label])

        if self._probe.is_rejected and not self._has_failed("login"):
            advice = "check the user name and password before you try again"
            self._step("login", "broken", "rejected at another URL of the camera", advice)
        return list(dict.fromkeys(working))
