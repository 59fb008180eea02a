"""Reads the main stream and the sub-stream of one camera, and publishes them as one.

The camera's frames are those of the main stream: they are numbered, recorded and sampled as usual.
But a published frame has the sub-stream's pixels where possible, and the node asks for the main
stream's if it needs them. While the main stream is down, the sub-stream's frames take its place.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from edgesdk.capture.frames import DecodedFrame, Reader, write_nothing
from edgesdk.capture.network.shared_login import SharedLogin
from edgesdk.capture.on_demand.catch_up import CatchUpQueue
from edgesdk.capture.on_demand.details import DetailServer
from edgesdk.capture.on_demand.freeze import FreezeDetector
from edgesdk.capture.on_demand.substream import Substream
from edgesdk.capture.policies.reconnection import ReconnectionDelays, status_of
from edgesdk.capture.policies.stream_priority import StreamPriority
from edgesdk.capture.publisher import Publisher
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Source
from edgesdk.capture.status import WRONG_LOGIN, CameraState, WorkerConfig
from edgesdk.capture.worker_control import HEARTBEAT_S, WorkerControl, WorkerStopped
from edgesdk.errors import CaptureError, without_traceback
from edgesdk.support.time_units import SECOND

__all__ = ["StreamPair"]

# A stream is silent after this many times its source's interval, which is 1 s except for snapshots.
_SILENT_INTERVALS = 2
_OTHER_VIEW = (
    "the sub-stream is not used, because it shows another part of the scene than the main stream; "
    "set the camera to scale it instead of cropping it"
)
_FROZEN = "the sub-stream is frozen: it repeats one image; restart the camera if that lasts"
_ONE_VIEWER = (
    "the sub-stream is not used, because the camera does not admit it beside the main stream; "
    "allow more connections on the camera, or remove substream"
)
# A new connection may thaw a frozen sub-stream.
_THAW_INTERVAL_NS = 30 * SECOND


@dataclass(eq=False)
class _Stream:
    """Holds the state of one of the two connections. *error* is why the last one ended, until a
    new one delivers; *arrived_ns* is when it last delivered, or 0. *begun_ns* is when it first
    tried to connect, and *connected_ns* when the last connection first delivered."""

    title: str
    source: Source
    login: SharedLogin
    recorder: Recorder | None = None
    error: str = ""
    arrived_ns: int = 0
    begun_ns: int = 0
    connected_ns: int = 0
    frames: int = 0
    awaits_keyframe: bool = False

    @property
    def max_silence_ns(self) -> int:
        """The time without a frame after which the other stream takes over."""
        if not self.frames:
            return round(self.source.timeout * SECOND)
        return round(_SILENT_INTERVALS * self.source.interval * SECOND)


class StreamPair:
    """Runs a camera that has ``config.source.substream``. *connect* opens a buffered reader for
    a source, a ``recorder`` and ``on_keyframe_wait``.

    Each stream has a thread, and :meth:`run` answers requests. One lock guards everything else.
    """

    def __init__(
        self,
        config: WorkerConfig,
        control: WorkerControl,
        publisher: Publisher,
        connect: Callable[..., Reader],
    ) -> None:
        assert config.source.substream is not None
        self._control = control
        self._publisher = publisher
        self._connect = connect
        main, sub = config.source, config.source.substream
        self._main = _Stream(
            "main stream", main, SharedLogin(config.logins, main), publisher.recorder
        )
        self._sub = _Stream("sub-stream", sub, SharedLogin(config.logins, sub))
        self._listening_since_ns = time.monotonic_ns()

        self._lock = threading.Lock()
        self._priority = StreamPriority()
        self._main_changed = threading.Condition(self._lock)
        self._freeze = FreezeDetector()
        self._substream = Substream()
        self._queue = CatchUpQueue()
        self._details = DetailServer(config.ring)
        self._main_size: tuple[int, int] | None = None
        self._keyframe: DecodedFrame | None = None  # the last released one of the main stream
        self._newest_queued_ns = 0  # a capture time
        self._is_sub_in_charge = False

    def run(self) -> None:
        """Runs until the worker is stopped, and then raises WorkerStopped."""
        for stream, on_frame in ((self._main, self._take_main), (self._sub, self._take_sub)):
            reconnect = partial(self._reconnect_for_ever, stream, on_frame)
            threading.Thread(target=reconnect, name=stream.title, daemon=True).start()

        try:
            while True:
                request = self._control.next_detail_request(HEARTBEAT_S)
                with self._lock:
                    frame_and_pixels = None if request is None else self._details.answer(request)
                    if frame_and_pixels is not None:
                        self._substream.probe(*frame_and_pixels)
                    with contextlib.suppress(CaptureError):  # a stream's thread reports it
                        self._publish_due_frames(time.monotonic_ns())
                    self._report_problems(time.monotonic_ns())
        finally:
            with self._lock:
                self._publisher.pass_over_all(self._queue.flush())
                self._details.close()

    def _reconnect_for_ever(
        self, stream: _Stream, on_frame: Callable[[DecodedFrame], None]
    ) -> None:
        delays = ReconnectionDelays(random.random, is_public=not stream.source.private)
        with contextlib.suppress(WorkerStopped):
            while True:
                self._begin_attempt(stream)
                frames_before = stream.frames
                start_s = time.monotonic()
                error = self._read_connection(stream, on_frame)
                self._end_attempt(stream, error)

                elapsed_s = time.monotonic() - start_s
                has_delivered = stream.frames > frames_before
                time.sleep(delays.after(error, elapsed_s, has_delivered=has_delivered))

    def _begin_attempt(self, stream: _Stream) -> None:
        """Returns once *stream* may connect. Raises WorkerStopped."""
        with self._lock:
            self._control.raise_if_stopped()
            if stream is self._main:
                self._priority.main_begins()
                return

            start_s = time.monotonic()
            while not self._priority.may_connect_sub(time.monotonic()):
                self._main_changed.wait(HEARTBEAT_S)
                self._control.raise_if_stopped()
                self._priority.sub_has_waited(time.monotonic() - start_s)
            self._priority.sub_begins()
            if not stream.frames and not stream.error:
                stream.begun_ns = time.monotonic_ns()

    def _end_attempt(self, stream: _Stream, error: Exception) -> None:
        with self._lock:
            stream.error = stream.source.describe(error)
            stream.awaits_keyframe = False
            if stream is self._main:
                self._priority.main_ended(status_of(error), time.monotonic())
                self._main_changed.notify_all()
            else:
                self._priority.sub_ended(status_of(error), time.monotonic())

    def _read_connection(
        self, stream: _Stream, on_frame: Callable[[DecodedFrame], None]
    ) -> Exception:
        """Reads one connection, and returns why it ended."""
        damaged_before = self._control.status.damaged
        on_wait = partial(self._note_keyframe_wait, stream)
        open_stream = partial(
            self._connect, stream.source, recorder=stream.recorder, on_keyframe_wait=on_wait
        )
        try:
            reader = stream.login.connect(
                open_stream, time.sleep, partial(self._note_error, stream)
            )
            with contextlib.closing(reader):
                self._control.report_transport(reader, stream.title)
                for number, frame in enumerate(reader):
                    with self._lock:
                        self._control.raise_if_stopped()
                        if number == 0:
                            self._substream = Substream()  # a new connection has another offset
                            stream.connected_ns = time.monotonic_ns()
                            self._main_changed.notify_all()
                        self._note_arrival(stream, time.monotonic_ns())
                        if stream is self._main or self._main_size is None:
                            self._control.report_reader(reader, damaged_before)
                        on_frame(frame)
                        self._publish_due_frames(stream.arrived_ns)
        except Exception as error:
            return without_traceback(error)
        return CaptureError(f"{stream.source.redacted}: the server ended the stream")

    def _note_error(self, stream: _Stream, error: Exception) -> None:
        with self._lock:
            stream.error = stream.source.describe(error)

    def _note_keyframe_wait(self, stream: _Stream) -> None:
        """Takes a packet that gives no frame. Raises CaptureError to end the connection."""
        with self._lock:
            stream.awaits_keyframe = True
            if stream is self._main:
                self._priority.main_awaits_keyframe(time.monotonic())
                self._main_changed.notify_all()
            else:
                self._note_sub_packet()

    def _note_sub_packet(self) -> None:
        self._priority.sub_delivers(time.monotonic())
        if self._priority.must_close_sub:
            raise CaptureError("it was closed, in case the camera admits only one connection")

    def _note_arrival(self, stream: _Stream, now_ns: int) -> None:
        newest_ns = max(self._main.arrived_ns, self._sub.arrived_ns)
        if newest_ns and now_ns - newest_ns > stream.max_silence_ns:
            # The network or this process has stalled, and the other stream may follow at once.
            self._listening_since_ns = now_ns
        stream.error = ""
        stream.awaits_keyframe = False
        stream.arrived_ns = now_ns
        stream.frames += 1

    def _take_main(self, frame: DecodedFrame) -> None:
        self._priority.main_delivers(time.monotonic())
        self._main_size = frame.size
        frame.is_buffered = True
        if frame.taken_ns > self._newest_queued_ns:  # or else the sub-stream has covered that time
            self._newest_queued_ns = frame.taken_ns
            self._queue.add(frame)

    def _take_sub(self, frame: DecodedFrame) -> None:
        """Buffers a sub-stream's frame. While the main stream is down, it is also queued.

        Raises CaptureError to end the connection.
        """
        self._note_sub_packet()
        is_frozen = self._freeze.is_frozen
        if is_frozen and self._sub.arrived_ns - self._sub.connected_ns > _THAW_INTERVAL_NS:
            raise CaptureError("it is frozen, and is being connected again")

        self._substream.add(frame)
        if is_frozen or not self._problem_of(self._main, self._sub.arrived_ns):
            return

        for sub_frame in self._substream.frames_after(self._newest_queued_ns):
            main_ns = sub_frame.taken_ns - (self._substream.offset_ns or 0)
            self._newest_queued_ns = main_ns
            substitute = replace(sub_frame, taken_ns=main_ns, reduced=sub_frame, is_buffered=True)
            substitute.width, substitute.height = self._main_size or sub_frame.size
            if not self._queue:
                self._queue.resume_from(substitute, self._sub.arrived_ns)
            self._queue.add(substitute)

    def _publish_due_frames(self, now_ns: int) -> None:
        for frame in self._queue.release(now_ns, partial(self._is_ready, now_ns)):
            is_substitute = frame.reduced is not None
            if is_substitute != self._is_sub_in_charge:
                self._is_sub_in_charge = is_substitute
                self._publisher.interrupt()
            if frame.key and not is_substitute:
                self._keyframe = frame
            if not is_substitute and (self._freeze.is_frozen or self._stands_in(now_ns)):
                self._freeze.observe(frame, self._substream)

            load = _load_substitute if is_substitute else self._load_main
            self._publisher.publish(replace(frame, load=partial(load, frame)))

    def _is_ready(self, now_ns: int, frame: DecodedFrame) -> bool:
        if frame.reduced is not None or not self._may_stand_in(now_ns):
            return frame.taken_ns <= now_ns
        return self._substream.is_ready(frame, self._analysed_fps(frame), now_ns)

    def _may_stand_in(self, now_ns: int) -> bool:
        demand = self._control.demand
        needs_full_frames = demand is None or demand.full_frames or demand.bgr
        return not needs_full_frames and not self._problem_of(self._sub, now_ns)

    def _stands_in(self, now_ns: int) -> bool:
        return bool(self._substream.has_same_view) and self._may_stand_in(now_ns)

    def _analysed_fps(self, frame: DecodedFrame) -> float:
        demand = self._control.demand
        main_fps = frame.frame_rate or self._control.status.fps
        return main_fps if demand is None else min(demand.analysed_fps or main_fps, main_fps)

    def _load_main(self, frame: DecodedFrame) -> DecodedFrame | None:
        """Returns *frame* with the sub-stream's pixels if they can stand in, else with its own."""
        now_ns = time.monotonic_ns()
        stand_in = None
        if self._may_stand_in(now_ns):
            stand_in = self._substream.stand_in(frame, self._analysed_fps(frame), now_ns)

        if stand_in is not None:
            if not self._substream.must_publish(stand_in, self._control.idle_mask, now_ns):
                return DecodedFrame(*frame.size, write_nothing, is_idle=True)
            self._details.offer(self._publisher.next_sequence, frame, self._keyframe or frame)
            return DecodedFrame(*frame.size, write_nothing, reduced=stand_in, has_detail=True)

        pixels = frame.loaded()
        if pixels is not None:
            self._substream.probe(frame, pixels)
        return pixels

    def _problem_of(self, stream: _Stream, now_ns: int) -> str:
        """Returns why *stream* delivers no new frames; empty while it does, or may begin to."""
        silence_ns = now_ns - max(stream.arrived_ns, stream.begun_ns, self._listening_since_ns)
        is_silent = silence_ns > stream.max_silence_ns
        if stream.awaits_keyframe and (stream.error or is_silent):
            return f"the {stream.title} waits for a keyframe"
        if stream.error:
            return f"the {stream.title} has failed: {stream.error}"
        if is_silent:
            return f"the {stream.title} delivers no frames: {stream.source.redacted}"
        return _FROZEN if stream is self._sub and self._freeze.is_frozen else ""

    def _report_problems(self, now_ns: int) -> None:
        main_problem = self._problem_of(self._main, now_ns)
        sub_problem = self._problem_of(self._sub, now_ns)
        if main_problem and sub_problem:
            if not self._queue:
                has_failed = self._main.error or self._sub.error
                state = CameraState.RECONNECTING if has_failed else CameraState.STALLED
                self._publisher.interrupt()
                is_refused = WRONG_LOGIN in self._main.error and WRONG_LOGIN in self._sub.error
                reason = self._main.error if is_refused else f"{main_problem}; {sub_problem}"
                self._control.update_status(state=state, reason=reason, fps=0.0)
        elif main_problem:
            unrecorded = ", and nothing is recorded" if self._main.recorder else ""
            self._publisher.notice = f"{main_problem}; the sub-stream is analysed{unrecorded}"
        elif sub_problem and self._priority.is_sub_excluded:
            self._publisher.notice = _ONE_VIEWER
        elif sub_problem:
            self._publisher.notice = f"{sub_problem}; the main stream is decoded in full"
        elif self._substream.has_same_view is False:
            self._publisher.notice = _OTHER_VIEW
        else:
            self._publisher.notice = None


def _load_substitute(frame: DecodedFrame) -> DecodedFrame | None:
    """Decodes a sub-stream's frame that replaces a missing frame of the main stream."""
    assert frame.reduced is not None
    pixels = frame.reduced.loaded()
    if pixels is None or pixels.size == frame.size:
        return pixels
    return DecodedFrame(*frame.size, write_nothing, reduced=pixels)
