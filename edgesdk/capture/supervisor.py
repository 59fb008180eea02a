"""Supervises one capture worker process per camera and tracks its status."""

from __future__ import annotations

import contextlib
import logging
import os
import random
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from edgesdk.capture.clock import Backoff
from edgesdk.capture.fork_server import ForkServer
from edgesdk.capture.ring_monitor import RingMonitor
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus, WorkerConfig
from edgesdk.core.ring import unlink
from edgesdk.errors import RingError, UsageError

__all__ = ["CaptureSupervisor"]

log = logging.getLogger("edgesdk.capture")

TICK = 0.1
# A worker that sends no heartbeat for this long is stuck in a library with the GIL, and is killed.
SILENT_WORKER = 8.0
# If a file's worker dies this often without progress, the file has a frame that crashes the
# decoder.
FUTILE_DEATHS = 3
STOP_SECONDS = 0.6
# A camera may be offline for days, so a problem is logged when it starts and then at this interval.
TELL_SECONDS = 60.0
# A status line has about 300 bytes, but a worker compromised by malicious input may write anything.
LINE_BYTES_MAX = 64 * 1024
LAST_WORDS = 2048


@dataclass(eq=False)
class _Camera:
    """The supervisor's state of one camera.

    Only the supervisor's thread modifies it, except for ``acknowledged``, which the reader sets.
    *base* is the ring's sequence number before this camera's first frame, or None until that frame.
    *before* is the status when the current worker started, because each worker counts from zero.
    *trouble* is the last logged problem, which is logged again at *tell_trouble_at*. *troubled* is
    true if recovery should be logged.
    """

    name: str
    source: Source
    ring: str
    slots: int
    more: dict[str, Any]  # additional worker configuration
    watch: RingMonitor | None
    status: CameraStatus = CameraStatus()  # noqa: RUF009 - immutable
    worker: _WorkerProcess | None = None
    backoff: Backoff = field(default_factory=lambda: Backoff(random.random))
    start_at: float = 0.0
    before: CameraStatus = CameraStatus()  # noqa: RUF009
    tell_damage_at: float = 0.0
    tell_disk_at: float = 0.0
    disk_troubled: bool = False
    unrecorded_told: int = 0
    trouble: str = ""
    tell_trouble_at: float = 0.0
    troubled: bool = False
    base: int | None = None
    acknowledged: int = 0

    @property
    def ended(self) -> bool:
        return self.status.state is CameraState.ENDED

    def changed(self, **changes: Any) -> CameraStatus:
        """Returns a copy of the status with *changes* applied."""
        return msgspec.structs.replace(self.status, **changes)


class CaptureSupervisor:
    """Runs and supervises all capture workers of an agent from one thread.

    A source that fails or hangs, or a decoder that crashes, interrupts its camera for about a
    second and does not affect other cameras. All methods are thread-safe, but must not be called
    from ``on_state``. The supervisor's thread calls ``on_state`` with the camera's name whenever
    its state, reason, incarnation or frame size changes. The callback must return quickly, and its
    exceptions are logged.

    **Lossless sources** (``Source.lossless``, that is ``pace=fast``) use backpressure: the worker
    stays only a few frames ahead of the last acknowledgement. The ring's reader calls
    :meth:`acknowledge` after taking frames, and stops taking them while it is busy. Every frame is
    then read exactly once, and none is lost before the reader exists. A file played at its own
    frame rate waits up to a second for its first frame to be acknowledged, so that its start is not
    missed. Live sources never wait, and acknowledging their frames has no cost.
    """

    def __init__(self, *, on_state: Callable[[str, CameraStatus], None] | None = None) -> None:
        self._on_state = on_state
        self._lock = threading.Lock()
        self._cameras: dict[str, _Camera] = {}
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._selector.register(self._wake_read, selectors.EVENT_READ, None)
        self._orders: list[Callable[[], None]] = []
        self._tended_at = time.monotonic()
        self._closing = False
        # Used only by the supervisor's thread: the kernel kills a child when the *thread* that
        # started it exits.
        self._fork_server = ForkServer()
        self._thread = threading.Thread(target=self._run, name="capture", daemon=True)

    def add(
        self,
        name: str,
        source: Source,
        *,
        ring: str,
        slots: int = 4,
        record: str = "",
        incarnations_before: int = 0,
        copy: bool = False,
    ) -> None:
        """Starts reading *source* into the ring *ring*, and returns immediately.

        An orphaned ring of that name, left by a killed agent, is removed first. A ``ring:`` source
        starts no worker: its ring is only monitored, and :meth:`ring_name` returns that ring's
        name.

        *record* is a directory in which the stream is recorded without re-encoding. Recorded frames
        have the same numbers as in the results, which add *incarnations_before* to the ring's
        epochs. With *copy*, the stream is recorded but not decoded, and there is no ring.

        Raises:
            UsageError: a camera with this name already exists, or the supervisor is closed.
        """
        ring = source.location if source.kind is Kind.RING else ring
        more = {"record": record, "incarnations_before": incarnations_before, "copy": copy}
        watch = RingMonitor(ring, source.timeout) if source.kind is Kind.RING else None
        camera = _Camera(name, source, ring, slots, more, watch)
        with self._lock:
            if self._closing:
                raise UsageError(f"camera {name!r}: the capture supervisor is closed")
            if name in self._cameras:
                raise UsageError(f"camera {name!r} already exists")
            self._cameras[name] = camera
            if self._thread.ident is None:
                self._thread.start()
        self._call(lambda: self._begin(camera))

    def status(self, name: str) -> CameraStatus:
        """Returns the camera's status, at most 0.5 s old. Raises UsageError for an unknown name."""
        return self._get(name).status

    def ring_name(self, name: str) -> str:
        """Returns the name of the camera's ring. Raises UsageError for an unknown camera."""
        return self._get(name).ring

    def acknowledge(self, name: str, sequence: int) -> None:
        """Confirms that the reader has taken all frames up to *sequence*.

        Never blocks, and costs almost nothing for sources that are not lossless.
        """
        camera = self._get(name)
        first_of_file = not camera.source.live and not camera.acknowledged
        if sequence <= camera.acknowledged or not (camera.source.lossless or first_of_file):
            return
        camera.acknowledged = sequence
        worker = camera.worker
        # A full pipe is harmless: the supervisor's thread resends the latest number.
        if worker is not None:
            worker.order(b"ack %d\n" % sequence)

    def remove(self, name: str, timeout: float = 2.0) -> None:
        """Stops the camera's worker and removes its ring, which takes at most 1 s.

        Waits up to *timeout* seconds for that. The name can be reused immediately; the new camera
        starts when this one has stopped.
        """
        camera = self._get(name)
        done = threading.Event()

        def order() -> None:
            self._stop([camera])
            done.set()

        with self._lock:
            if self._cameras.pop(name, None) is None:
                return
        self._call(order)
        done.wait(timeout)

    def close(self) -> None:
        """Stops all workers and removes their rings within 1 s. Idempotent."""
        with self._lock:
            self._closing = True
            if self._thread.ident is None:
                self._thread.start()  # which closes what the constructor opened
        self._wake()
        self._thread.join()

    def __enter__(self) -> CaptureSupervisor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _get(self, name: str) -> _Camera:
        with self._lock:
            camera = self._cameras.get(name)
        if camera is None:
            raise UsageError(f"camera {name!r} is not known")
        return camera

    def _call(self, order: Callable[[], None]) -> None:
        with self._lock:
            self._orders.append(order)
        self._wake()

    def _wake(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            os.write(self._wake_write, b"\0")

    def _run(self) -> None:
        while not self._closing:
            self._turn()
        with self._lock:
            cameras, self._cameras = list(self._cameras.values()), {}
        self._stop(cameras)
        self._fork_server.close()
        self._selector.close()
        with self._lock:
            os.close(self._wake_read)
            os.close(self._wake_write)
            self._wake_write = -1

    def _turn(self) -> None:
        try:
            for key, _ in self._selector.select(TICK):
                if key.data is None:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, 4096)
                else:
                    self._hear(*key.data)
            with self._lock:
                orders, self._orders = self._orders, []
            for order in orders:
                order()
            self._tend()
        except Exception:
            # An error caused by one worker must not stop the supervision of the others.
            log.exception("unexpected error in the capture supervisor; continuing")
            time.sleep(TICK)

    def _begin(self, camera: _Camera) -> None:
        if camera.watch is None:
            _remove_orphan(camera.ring)
            self._start(camera)

    def _start(self, camera: _Camera) -> None:
        source = camera.source
        if source.decode == "auto" and camera.status.restarts:
            # A hardware decoder's driver may have crashed the worker.
            source = msgspec.structs.replace(source, decode="software")
        try:
            worker = _WorkerProcess(
                self._fork_server,
                camera.name,
                source,
                camera.ring,
                camera.slots,
                base=camera.base or 0,
                resume=camera.base is not None,
                **camera.more,
            )
        except OSError as error:
            self._retry(camera, f"cannot start a capture worker: {error.strerror}")
            return
        camera.worker = worker
        self._selector.register(worker.report, selectors.EVENT_READ, (camera, worker.report))
        self._selector.register(worker.words, selectors.EVENT_READ, (camera, worker.words))
        worker.order(b"ack %d\n" % camera.acknowledged)

    def _hear(self, camera: _Camera, descriptor: int) -> None:
        worker = camera.worker
        if worker is None:
            return
        if descriptor == worker.words:
            if not worker.hear_words():
                self._selector.unregister(descriptor)
            return
        statuses, alive = worker.hear_report()
        for status in statuses:
            self._take(camera, status)
        if not alive:
            self._bury(camera, worker)

    def _take(self, camera: _Camera, said: CameraStatus) -> None:
        before = camera.status
        if said.frames and (camera.base is None or said.sequence < before.sequence):
            # These are the first frames, or the ring restarted its sequence numbers.
            camera.base = said.sequence - said.frames - before.frames
        if said.state is CameraState.CONNECTING and before.state is CameraState.RECONNECTING:
            said = msgspec.structs.replace(said, state=before.state, reason=before.reason)
        self._set(
            camera,
            msgspec.structs.replace(
                said,
                # Count by ring sequence, to include frames that a dead worker had not yet reported.
                frames=before.frames if said.frames == 0 else said.sequence - (camera.base or 0),
                damaged=camera.before.damaged + said.damaged,
                dropped_full=camera.before.dropped_full + said.dropped_full,
                unrecorded=camera.before.unrecorded + said.unrecorded,
                restarts=before.restarts,
                incarnation=said.incarnation or before.incarnation,
                sequence=said.sequence if said.sequence > 0 else before.sequence,
            ),
        )
        damaged, now = camera.status.damaged, time.monotonic()
        if damaged > before.damaged and now >= camera.tell_damage_at:
            camera.tell_damage_at = now + TELL_SECONDS
            log.warning("camera %s: damaged frames skipped so far: %d", camera.name, damaged)
        _tell_recording(camera, now)

    def _bury(self, camera: _Camera, worker: _WorkerProcess) -> None:
        """Handles a worker's exit, and restarts it unless its source has ended."""
        self._selector.unregister(worker.report)
        with contextlib.suppress(KeyError):
            self._selector.unregister(worker.words)
        cause = worker.bury()
        camera.worker = None
        status = camera.changed(pid=0, fps=0.0)
        progressed = status.frames > camera.before.frames
        camera.before = status
        if camera.ended:
            self._set(camera, status)
            return
        self._set(camera, msgspec.structs.replace(status, restarts=status.restarts + 1))
        if progressed:
            camera.backoff.reset()
        self._retry(camera, cause)

    def _retry(self, camera: _Camera, cause: str) -> None:
        wait, deaths = camera.backoff.next(), camera.backoff.failures
        if not camera.source.live and deaths >= FUTILE_DEATHS:
            reason = f"{cause}, {deaths} times at the same frame; giving up on the file"
            self._set(camera, camera.changed(state=CameraState.ENDED, failed=True, reason=reason))
            return
        if deaths == 1:
            # Restart immediately, so that a decoder crash costs at most a second.
            wait = 0.0
        camera.start_at = time.monotonic() + wait
        reason = f"{cause}; restarting it" + (f" in {wait:.1f} s" if wait else "")
        self._set(camera, camera.changed(state=CameraState.RECONNECTING, reason=reason))

    def _tend(self) -> None:
        """Runs periodic tasks: restarts, heartbeat checks and repeated acknowledgements."""
        now = time.monotonic()
        # Time during which the supervisor itself was stalled does not count as worker silence.
        away = max(0.0, now - self._tended_at - 2 * TICK)
        self._tended_at = now
        with self._lock:
            cameras = list(self._cameras.values())
        for camera in cameras:
            worker = camera.worker
            if worker is not None:
                worker.heard_at += away
            if camera.watch is not None:
                self._set(camera, camera.watch.look(now, camera.status))
            elif worker is None:
                if camera.start_at and now >= camera.start_at and not camera.ended:
                    camera.start_at = 0.0
                    self._start(camera)
            elif now - worker.heard_at > SILENT_WORKER:
                worker.kill(f"the worker was silent for {SILENT_WORKER:g} s and was killed")
            elif camera.acknowledged > worker.acknowledged:
                worker.order(b"ack %d\n" % camera.acknowledged)

    def _set(self, camera: _Camera, status: CameraStatus) -> None:
        before, camera.status = camera.status, status
        if _what_matters(before) == _what_matters(status):
            return
        if (before.state, before.reason) != (status.state, status.reason):
            self._tell(camera, status)
        if self._on_state is None:
            return
        try:
            self._on_state(camera.name, status)
        except Exception:
            log.exception("camera %s: the state callback failed", camera.name)

    def _tell(self, camera: _Camera, status: CameraStatus) -> None:
        """Logs state changes. A persistent problem is logged once per minute, and on recovery."""
        level, now = logging.INFO, time.monotonic()
        if status.failed or status.state is CameraState.RECONNECTING:
            trouble = (status.reason or "").partition(NEXT_TRY)[0]
            if trouble != camera.trouble or now >= camera.tell_trouble_at:
                level, camera.troubled = logging.WARNING, True
                camera.trouble, camera.tell_trouble_at = trouble, now + TELL_SECONDS
        elif status.state is CameraState.STREAMING and camera.troubled:
            level, camera.troubled = logging.WARNING, False
        words = f" ({status.reason})" if status.reason else ""
        log.log(level, "camera %s: %s%s", camera.name, status.state.value, words)

    def _stop(self, cameras: list[_Camera]) -> None:
        workers = [camera.worker for camera in cameras if camera.worker is not None]
        for worker in workers:
            for descriptor in (worker.report, worker.words):
                with contextlib.suppress(KeyError):
                    self._selector.unregister(descriptor)
            worker.order(b"stop\n")
        deadline = time.monotonic() + STOP_SECONDS
        for worker in workers:
            worker.end(deadline)
        for camera in cameras:
            camera.worker = None
            lost = camera.status.unrecorded + camera.status.unwritten
            if lost > camera.unrecorded_told:
                log.warning("camera %s: recording stopped; %d frames were lost", camera.name, lost)
            if camera.watch is None:
                _remove_orphan(camera.ring)


def _tell_recording(camera: _Camera, now: float) -> None:
    """Logs a recording problem once per minute and on recovery, with the frames lost."""
    error, lost = camera.status.disk_error, camera.status.unrecorded
    if not error and camera.disk_troubled and camera.status.state is CameraState.STREAMING:
        words = "recording resumed"
    elif (error or lost > camera.unrecorded_told) and now >= camera.tell_disk_at:
        words, camera.tell_disk_at = error or "recording was interrupted", now + TELL_SECONDS
    else:
        return
    camera.disk_troubled, camera.unrecorded_told = bool(error), lost
    log.warning("camera %s: %s; %d frames were lost so far", camera.name, words, lost)


def _what_matters(status: CameraStatus) -> tuple[object, ...]:
    return (
        *(status.state, status.reason, status.failed, status.incarnation, status.restarts),
        *(status.width, status.height, status.codec, status.pid),
    )


class _WorkerProcess:
    """A worker process. ``order`` is thread-safe.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self, server: ForkServer, name: str, source: Source, ring: str, slots: int, **more: Any
    ) -> None:
        self._conceal = source.conceal
        self._lock = threading.Lock()
        self._pending = b""
        self._last_words = b""
        self._verdict: str | None = None
        self.acknowledged = 0
        self.heard_at = time.monotonic()
        self._process = server.start(name, source.kind.value)
        self._orders = self._process.stdin
        self.report, self.words = self._process.stdout, self._process.stderr
        for descriptor in (self._orders, self.report, self.words):
            os.set_blocking(descriptor, False)
        config = WorkerConfig(
            name=name, source=source, ring=ring, slots=slots, parent=self._process.parent, **more
        )
        self.order(msgspec.json.encode(config) + b"\n")

    def order(self, line: bytes) -> bool:
        """Sends a command. Returns False if the pipe is full or the worker has exited."""
        with self._lock:
            try:
                os.write(self._orders, line)
            except OSError:
                return False
            if line.startswith(b"ack "):
                self.acknowledged = max(self.acknowledged, int(line[4:]))
        return True

    def hear_report(self) -> tuple[list[CameraStatus], bool]:
        """Returns the received status reports, and whether the worker is still alive."""
        try:
            chunk = os.read(self.report, LINE_BYTES_MAX)
        except BlockingIOError:
            return [], True
        if not chunk:
            return [], False
        self.heard_at = time.monotonic()
        *lines, self._pending = (self._pending + chunk).split(b"\n")
        try:
            if len(self._pending) > LINE_BYTES_MAX:
                raise msgspec.DecodeError("a status line is too long")
            return [msgspec.json.decode(line, type=CameraStatus) for line in lines], True
        except (msgspec.DecodeError, UnicodeDecodeError):
            self.kill("the worker sent an invalid status and was killed")
            return [], True

    def hear_words(self) -> bool:
        """Reads the worker's standard error and keeps its tail. Returns False at end of file."""
        try:
            chunk = os.read(self.words, 65536)
        except BlockingIOError:
            return True
        self._last_words = (self._last_words + chunk)[-LAST_WORDS:]
        return bool(chunk)

    def kill(self, why: str) -> None:
        self._verdict = self._verdict or why
        self._process.kill()

    def bury(self) -> str:
        """Reaps the process and returns a description of why it exited."""
        self.hear_words()
        try:
            code = self._process.wait(0.5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            code = self._process.wait()
        self._close()
        return self._verdict or self._cause(code)

    def _cause(self, code: int) -> str:
        if code < 0:
            with contextlib.suppress(ValueError):
                return f"the worker was killed by {signal.Signals(-code).name}"
        lines = self._conceal(self._last_words.decode(errors="replace")).strip().splitlines()
        return f"the worker exited with code {code}" + (f" ({lines[-1][:200]})" if lines else "")

    def end(self, deadline: float) -> None:
        """Waits until *deadline* (monotonic) for a stopping worker to exit, then kills it."""
        try:
            self._process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._close()

    def _close(self) -> None:
        with self._lock:
            self._orders = -1
            self._process.close()


def _remove_orphan(ring: str) -> None:
    """Removes the ring if it exists and its writer is dead."""
    with contextlib.suppress(RingError):
        unlink(ring)
