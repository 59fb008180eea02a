"""Runs inside the sandbox: restricts the process further, then executes the script.

Bubblewrap has already removed access to the network, the home directory and other files. This
module limits memory, CPU and process creation. The limits need no privileges and cannot be undone.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import platform
import re
import resource
import runpy
import struct
import sys
import time
import traceback
from collections.abc import Mapping
from typing import Any, NamedTuple, NoReturn

from edgesdk.support.images.opencv import missing_class_message

MEMORY_BYTES = 2 << 30
_MAX_THREADS = 64
_MAX_OPEN_FILES = 256
_MAX_IMAGE_NAME = 50  # leaves room for a number, where file names are cut
_MAX_BYTES_BEFORE_IMAGE = 5 << 20  # a larger result than 8 MB would restart the script

# The arguments of prctl.
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2

# The instructions of classic BPF.
_LOAD = 0x20
_EQUAL = 0x15
_GREATER_OR_EQUAL = 0x35
_ANY_BIT = 0x45
_RETURN = 0x06

# The offsets in struct seccomp_data, which the filter loads from.
_CALL_NUMBER_OFFSET = 0
_ARCHITECTURE_OFFSET = 4
_FIRST_ARGUMENT_OFFSET = 16

# The filter's results.
_ALLOW = 0x7FFF0000
_REFUSE = 0x00050001  # the call fails with EPERM
_UNKNOWN = 0x00050026  # the call fails with ENOSYS
_KILL = 0x80000000

_CLONE_THREAD = 0x00010000
_X32 = 0x40000000  # this bit marks the call numbers of x86-64's 32-bit ABI

# OpenCV's window functions, which are stubbed so that scripts run unchanged.
_WINDOW_FUNCTIONS = (
    *("namedWindow", "moveWindow", "resizeWindow", "destroyWindow", "destroyAllWindows"),
    *("setWindowTitle", "setWindowProperty", "setMouseCallback", "setTrackbarPos"),
    *("setTrackbarMin", "setTrackbarMax", "startWindowThread"),
)


class _SystemCalls(NamedTuple):
    """Holds an architecture's audit id and system call numbers."""

    architecture: int
    clone: int
    refused: tuple[int, ...]


_CLONE3 = 435
# fork, vfork, sched_setaffinity, ptrace, unshare, setns; calls that allocate memory outside the
# limits (shmget, semget, msgget); and calls that run kernel work or inspect other processes
# (io_uring_setup, bpf, perf_event_open, userfaultfd, keyctl, add_key, request_key).
_SYSTEM_CALLS: Mapping[str, _SystemCalls] = {
    "x86_64": _SystemCalls(
        0xC000003E,
        56,
        (57, 58, 203, 101, 272, 308, 29, 64, 68, 425, 321, 298, 323, 250, 248, 249),
    ),
    "aarch64": _SystemCalls(
        0xC00000B7, 220, (122, 117, 97, 268, 194, 190, 186, 425, 280, 241, 282, 219, 217, 218)
    ),
}


def main() -> None:
    """Runs the script ``sys.argv[1]`` on the CPU ``sys.argv[2]``. On an exception, prints the
    traceback and exits with code 1.
    """
    script = sys.argv[1]
    confine(processor=int(sys.argv[2]))

    import cv2

    from edgesdk import camera

    cv2.setNumThreads(1)
    _replace_video_and_windows(cv2, camera)
    _replace_sleep(camera)
    if hasattr(cv2, "CascadeClassifier"):
        _replace_cascades(cv2)
    else:
        vars(cv2)["__getattr__"] = _explain_missing_name

    sys.argv = [script, "0"]  # the usual name of OpenCV's first camera
    argparse.ArgumentParser.parse_known_args = _without_arguments  # type: ignore[assignment]
    folder = os.path.dirname(script)
    sys.path.insert(0, folder)
    os.chdir(folder)  # scripts often open neighbouring files by relative path

    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
    except BaseException as error:
        _print_traceback(error, script)
        sys.exit(1)
    camera.finish()


def confine(processor: int) -> None:
    """Limits this process's memory, threads and files, pins it to one CPU, and forbids new
    processes.

    Raises OSError if the kernel does not support that.
    """
    os.nice(5)
    os.sched_setaffinity(0, {processor})
    for limit_kind, limit in (
        (resource.RLIMIT_AS, MEMORY_BYTES),
        (resource.RLIMIT_FSIZE, 0),
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_NOFILE, _MAX_OPEN_FILES),
    ):
        resource.setrlimit(limit_kind, (limit, limit))

    release = tuple(int(part) for part in platform.release().split(".")[:2])
    if release >= (5, 14):  # older kernels count all processes of the user
        resource.setrlimit(resource.RLIMIT_NPROC, (_MAX_THREADS, _MAX_THREADS))

    _filter_system_calls(_SYSTEM_CALLS[platform.machine()])


def _filter_system_calls(numbers: _SystemCalls) -> None:
    # Each instruction is: code, jump if true, jump if false, operand. The filter cannot read
    # clone3's flags, so it reports clone3 as unknown, and glibc falls back to clone.
    program = [
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_EQUAL, 1, 0, numbers.architecture),
        (_RETURN, 0, 0, _KILL),
        (_LOAD, 0, 0, _CALL_NUMBER_OFFSET),
        (_GREATER_OR_EQUAL, 0, 1, _X32),
        (_RETURN, 0, 0, _REFUSE),
        (_EQUAL, 0, 1, _CLONE3),
        (_RETURN, 0, 0, _UNKNOWN),
        *(
            instruction
            for number in numbers.refused
            for instruction in ((_EQUAL, 0, 1, number), (_RETURN, 0, 0, _REFUSE))
        ),
        (_EQUAL, 1, 0, numbers.clone),
        (_RETURN, 0, 0, _ALLOW),
        (_LOAD, 0, 0, _FIRST_ARGUMENT_OFFSET),
        (_ANY_BIT, 0, 1, _CLONE_THREAD),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _REFUSE),
    ]

    instructions = [struct.pack("=HBBI", *instruction) for instruction in program]
    code = ctypes.create_string_buffer(b"".join(instructions))
    header = struct.pack("@HP", len(program), ctypes.addressof(code))

    libc = ctypes.CDLL(None, use_errno=True)
    for arguments in (
        (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
        (_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.c_char_p(header), 0, 0),
    ):
        if libc.prctl(*arguments):
            error = ctypes.get_errno()
            raise OSError(error, f"cannot filter system calls: {os.strerror(error)}")


def _replace_sleep(camera: Any) -> None:
    """Keeps a snapshot's result from waiting for a script that sleeps until its next one."""
    plain_sleep = time.sleep

    def sleep(seconds: Any) -> None:
        plain_sleep(camera.shortened_sleep(seconds))

    time.sleep = sleep


def _replace_video_and_windows(cv2: Any, camera: Any) -> None:
    """Redirects any video that a script opens to the camera, and turns the images that it shows or
    writes into result fields, since the sandbox has no windows and keeps no files.
    """

    # The parameters have OpenCV's names, since a script may pass them as keywords.
    def show(winname: str, mat: Any) -> None:
        if mat.dtype.kind == "f":  # as OpenCV shows them: 0 is black, 1 is white
            mat = (mat.clip(0, 1) * 255).astype("uint8")
        camera.save(**{winname: mat})

    path_by_name: dict[str, str] = {}

    def write(filename: str, img: Any, params: Any = None) -> bool:
        """Names an image after its file, without the frame's number. Those of further files in that
        frame are numbered, while the result has room for them."""
        stem = os.path.splitext(os.path.basename(filename))[0].strip("0123456789_- ")
        first_name = name = stem[:_MAX_IMAGE_NAME] or "picture"
        number = 1
        while camera.is_saved(name) and path_by_name.get(name) != filename:
            number += 1
            name = f"{first_name}_{number}"
        if number > 1 and camera.saved_bytes() > _MAX_BYTES_BEFORE_IMAGE:
            print(f"{filename} is not kept, because this frame's result is full", file=sys.stderr)
            return False

        path_by_name[name] = filename
        show(name, img)
        return True

    class Writer:
        """Replaces cv2.VideoWriter: each written frame becomes an image in the current result."""

        fourcc = staticmethod(cv2.VideoWriter_fourcc)

        def __init__(self, filename: str = "", *rest: Any, **keywords: Any) -> None:
            self._path = filename

        def open(self, filename: str, *rest: Any, **keywords: Any) -> bool:
            self._path = filename
            return True

        def isOpened(self) -> bool:
            return True

        def write(self, image: Any) -> None:
            write(self._path, image)

        def release(self) -> None:
            """Does nothing."""

    cv2.VideoCapture = camera.open
    cv2.VideoWriter = Writer
    cv2.imshow = show
    cv2.imwrite = write
    # The video file that the script was written for is neither present nor needed.
    cv2.samples.findFile = lambda relative_path, *rest, **keywords: cv2.samples.findFileOrKeep(
        relative_path
    )
    _replace_user_input(cv2)


def _replace_cascades(cv2: Any) -> None:
    class Cascade(cv2.CascadeClassifier):  # type: ignore[misc]  # cv2 has no types here
        """Finds OpenCV's bundled cascades, regardless of the path in the script."""

        def __init__(self, filename: str = "") -> None:
            super().__init__()
            if filename:
                self.load(filename)

        def load(self, filename: str) -> bool:
            own = cv2.data.haarcascades + re.split(r"[\\/]", filename)[-1]
            return bool(super().load(filename if os.path.exists(filename) else own))

    cv2.CascadeClassifier = Cascade


def _explain_missing_name(name: str) -> NoReturn:
    """Serves as ``cv2.__getattr__``. Its AttributeError keeps a script's ``hasattr`` working."""
    if name.startswith(("CascadeClassifier", "HOGDescriptor")):
        raise AttributeError(missing_class_message(name, "this script"))
    raise AttributeError(f"module 'cv2' has no attribute {name!r}")


def _replace_user_input(cv2: Any) -> None:
    """Makes OpenCV's windows behave as if nobody touched them."""
    positions: dict[str, int] = {}

    def create_trackbar(
        trackbarName: str, windowName: str, value: int | None, *rest: Any, **keywords: Any
    ) -> None:
        positions[trackbarName] = value or 0

    cv2.createTrackbar = create_trackbar
    cv2.getTrackbarPos = lambda trackbarname, winname: positions.get(trackbarname, 0)

    for name in ("waitKey", "waitKeyEx", "pollKey"):
        setattr(cv2, name, lambda delay=0: -1)  # no key was pressed
    cv2.getWindowProperty = lambda *arguments, **keywords: 1.0  # nobody closes it
    for name in _WINDOW_FUNCTIONS:
        setattr(cv2, name, lambda *arguments, **keywords: None)


_parse = argparse.ArgumentParser.parse_known_args


def _without_arguments(
    parser: argparse.ArgumentParser, args: Any = None, namespace: Any = None
) -> Any:
    """Parses as the original does, but treats no argument as required, since there is no command
    line.
    """
    if args is None:
        args = []
        for action in parser._actions:
            action.required = False
        for group in parser._mutually_exclusive_groups:
            group.required = False
    return _parse(parser, args, namespace)


def _print_traceback(error: BaseException, script: str) -> None:
    """Prints the traceback, from the script's own code on."""
    entry = error.__traceback__
    while entry is not None and entry.tb_frame.f_code.co_filename != script:
        entry = entry.tb_next
    traceback.print_exception(type(error), error, entry)
