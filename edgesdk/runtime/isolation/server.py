"""Runs in a worker: imports the application, and serves the agent's calls of its code."""

from __future__ import annotations

import base64
import contextlib
import faulthandler
import itertools
import logging
import mmap
import os
import pickle
import socket
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np

from edgesdk.config.time_zones import use_time_zone
from edgesdk.core.yuv import Plane, YuvImage
from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph.application import Application, BuiltApplication
from edgesdk.graph.custom import CustomStep
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.loading import import_application
from edgesdk.graph.place import format_user_error
from edgesdk.runtime.isolation import graphs
from edgesdk.runtime.isolation.graphs import BuildRequest, CodeAddress
from edgesdk.runtime.isolation.keeper import fork_worker
from edgesdk.runtime.isolation.protocol import (
    MAX_REPLY_BYTES,
    MAX_TEXT,
    ObjectHandle,
    SharedFrame,
    WorkerLog,
    WorkerReply,
    receive_message,
    send_message,
)
from edgesdk.runtime.isolation.values import PackedValue, pack_data, pack_value
from edgesdk.sinks import OutboxEntry, RecordWriter, WriterUnavailable
from edgesdk.sinks.base import _report_of
from edgesdk.support.records import ResultRecord

UNENCODED = "(not encoded)"
"""The route of an outbox entry that has yet to pass its writer's ``route`` and ``encode``."""
_CHANGED = "the application's code has changed since it was loaded; reload the node"
_REPLY_OVERHEAD_BYTES = 64
_RECENT_FRAMES = 4


class _SharedPlanes(YuvImage):
    """Converts a frame once, even if several operators receive it in separate calls."""

    __slots__ = ("token",)
    token: int
    _recent: dict[int, Plane] = {}  # noqa: RUF012  # shared by all threads
    _lock = threading.Lock()

    def to_bgr(
        self, box: Sequence[int] | None = None, size: tuple[int, int] | None = None
    ) -> Plane:
        if box is not None or size is not None:
            return super().to_bgr(box, size)
        cached = self._recent.get(self.token)
        if cached is None:
            cached = super().to_bgr()
            cached.flags.writeable = False
            with self._lock:
                self._recent[self.token] = cached
                if len(self._recent) > _RECENT_FRAMES:
                    del self._recent[next(iter(self._recent))]
        return cached


class _Code:
    """Holds the application. Its public methods are the agent's requests."""

    def __init__(self) -> None:
        self.steps: dict[int, Any] = {}
        """The agent's steps (negative numbers), and values that it has handles to."""
        self.shares_frames = False
        """Whether several custom operators read the same frame."""
        self._numbers = itertools.count(1)
        self._application: Application[Any] | None = None
        self._built: dict[BuildRequest, BuiltApplication] = {}
        self._described: set[BuildRequest] = set()
        self._callbacks: list[tuple[Any, CodeAddress]] = []
        self._writers: dict[CodeAddress, RecordWriter] = {}
        self._lock = threading.RLock()

    def load(
        self,
        name: str,
        address: str,
        params: dict[str, Any] | None,
        folder: str,
        path: list[str],
        builds: list[BuildRequest],
        time_zone: str | None,
    ) -> graphs.DescribedApplication:
        use_time_zone(time_zone)
        with contextlib.suppress(OSError):
            os.chdir(folder)
        sys.path[:] = path
        application, sources = import_application(address)
        self._application = application._configured(name, params)
        for request in builds:  # now, while the files are those that the agent knows
            self.build(request)
        return graphs.describe_application(self._application, sources)

    def build(self, request: BuildRequest) -> graphs.DescribedGraph:
        with self._lock:
            built = self._graph(request)
            addresses = []
            for position, sink in enumerate(built.sinks):
                address = CodeAddress(request, position)
                function = sink.params.get("function")
                if function is not None:  # one function is one sink, also on several cameras
                    self._callbacks.append((function, address))
                    address = self._first_address_of(function)
                addresses.append(address)
            described = graphs.describe_graph(built, addresses)
            self.shares_frames |= described.frame_readers > 1
            self._described.add(request)
            return described

    def _first_address_of(self, function: Any) -> CodeAddress:
        return next(address for callback, address in self._callbacks if callback == function)

    def start(
        self, step: int, address: CodeAddress, source: str, file_digest: str, params: dict[str, Any]
    ) -> bool:
        """Constructs an operator, and returns whether it has ``close()``."""
        nodes = self._graph(address.build).nodes()[address.position :]
        if not nodes or nodes[0].custom is None:
            raise GraphError(_CHANGED)
        node = nodes[0]
        custom = nodes[0].custom
        # An unchanged file may compute other data in a restarted worker, such as random colours.
        is_same = custom.source == source and node.params == params
        if not is_same and graphs.file_digest(node) != file_digest:
            raise GraphError(_CHANGED)
        if address.build not in self._described:  # a camera was added after this worker started
            self.build(address.build)
        started = self.steps[step] = CustomStep(custom, node.arguments)
        return started.closes

    def close(self, step: int) -> None:
        self.steps[step].close()

    def step(self, step: int, info: tuple[Any, ...], *values: Any) -> PackedValue:
        value = self.steps[step].step(*values, FrameInfo(*info))
        packed = pack_value(value, next(self._numbers))
        if packed.handle:
            self.steps[packed.handle] = value
        return packed

    def export_state(self, step: int) -> Any:
        return pack_data(self.steps[step].export_state())

    def import_state(self, step: int, state: Any) -> None:
        self.steps[step].import_state(state)

    def hand_over(self, step: int) -> bytes:
        """Returns the state for the worker of a reloaded file, which alone unpickles it."""
        custom_step = self.steps[step]
        try:
            return pickle.dumps((True, custom_step.export_state()))
        except TypeError:
            # The attributes only: an operator's class cannot be pickled by its name.
            keeper = custom_step.keeper
            attributes = keeper if isinstance(keeper, (set, deque)) else vars(keeper)
            return pickle.dumps((False, attributes))

    def take_over(self, step: int, data: bytes) -> None:
        is_exported, state = pickle.loads(data)  # noqa: S301  # from the same application
        custom_step = self.steps[step]
        if is_exported:
            custom_step.import_state(state)
        elif isinstance(state, set):
            custom_step.keeper.update(state)
        elif isinstance(state, deque):
            custom_step.keeper.extend(state)
        else:
            vars(custom_step.keeper).update(state)

    def call_back(self, address: CodeAddress, record: dict[str, Any]) -> None:
        self._sink_param(address, "function")(record)

    def open_writer(self, address: CodeAddress) -> None:
        if address not in self._writers:
            writer = self._sink_param(address, "custom").writer
            writer.open()
            self._writers[address] = writer

    def deliver(self, address: CodeAddress, entries: list[OutboxEntry]) -> tuple[Any, ...]:
        """Returns the fields of a DeliveryReport, with an outage as its message and delay."""
        self.open_writer(address)
        writer = self._writers[address]
        encoded = []
        refused = {}
        for entry in entries:
            try:
                encoded.append(_encode_entry(writer, entry) if entry.route == UNENCODED else entry)
            except Exception as error:  # noqa: PERF203  # one record must not fail the others
                refused[entry.sequence] = f"it cannot be serialized: {format_user_error(error)}"

        try:
            report = _report_of(writer.deliver(encoded) if encoded else None, encoded)
        except WriterUnavailable as outage:
            return [], refused, (str(outage), float(outage.retry_after))
        unavailable = None
        if report.away is not None:
            unavailable = str(report.away), float(report.away.retry_after)
        return list(report.done), {**refused, **report.refused}, unavailable

    def abort_writer(self, address: CodeAddress) -> None:
        if address in self._writers:
            self._writers[address].abort()

    def close_writer(self, address: CodeAddress) -> None:
        if address in self._writers:
            self._writers.pop(address).close()

    def _sink_param(self, address: CodeAddress, name: str) -> Any:
        sinks = self._graph(address.build).sinks[address.position :]
        if not sinks or name not in sinks[0].params:
            raise GraphError(_CHANGED)
        return sinks[0].params[name]

    def _graph(self, request: BuildRequest) -> BuiltApplication:
        with self._lock:
            if request not in self._built:
                application = self._application
                assert application is not None
                application.rate = request.rate
                application.keyframes = request.keyframes
                self._built[request] = application.build(request.camera)
            return self._built[request]


def _encode_entry(writer: RecordWriter, entry: OutboxEntry) -> OutboxEntry:
    record = msgspec.json.decode(entry.payload, type=ResultRecord)
    outputs = [value for value in (record.outputs or {}).values() if isinstance(value, dict)]
    candidates = list(outputs)  # a picture is an output, or a field of one
    for output in outputs:
        candidates += output.values()
    for value in candidates:
        if isinstance(value, dict) and value.get("type") == "picture" and "jpeg" in value:
            value["jpeg"] = base64.b64decode(value["jpeg"])
    encode = getattr(writer, "encode", None)
    payload = entry.payload if encode is None else encode(record)
    return replace(entry, route=writer.route(record), payload=payload)


class _Channel:
    """Serves the requests of one of the agent's threads."""

    def __init__(self, code: _Code, connection: socket.socket) -> None:
        self._code = code
        self._socket = connection
        self._buffer: mmap.mmap | None = None
        self._pixels: Callable[[], Any] = lambda: None  # a weak reference
        self._pid = os.getpid()
        _sockets.add(connection)

    def serve(self) -> None:
        with self._socket, contextlib.suppress(EOFError, OSError):
            while True:
                self.answer()

    def answer(self) -> None:
        first, descriptors, _, _ = socket.recv_fds(self._socket, 16 << 10, 1)
        for descriptor in descriptors:
            # Populated, so that a retained frame counts towards the memory limit.
            flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
            self._buffer = mmap.mmap(descriptor, 0, flags, mmap.PROT_READ)
            self._pixels = lambda: None
            os.close(descriptor)

        request = receive_message(self._socket, first)
        value = None
        failure = None
        try:
            value = msgspec.Raw(msgspec.msgpack.encode(self._run(request)))
            if len(value) > MAX_REPLY_BYTES - _REPLY_OVERHEAD_BYTES:
                raise GraphError(f"its result has {len(value)} bytes; at most {MAX_REPLY_BYTES}")
        except BaseException as error:
            text = str(error) if isinstance(error, EdgeError) else format_user_error(error)
            text = text[:MAX_TEXT].encode(errors="replace").decode()
            value = None
            failure = (type(error).__name__, text)

        if os.getpid() != self._pid:
            os._exit(0)  # a forked child has returned from the application's code
        retained = self._pixels() is not None
        send_message(self._socket, msgspec.msgpack.encode(WorkerReply(value, failure, retained)))

    def _run(self, request: memoryview) -> Any:
        method, arguments, frames, released = pickle.loads(request)  # noqa: S301  # from the agent
        for number in released:
            self._code.steps.pop(number, None)
        for position, argument in enumerate(arguments):
            if position in frames:
                arguments[position] = self._view(SharedFrame(*frames[position]))
            elif isinstance(argument, ObjectHandle):
                arguments[position] = self._code.steps[argument.number]
        return getattr(self._code, method)(*arguments)

    def _view(self, frame: SharedFrame) -> FrameView:
        assert self._buffer is not None
        # All views refer to this array, so it lives as long as any of them.
        pixels = self._pixels()
        if pixels is None:
            pixels = np.frombuffer(self._buffer, np.uint8)
            self._pixels = weakref.ref(pixels)
        planes: list[Any] = [
            np.ndarray(shape, np.uint8, pixels, offset) for offset, shape in frame.planes
        ]
        if len(planes) == 1:
            return FrameView(planes[0], frame.colour, frame.box)
        image_class = _SharedPlanes if self._code.shares_frames else YuvImage
        image = image_class(planes[0], planes[1], planes[2], *frame.yuv)
        if isinstance(image, _SharedPlanes):
            image.token = frame.token
        return FrameView.of_planes(image).with_box(frame.box)


class _ForwardedLog(logging.Handler):
    """Sends log records to the agent, whose handlers format and redact them."""

    def __init__(self, control: socket.socket) -> None:
        super().__init__()
        self._control = control

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)[:MAX_TEXT].encode(errors="replace").decode()
            event = WorkerLog(record.name[:200], record.levelno, text)
            if self._control.fileno() < 0:  # in a forked child
                print(text, file=sys.stderr)
            else:
                self._control.send(msgspec.msgpack.encode(event))
        except Exception:
            self.handleError(record)


_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_sockets() -> None:
    for connection in list(_sockets):
        connection.close()


def main() -> None:
    """Serves the control socket, which is standard input, until the agent closes it."""
    control = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as null_device:
        os.dup2(null_device.fileno(), 0)

    fork_worker(control)
    _sockets.add(control)
    os.register_at_fork(after_in_child=_close_sockets)
    faulthandler.enable()
    sys.stdout = open(1, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    logging.getLogger().addHandler(_ForwardedLog(control))

    code = _Code()
    for number in itertools.count():
        level, descriptors, _, _ = socket.recv_fds(control, 16, 1)
        if not descriptors:
            return
        os.set_inheritable(descriptors[0], False)
        channel = _Channel(code, socket.socket(fileno=descriptors[0]))
        if number:
            threading.Thread(target=channel.serve, daemon=True).start()
        else:
            logging.getLogger().setLevel(int(level))
            with contextlib.suppress(EOFError, OSError):
                channel.answer()  # the import, which may need the main thread
