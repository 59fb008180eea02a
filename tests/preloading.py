"""Forks edgesdk's processes from a parent that has imported edgesdk, which saves 2 s for each.

After :func:`install`, ``subprocess.Popen`` does so for the ``edgesdk`` command and for the workers
of ``support.child.python_command``, also within such a process. The result is an ordinary child of
the caller, with its own command line, environment and descriptors. Any other command starts cold,
as does one that needs what a fork cannot imitate, and all of a test marked ``cold_start``.

Inference workers that find a vendor's mock through ``PYTHONPATH`` or ``LD_LIBRARY_PATH`` have a
second parent. It starts with those variables, and imports only what each such worker imports first.

A preloaded command has one child more than a real one: the parent for its own workers. No preloaded
process lowers its priority.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import inspect
import os
import pickle
import runpy
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import types
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# Not the inference runtimes and DuckDB: they start threads, which a fork loses.
PRELOADED = (
    *("av", "cv2", "httpcore", "rich.live", "rich.table", "tomlkit", "uvicorn", "zeroconf"),
    *("zmq", "edgesdk.inference.worker_process", "edgesdk.integrations.servers"),
    *("edgesdk.integrations.frigate.server", "edgesdk.deployment.packing"),
    *("edgesdk.capture.readers.buffered", "edgesdk.capture.readers.ffmpeg"),
    *("edgesdk.capture.readers.http", "edgesdk.capture.readers.synthetic"),
    *("edgesdk.capture.worker", "edgesdk.cli.agent", "edgesdk.cli.main", "edgesdk.cli.run"),
    *("edgesdk.cluster.member", "edgesdk.deployment.service", "edgesdk.history.node_history"),
    *("edgesdk.history.verbs", "edgesdk.history.web_view", "edgesdk.integrations.clients.server"),
    *("edgesdk.node.peer_cameras", "edgesdk.node.running", "edgesdk.site.edits.edits"),
    *("edgesdk.site.sharing.service", "edgesdk.node.web.app", "edgesdk.programs"),
    *("edgesdk.runtime.isolation.server", "edgesdk.support.web.server"),
    *("edgesdk.cli.manage", "numpy.ma"),
)

_COMMAND_CODE = "from edgesdk.cli.entry import main; main()"
_WORKER_CODE_PREFIX = "import sys; sys.path = [p for p in sys.path if p]; "
_INFERENCE_WORKER = "edgesdk.inference.worker_process"
_SEARCH_PATHS = ("PYTHONPATH", "LD_LIBRARY_PATH")
_NSENTER_OPTION = "--net="
# Read once, when Python starts or a library is loaded.
_STARTUP_VARIABLES = ("PYTHON", "LD_", "LANG", "LC_", "OPENCV_", "OPENBLAS_", "MALLOC_")
_INHERITED_STATUS = ("Umask", "Uid", "Gid", "Groups", "SigBlk", "CapEff", "Cpus_allowed")
_GROUP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_MAX_REQUEST_BYTES = 128 << 10
_MAX_DESCRIPTORS = 32
_FIRST_SPARE_DESCRIPTOR = 512

_PR_SET_MM = 35
_PR_SET_MM_MAP = 14
_PR_SET_CHILD_SUBREAPER = 36
_CLONE_NEWNET = 0x40000000

_libc = ctypes.CDLL(None, use_errno=True)
_execute_child = subprocess.Popen._execute_child
_EXECUTE_SIGNATURE = inspect.signature(_execute_child)
_parent: PreloadedParent | None = None
_mock_parent: PreloadedParent | None = None
_mock_parent_lock = threading.RLock()
_kept_alive = []  # this module, and what /proc shows as the command line and the environment

is_enabled = True


class Request(NamedTuple):
    """Describes a process. *descriptors* are the numbers that those sent with it get there."""

    command: list[str]
    network: str
    environment: dict[str, str]
    folder: str
    descriptors: list[int]
    ignored_signals: list[int]
    has_new_session: bool
    caller: int

    @property
    def is_worker(self) -> bool:
        return any(word.startswith(_WORKER_CODE_PREFIX) for word in self.command[2:4])


def install() -> None:
    """Makes ``subprocess.Popen`` of this process use a preloaded parent, from its first need on."""
    global _parent
    # OpenCV sets LD_LIBRARY_PATH. If a test imported it first, later processes would start cold.
    importlib.import_module("cv2")
    _parent = PreloadedParent()
    subprocess.Popen._execute_child = _start_child


def startup_variables() -> dict[str, str]:
    """Returns the variables that a process's environment needs for the process to be forked."""
    return {name: os.environ[name] for name in os.environ if name.startswith(_STARTUP_VARIABLES)}


def close_mock_parent() -> None:
    """Ends the parent of the workers that use mocks, if there is one. Its workers keep running."""
    global _mock_parent
    with _mock_parent_lock:
        if _mock_parent is not None:
            _mock_parent.close()
        _mock_parent = None


class PreloadedParent:
    """The caller's end of a parent process, which ends when the caller does.

    It imports *modules*, or by default all of ``PRELOADED``.
    """

    _lock = threading.Lock()  # shared, because the whole process becomes a subreaper

    def __init__(self, channel: socket.socket | None = None, modules: tuple[str, ...] = ()) -> None:
        self._channel = channel
        self._modules = modules
        self._process = None
        self._environment = dict(os.environ)
        self._state = _inherited_state(self._environment)

    def has_search_paths_of(self, request: Request) -> bool:
        wanted = request.environment
        return all(wanted.get(name) == self._environment.get(name) for name in _SEARCH_PATHS)

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._process.kill()
            self._process.wait()

    def fork(self, request: Request, descriptors: list[int]) -> int:
        """Returns the pid of the new child; 0 if it has to start cold."""
        with suppress(OSError):
            if _inherited_state(request.environment) != self._state:
                return 0
            with self._lock:
                self._channel = self._channel or self._start()
                # Its own parent exits at once, and the nearest subreaper adopts it.
                _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
                try:
                    return self._request(request, descriptors)
                finally:
                    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return 0

    def _request(self, request: Request, descriptors: list[int]) -> int:
        reader, writer = os.pipe()
        with open(reader, "rb") as reply:
            try:
                message = pickle.dumps(tuple(request))
                socket.send_fds(self._channel, [message], [writer, *descriptors])
            finally:
                os.close(writer)
            return int(reply.read() or 0)

    def _start(self) -> socket.socket:
        channel, parents_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with parents_end:
            self._process = subprocess.Popen(
                [sys.executable, __file__, str(parents_end.fileno()), *self._modules],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[parents_end.fileno()],
                cwd="/",
                env=self._environment,
            )
        if not channel.recv(1):
            raise RuntimeError("the preloaded parent did not start; see its standard error")
        return channel


def _inherited_state(environment: dict[str, str]) -> list[object]:
    """Returns what a child of this thread would inherit, and a :class:`Request` cannot set."""
    thread = Path("/proc/thread-self")
    status = (thread / "status").read_text().splitlines()
    variables = {
        name: value for name, value in environment.items() if name.startswith(_STARTUP_VARIABLES)
    }
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    return [
        os.getpid(),
        os.getpgrp(),
        os.getpriority(os.PRIO_PROCESS, 0),
        os.sched_getscheduler(0),
        [line for line in status if line.startswith(_INHERITED_STATUS)],
        (thread / "limits").read_text(),
        [os.readlink(thread / "ns" / kind) for kind in ("mnt", "net", "user")],
        variables,
    ]


def _start_child(process: subprocess.Popen, *arguments: object) -> None:
    """Replaces the method of ``Popen`` that forks and executes."""
    options = _EXECUTE_SIGNATURE.bind(process, *arguments).arguments
    request = _request_of(options) if is_enabled else None
    pid = 0
    if request is not None:
        streams = [options[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        streams = [number if stream == -1 else stream for number, stream in enumerate(streams)]
        pid = _fork(request, [*streams, *options["pass_fds"]])
    if not pid:
        _execute_child(process, *arguments)
        return

    process.pid = pid
    process._child_created = True
    pipe_ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
    process._close_pipe_fds(*(options[name] for name in pipe_ends))


def _fork(request: Request, descriptors: list[int]) -> int:
    """Forks from the parent that suits *request*. Returns the pid; 0 if it has to start cold."""
    global _mock_parent
    if _parent.has_search_paths_of(request):
        return _parent.fork(request, descriptors)
    if not any(_INFERENCE_WORKER in word for word in request.command):
        return 0

    # A sitecustomize module has to run anew in each process.
    folders = request.environment.get("PYTHONPATH", "").split(os.pathsep)
    if any(Path(folder, "sitecustomize.py").exists() for folder in folders):
        return 0

    with _mock_parent_lock:
        if _mock_parent is None or not _mock_parent.has_search_paths_of(request):
            close_mock_parent()
            _mock_parent = PreloadedParent(modules=(_INFERENCE_WORKER,))
        return _mock_parent.fork(request, descriptors)


def _request_of(options: dict) -> Request | None:
    """Returns the request for ``Popen``'s *options*; None if that process has to start cold."""
    special = ("executable", "preexec_fn", "gid", "gids", "uid")
    if any(options[name] is not None for name in special) or options["shell"]:
        return None
    if not isinstance(options["args"], list | tuple) or options.get("process_group", -1) != -1:
        return None
    if options["umask"] != -1 or not options["close_fds"]:
        return None

    command = [os.fsdecode(word) for word in options["args"]]
    network = ""
    if command[0] == "nsenter" and command[1].startswith(_NSENTER_OPTION):
        network = command[1].removeprefix(_NSENTER_OPTION)
        command = command[2:]

    environment = os.environ if options["env"] is None else options["env"]
    if command[0] == "edgesdk":
        command[0] = shutil.which("edgesdk", path=environment.get("PATH", "")) or command[0]
    if command[0] == str(Path(sys.executable).with_name("edgesdk")):
        command = [sys.executable, *command]
    if not _is_preloadable(command):
        return None

    return Request(
        command,
        network,
        {name: os.fsdecode(value) for name, value in environment.items()},
        os.path.abspath(options["cwd"] or "."),
        [0, 1, 2, *options["pass_fds"]],
        [number for number in _GROUP_SIGNALS if signal.getsignal(number) is signal.SIG_IGN],
        options["start_new_session"],
        os.getpid(),
    )


def _is_preloadable(command: list[str]) -> bool:
    if command[0] != sys.executable:
        return False
    match command[1:]:
        case ["-m", "edgesdk" | "edgesdk.cli.entry", *_]:
            return True
        case ["-c", code, *_] | ["-u", "-c", code, *_]:
            return code == _COMMAND_CODE or code.startswith(_WORKER_CODE_PREFIX)
        case [script, *_]:
            return script == str(Path(sys.executable).with_name("edgesdk"))
    return False


def _serve(channel: socket.socket) -> Request:
    """Forks for each request, and exits when *channel* is closed. Returns only in a child."""
    while True:
        for number in _GROUP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        message, descriptors, _, _ = socket.recv_fds(channel, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
        if not message:
            os._exit(0)

        if intermediate := os.fork():
            for descriptor in descriptors:
                os.close(descriptor)
            os.waitpid(intermediate, 0)
            continue

        intermediate = os.getpid()
        if os.fork():
            os._exit(0)
        channel.close()
        request = Request(*pickle.loads(message))
        try:
            channel = _become(request, intermediate, *descriptors)
        except OSError:
            os._exit(1)  # the cold start reports what is wrong
        if channel is None:
            return request


def _become(request: Request, intermediate: int, reply: int, *sent: int) -> socket.socket | None:
    """Turns this fork into the requested process, and tells the caller its pid on *reply*.

    Returns None, except in the further fork that serves this process: its channel.
    """
    global _parent
    while os.getppid() == intermediate:
        time.sleep(0.0005)
    if os.getppid() != request.caller:
        raise OSError("the caller has not adopted this process")

    if request.has_new_session:
        os.setsid()
    if request.network:
        with open(request.network) as namespace:
            _check(_libc.setns(namespace.fileno(), _CLONE_NEWNET))
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.environment)
    time.tzset()

    if not request.is_worker:
        channel, parents_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if not os.fork():
            channel.close()
            for descriptor in (reply, *sent):
                os.close(descriptor)
            _show_in_proc([sys.executable, __file__], {})
            return parents_end
        parents_end.close()
        _parent = PreloadedParent(socket.socket(fileno=_move_aside(channel.detach())))
    subprocess.Popen._execute_child = _execute_child if request.is_worker else _start_child

    _show_in_proc(request.command, request.environment)
    reply = _move_aside(reply)
    for number, descriptor in zip(request.descriptors, list(map(_move_aside, sent)), strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for number in set(_GROUP_SIGNALS) - set(request.ignored_signals):
        is_interrupt = number == signal.SIGINT
        signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    os.write(reply, b"%d" % os.getpid())
    os.close(reply)
    return None


def _move_aside(descriptor: int) -> int:
    """Frees the number of *descriptor*, which the request may need. Returns its new one."""
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _FIRST_SPARE_DESCRIPTOR)
    os.close(descriptor)
    return moved


def _show_in_proc(command: list[str], environment: dict[str, str]) -> None:
    """Sets this process's ``cmdline`` and ``environ``; see ``struct prctl_mm_map`` in prctl(2)."""
    bounds = []
    for words in (command, [f"{name}={value}" for name, value in environment.items()]):
        data = b"".join(os.fsencode(word) + b"\0" for word in words)
        _kept_alive.append(ctypes.create_string_buffer(data))
        start = ctypes.addressof(_kept_alive[-1])
        bounds += [start, start + len(data)]

    # By their numbers in proc(5), whose third follows the command's name.
    fields = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))
    code_and_data = [int(fields[number]) for number in (26, 27, 45, 46)]
    heap_start = int(fields[47])
    stack_start = int(fields[28])
    _libc.sbrk.restype = ctypes.c_size_t
    heap_end = _libc.sbrk(ctypes.c_ssize_t(0))
    same_vector_and_executable = struct.pack("PIi", 0, 0, -1).rjust(16, b"\0")
    addresses = struct.pack("11Q", *code_and_data, heap_start, heap_end, stack_start, *bounds)
    memory_map = addresses + same_vector_and_executable
    _check(_libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, memory_map, len(memory_map), 0))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _run(request: Request) -> None:
    """Does what Python does with the arguments of *request*."""
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    sys.orig_argv = request.command
    tempfile.tempdir = None
    importlib.invalidate_caches()  # a test may have written a mock since the parent started
    words = request.command[1:]
    if words[0] == "-u":
        sys.stdout.reconfigure(line_buffering=True)
        del words[0]

    main = types.ModuleType("__main__")
    _kept_alive.append(sys.modules["__main__"])
    sys.modules["__main__"] = main
    match words:
        case ["-c", code, *arguments]:
            sys.path.insert(0, "")
            sys.argv = ["-c", *arguments]
            exec(code, vars(main))
        case ["-m", module, *arguments]:
            sys.path.insert(0, os.getcwd())
            sys.argv = ["-m", *arguments]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [script, *_]:
            sys.path.insert(0, os.path.dirname(script))
            sys.argv = words
            runpy.run_path(script, run_name="__main__")


def _warm_up() -> None:
    """Does the lazy imports, and fills the caches, that are the same in every process."""
    import numpy.random

    from edgesdk.cli.main import command_line
    from edgesdk.graph.source_files import user_modules
    from edgesdk.models.card import load_card
    from edgesdk.models.registry import card_paths

    os.register_at_fork(after_in_child=numpy.random.seed)
    # Typer imports Pydantic when it first parses arguments. This does not run the command.
    command_line({"agent", "run"}).make_context("edgesdk", ["agent"])
    load_card(card_paths()[0])
    user_modules()  # last, because it classifies each imported module


def _preload_and_serve() -> Request:
    importlib.import_module("network_guard").install()
    del sys.path[0]  # this folder
    # On a busy machine, a worker that lowered its priority would get almost no CPU time.
    os.nice = lambda increment: os.getpriority(os.PRIO_PROCESS, 0)
    os.sched_setscheduler = lambda pid, policy, parameters: None
    gc.disable()
    for module in sys.argv[2:] or PRELOADED:
        importlib.import_module(module)
    if not sys.argv[2:]:
        _warm_up()
    gc.freeze()  # a collection in a child would copy the shared pages
    gc.enable()

    channel = socket.socket(fileno=int(sys.argv[1]))
    with open(os.devnull) as null:  # a test's captured output must not stay open here
        os.dup2(null.fileno(), sys.stderr.fileno())
    channel.send(b"!")
    return _serve(channel)


def _run_and_exit(request: Request) -> None:
    """Skips the teardown of the modules, which would copy all of the parent's pages."""
    code = None
    try:
        _run(request)
    except SystemExit as system_exit:
        if not isinstance(system_exit.code, int | None):
            raise
        code = system_exit.code

    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code or 0)


if __name__ == "__main__":
    _run_and_exit(_preload_and_serve())
