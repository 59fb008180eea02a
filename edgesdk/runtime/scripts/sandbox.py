"""Runs a script in a sandbox, and exchanges frames and results with it."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import platform
import re
import select
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

import edgesdk
from edgesdk.camera import KEEPS_OUTPUT, LENGTH, SOCKET, FrameHeader, ScriptAnswer
from edgesdk.capture.jpeg import DamagedJpeg, read_header
from edgesdk.errors import ProgramError
from edgesdk.inference.host import helpers
from edgesdk.support.child import OwnerProcess, is_bundled
from edgesdk.support.problems.script_errors import LAST_ERROR_PREFIX
from edgesdk.support.records import is_image

FRAME_S = 10.0
START_S = 60.0
ANSWER_BYTES = 8 << 20
VALUE_BYTES = 256 << 10
KEEP_OUTPUT = b"# edgesdk: keep-output"
"""A script with this line gets what it prints added to its results, as the field ``stdout``."""
LAST_OUTPUT = re.compile(r"^.*\.scripts\.sandbox: after frame (\d+): (.*)\n", re.MULTILINE)
"""Matches a log line with output that no result can carry, because the stream has ended. Its
groups are the capture time of the last frame in UTC microseconds, and the text."""

_log = logging.getLogger(__name__)
_printing: set[ScriptProcess] = set()  # those that run and keep their output
_first_start_begun = threading.Event()
_first_start_over = threading.Event()
_EXIT_S = 8.0
_LEVELS = 32
_PRINTED = 2000  # bytes per frame
_STDERR_TAIL_BYTES, _PIPE = 4096, 1 << 16
_PAUSE_S = 0.005
_TRACEBACK = "Traceback (most recent call last):"

_START = "from edgesdk.runtime.scripts.runner import main; main()"
# When memory runs out, the kernel kills a script before the node.
_FIRST_TO_GO = ("sh", "-c", 'echo 1000 > /proc/self/oom_score_adj; exec "$@"', "sh")
_APPARMOR = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
_MACHINES = ("x86_64", "aarch64")
_ENVIRONMENT = {
    "PATH": "/usr/bin:/bin",
    "HOME": "/",
    "LANG": "C.UTF-8",
    "PYTHONDONTWRITEBYTECODE": "1",
    "PYTHONUNBUFFERED": "1",
    **{f"{library}_NUM_THREADS": "1" for library in ("OMP", "OPENBLAS", "MKL")},
}
_turns = itertools.count()


@cache
def check_sandbox() -> None:
    """Raises ProgramError where scripts cannot be confined; then none runs."""
    if is_bundled():
        raise ProgramError(
            "scripts need a Python interpreter for their sandbox, and a bundled program has none; "
            "run the program with Python, or turn the script into a custom operator"
        )
    if platform.machine() not in _MACHINES:
        raise ProgramError(
            f"scripts run on {' and '.join(_MACHINES)} only, not on {platform.machine()}: their "
            "sandbox filters system calls"
        )
    if shutil.which("bwrap") is None:
        raise ProgramError(
            "scripts run in a sandbox only, and bubblewrap is missing: apt-get install bubblewrap"
        )
    tried = subprocess.run([*_sandbox(), "true"], capture_output=True, text=True, check=False)
    if tried.returncode:
        raise ProgramError(
            "scripts run in a sandbox only, and bubblewrap cannot create one on this machine: "
            f"{tried.stderr.strip()[:300]}; {_remedy()} "
            "(docs/applications/programs-and-scripts.md, Sandbox)"
        )


def _remedy() -> str:
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return (
            "the pod needs a seccomp profile that allows user namespaces: "
            "see docs/fleets/kubernetes.md"
        )
    with suppress(OSError):
        if _APPARMOR.read_text().strip() == "1":
            return "AppArmor restricts user namespaces: load the profile bwrap-userns-restrict"
    return "the system, and the container or service unit, must allow user namespaces"


def _sandbox(*visible: Path, info_descriptor: int | None = None) -> list[str]:
    """Returns the command that runs another one without network, with nothing but the system's
    programs and the paths *visible*, all read-only. It writes the process id to
    *info_descriptor*."""
    command = ["bwrap", "--die-with-parent", "--new-session", "--as-pid-1", "--cap-drop", "ALL"]
    command += [
        f"--unshare-{namespace}" for namespace in ("user", "ipc", "pid", "net", "uts", "cgroup-try")
    ]
    command += ["--uid", "65534", "--gid", "65534", "--hostname", "sandbox", "--dev", "/dev"]
    for path in ("/usr", "/bin", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache"):
        command += ["--ro-bind-try", path, path]
    for shown_path in dict.fromkeys(map(str, visible)):
        command += ["--ro-bind", shown_path, shown_path]
    if info_descriptor is not None:
        command += ["--info-fd", str(info_descriptor)]
    return [*command, "--remount-ro", "/dev", "--remount-ro", "/", "--chdir", "/", "--"]


def _child(info_descriptor: int) -> int:
    """Reads the child's pid from bubblewrap, and closes *info_descriptor*. Returns 0 if no child
    was created.
    """
    with open(info_descriptor, "rb") as file:
        try:
            return int(msgspec.json.decode(file.read())["child-pid"])
        except (msgspec.DecodeError, KeyError):
            return 0


@cache
def _python() -> tuple[Path, ...]:
    """Returns the folders that this interpreter and its packages lie in, links followed."""
    folders = [Path(sys.prefix), Path(sys.base_prefix), Path(sys.executable).resolve().parent]
    folders.append(Path(edgesdk.__file__).parent)  # elsewhere, where a checkout is installed
    for folder in map(Path, sys.path):
        if folder.name in ("site-packages", "dist-packages") and folder.is_dir():
            folders.append(folder)
            folders += [entry.resolve() for entry in folder.iterdir() if entry.is_symlink()]
    folders = [path for path in folders if path.exists() and not path.is_relative_to("/usr")]
    # Outer folders first: a mount hides what was there before.
    return tuple(sorted(set(folders), key=lambda path: len(path.parts)))


def _is_deep(value: Any) -> bool:
    """Returns whether *value* is nested more deeply than consumers of results can handle."""
    level = [value]
    for _ in range(_LEVELS):
        contents = [item.values() if isinstance(item, dict) else item for item in level]
        level = [item for items in contents for item in items if isinstance(item, (dict, list))]
    return bool(level)


def _keeps_output(script: Path) -> bool:
    with suppress(OSError):
        return KEEP_OUTPUT in script.read_bytes().splitlines()
    return False


def _printable(output: bytes) -> str:
    """Decodes a script's output, without the control characters that must not reach a terminal."""
    text = re.sub(r"\r\n?", "\n", output.decode("utf-8", "replace"))
    return re.sub(r"[^\t\n -~\xa0-\U0010ffff]", "?", text).rstrip()


def is_first_script_starting() -> bool:
    """Returns whether scripts have been started, but none has yet opened its camera or failed."""
    return _first_start_begun.is_set() and not _first_start_over.is_set()


def finish_scripts() -> None:
    """Ends the streams of all scripts that keep their output, and waits until it is logged. Call
    this before the process exits, which would kill them."""
    running = list(_printing)
    for process in running:
        process.finish()
    for process in running:
        process.join()


class ScriptProcess:
    """Runs a script on one camera. Not thread-safe. The script cannot outlive this process.

    *visible* is the path visible in the sandbox: the script's folder, or only the script. Raises
    ProgramError if the script does not start reading its camera.

    Attributes:
        last_error: Why the script has failed after the end of its stream; see :meth:`finish`.
    """

    def __init__(self, script: Path, visible: Path) -> None:
        check_sandbox()
        self._keeps_output = _keeps_output(script)
        parent_end, child_end = socket.socketpair()
        info_reader, info_writer = os.pipe()
        processors = sorted(os.sched_getaffinity(0))
        processor = processors[next(_turns) % len(processors)]
        self._owner = OwnerProcess("this script")
        self._script = script
        self._socket = parent_end
        self._stderr_tail = self._printed = b""
        self._reading = threading.Lock()
        self._last_frame_us = 0
        self._exit_by: float | None = None
        # Another thread may call finish() as soon as the script runs.
        self.ended = False
        self.last_error = ""
        self._pid = 0
        with child_end:
            start = partial(
                subprocess.Popen,
                [
                    *_FIRST_TO_GO,
                    *_sandbox(*_python(), visible, info_descriptor=info_writer),
                    *(sys.executable, "-c", _START, str(script), str(processor)),
                ],
                pass_fds=[child_end.fileno(), info_writer],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={
                    **_ENVIRONMENT,
                    SOCKET: str(child_end.fileno()),
                    KEEPS_OUTPUT: "1" if self._keeps_output else "",
                },
                start_new_session=True,
            )
            started: Future[None] = Future()
            self._listener = threading.Thread(
                target=self._listen, args=(start, started), name="script words", daemon=True
            )
            self._listener.start()
            started.result()
        os.close(info_writer)
        self._pid = _child(info_reader)
        helpers.add(self._pid)
        too_slow = f"did not start reading its camera within {START_S:g} s"
        _first_start_begun.set()
        try:
            with self._time_limit(START_S, too_slow):
                self.ended = self._answer().ended
        finally:
            _first_start_over.set()
        if self.ended:
            self.close()
            raise ProgramError(f"{script.name}: exited without reading a frame")

    def process_frame(self, header: FrameHeader, pixels: NDArray[np.uint8]) -> dict[str, Any]:
        """Sends the script a frame, and returns the fields that it saved.

        If the script fails or takes longer than 10 s, it is terminated and ProgramError is raised
        with its traceback.
        """
        with self._time_limit(FRAME_S, f"took more than {FRAME_S:g} s for a frame"):
            encoded = msgspec.msgpack.encode(header)
            self._socket.sendall(LENGTH.pack(len(encoded)) + encoded)
            self._socket.sendall(np.ascontiguousarray(pixels).data.cast("B"))
            self._last_frame_us = round(header.utc * 1e6)
            answer = self._answer()
        self.ended = answer.ended
        if self.ended and self._keeps_output:
            self._listener.join(_EXIT_S)  # scripts print their summary after releasing the video
            if self._process.poll():
                raise self._error(self._last_error())
        if printed := self._take_printed():
            answer.fields.setdefault("stdout", {"type": "log", "text": printed})
        return answer.fields

    def finish(self) -> None:
        """Ends the script without blocking. One that keeps its output first sees the end of its
        stream and gets 8 s to exit; what it prints is logged. Thread-safe and idempotent."""
        if not self._owner.is_current:  # the exit of a forked child calls it too
            return
        if self.ended or not self._keeps_output:
            self.close()
        elif self._exit_by is None:
            self._exit_by = time.monotonic() + _EXIT_S
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def join(self) -> None:
        """Waits for the effect of :meth:`finish`."""
        self._listener.join(2 * _EXIT_S)

    look = process_frame  # the name in the Script operator, whose source is part of its id

    def close(self) -> None:
        """Terminates the process and its children. Idempotent."""
        self.ended = True
        self._socket.close()
        self._process.kill()
        self._process.wait()
        helpers.discard(self._pid)

    @contextlib.contextmanager
    def _time_limit(self, seconds: float, timeout_message: str) -> Iterator[None]:
        """Terminates the process if the block fails or exceeds *seconds*. Raises ProgramError, with
        *timeout_message* on a timeout.
        """
        self._due = time.monotonic() + seconds
        try:
            self._socket.settimeout(seconds)
            yield
        except TimeoutError:
            self.close()
            raise self._error(f"{timeout_message}, and was terminated") from None
        except (OSError, EOFError):
            # If finish() has cut a frame short, the script still has its time to exit.
            is_cut_short = self._exit_by is not None and self._last_frame_us
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_S if is_cut_short else 2.0)
            self.close()
            raise self._error(self._last_error()) from None
        except (msgspec.MsgspecError, ValueError, RecursionError, DamagedJpeg) as error:
            self.close()
            raise ProgramError(f"{self._script.name}: malformed result: {error}") from None

    def _answer(self) -> ScriptAnswer:
        (size,) = LENGTH.unpack(self._receive(LENGTH.size))
        if size > ANSWER_BYTES:
            raise ValueError(f"{size} bytes for one frame; at most {ANSWER_BYTES}")
        answer = msgspec.msgpack.decode(self._receive(size), type=ScriptAnswer)
        if "type" in answer.fields:
            raise ValueError("a field named 'type'")
        for value in filter(is_image, answer.fields.values()):
            read_header(value["jpeg"])
            size -= len(value["jpeg"])
        if size > VALUE_BYTES:
            raise ValueError(f"{size} bytes excluding images; at most {VALUE_BYTES} per frame")
        if _is_deep(answer.fields):
            raise ValueError(f"lists or dicts nested too deeply; at most {_LEVELS} levels")
        return answer

    def _receive(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            remaining_s = self._due - time.monotonic()
            if remaining_s <= 0:
                raise TimeoutError
            self._socket.settimeout(remaining_s)
            part = self._socket.recv(min(size - len(data), 1 << 20))
            if not part:
                raise EOFError
            data += part
        return data

    def _listen(self, start: Callable[[], subprocess.Popen[bytes]], started: Future[None]) -> None:
        """Starts the script, and drains its output so that it never blocks on a write.

        The sandbox dies with the thread that starts it, and the operator's thread may end before
        the script has printed its summary.
        """
        try:
            self._process = start()
            assert self._process.stdout is not None
            self._output = self._process.stdout
            os.set_blocking(self._output.fileno(), False)
            readable = select.poll()
            readable.register(self._output, select.POLLIN)
        except Exception as error:
            started.set_exception(error)
            return
        if self._keeps_output:
            _printing.add(self)
        started.set_result(None)
        while self._read_output() and (self._exit_by is None or time.monotonic() < self._exit_by):
            time.sleep(_PAUSE_S)  # endless output must not keep the node busy
            readable.poll(1000 if self._keeps_output else None)
        if self._exit_by is not None:
            self._log_end(self._exit_by)
            self.close()
            self._output.close()
        self._process.wait()
        _printing.discard(self)

    def _log_end(self, exit_by_s: float) -> None:
        """Logs what the script has printed after the end of its stream, and how it has ended."""
        lines = self._take_printed().splitlines()
        try:
            code = self._process.wait(max(0.0, exit_by_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            code = 0
            lines.append(f"The script still ran {_EXIT_S:g} s after its video, and was stopped.")
        for line in lines:
            _log.warning("after frame %d: %s", self._last_frame_us, line)

        # It is not at fault if we have killed it, or have started it just before the end.
        if code > 0 and self._last_frame_us:
            self.last_error = self._exit_reason().splitlines()[0]
            _log.warning("%s%s", LAST_ERROR_PREFIX, self.last_error)

    def _read_output(self) -> bool:
        """Reads what is in the pipe without waiting. Returns False once it is closed."""
        with self._reading:
            if self._output.closed:
                return False
            with suppress(BlockingIOError):
                part = os.read(self._output.fileno(), _PIPE)
                self._stderr_tail = (self._stderr_tail + part)[-_STDERR_TAIL_BYTES:]
                self._printed = (self._printed + part)[-_STDERR_TAIL_BYTES:]
                if not part:
                    self._output.close()
            return not self._output.closed

    def _take_printed(self, *, traceback: bool = True) -> str:
        """Returns the end of the output since the last call, if the script asks to keep it."""
        if not self._keeps_output:
            return ""
        self._read_output()  # the script printed before it answered, so all of it has arrived
        with self._reading:
            printed, self._printed = self._printed, b""
        if not traceback and _TRACEBACK.encode() in printed:
            printed = printed.rpartition(_TRACEBACK.encode())[0]
        return ("[…]" if len(printed) > _PRINTED else "") + _printable(printed[-_PRINTED:])

    def _error(self, message: str) -> ProgramError:
        printed = self._take_printed(traceback=False)  # the message has it already
        output = f"\nOutput before the error:\n{printed}" if printed else ""
        return ProgramError(f"{self._script.name}: {message}{output}")

    def _last_error(self) -> str:
        """Returns the line that names the script's error, and its traceback."""
        self._listener.join(1.0)
        return self._exit_reason()

    def _exit_reason(self) -> str:
        text = _printable(self._stderr_tail).strip()
        _, separator, trace = text.rpartition(_TRACEBACK)
        if not separator:
            code = self._process.returncode
            if code == 0:
                return "exited without reading a frame: read frames from edgesdk.camera.open()"
            return f"exited with code {code}{f': {text.splitlines()[-1]}' if text else ''}"
        # Frames are indented, and a message may have several lines.
        error = re.search(r"^\S.*", trace, re.MULTILINE)
        return f"{error[0] if error else ''}\n{separator}{trace}"
