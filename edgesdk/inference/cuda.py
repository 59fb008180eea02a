"""Wraps NVIDIA's CUDA runtime: GPUs, streams, and memory mapped into both CPU and GPU.

It uses only functions common to CUDA 11 to 13. On a Jetson the memory is shared and nothing is
copied; on other machines the GPU reads it over the bus.
"""

from __future__ import annotations

import ctypes
import math
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import BackendUnavailable, DeviceLost, InferFailed, OutOfMemory

__all__ = ["Cuda", "SharedArray", "cuda"]

_NAMES = (
    "libcudart.so",
    *(f"libcudart.so.{version}" for version in ("13", "12", "11.0")),
    "/usr/local/cuda/lib64/libcudart.so",
)
_VERSIONS = {"CUDA": "cudaRuntimeGetVersion", "driver for CUDA": "cudaDriverGetVersion"}
_NO_MEMORY = 2  # cudaErrorMemoryAllocation
# Values of cudaDeviceAttr.
_CAPABILITY = (75, 76)  # ComputeCapabilityMajor and Minor
_PCI = (50, 33, 34)  # PciDomainId, PciBusId and PciDeviceId
_MAPPED = 2  # cudaHostAllocMapped
_BLOCKING_SYNC = 4  # cudaDeviceScheduleBlockingSync
# The errors after which, by driver_types.h of CUDA 13, the process must be relaunched; an
# uncorrectable ECC error (214); and cudaErrorUnknown, which follows a reset of the GPU.
_FATAL = {226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911, 214, 999}


@cache
def cuda() -> Cuda:
    """Returns the runtime of this process. Raises BackendUnavailable where there is none."""
    return Cuda()


def _libraries() -> Iterator[str]:
    """Yields the names to try for libcudart: the system's, then those of NVIDIA's wheels."""
    yield from _NAMES
    for folder in sys.path:
        yield from map(str, Path(folder).glob("nvidia/*/lib/libcudart.so.*"))


class SharedArray:
    """Describes an array mapped into the GPU at *address*. The memory lives as long as
    this object.
    """

    def __init__(self, runtime: Cuda, shape: Sequence[int], dtype: Any) -> None:
        kind = np.dtype(dtype)
        size = max(1, math.prod(shape)) * kind.itemsize

        host = ctypes.c_void_p()
        device = ctypes.c_void_p()
        runtime.call("cudaHostAlloc", ctypes.byref(host), ctypes.c_size_t(size), _MAPPED)
        weakref.finalize(self, runtime.free, host)
        runtime.call("cudaHostGetDevicePointer", ctypes.byref(device), host, 0)
        self.address = int(device.value or 0)

        memory = (ctypes.c_uint8 * size).from_address(host.value or 0)
        flat = np.frombuffer(memory, kind)[: math.prod(shape)]
        self.array: NDArray[Any] = flat.reshape(tuple(shape))


class Cuda:
    """Calls the CUDA runtime. Thread-safe; each thread selects its GPU with :meth:`use`."""

    def __init__(self) -> None:
        for name in _libraries():
            try:
                self._library = ctypes.CDLL(name)
                break
            except OSError:
                continue
        else:
            raise BackendUnavailable(
                "the CUDA runtime (libcudart.so) is not installed", reason="library"
            )
        self._library.cudaGetErrorString.restype = ctypes.c_char_p
        self._blocking: set[int] = set()

    def call(self, function: str, *arguments: Any) -> None:
        """Calls *function*. Raises OutOfMemory, InferFailed with CUDA's message, DeviceLost if
        CUDA cannot be used again in this process, or BackendUnavailable if the library is too old.
        """
        try:
            code = getattr(self._library, function)(*arguments)
        except AttributeError:
            raise BackendUnavailable(
                f"the CUDA runtime lacks {function}", reason="version"
            ) from None
        if code:
            message = self._library.cudaGetErrorString(code).decode("utf-8", "replace")
            error_type: type[DeviceLost | OutOfMemory | InferFailed] = InferFailed
            if code in _FATAL:
                error_type = DeviceLost
            elif code == _NO_MEMORY:
                error_type = OutOfMemory
            raise error_type(f"CUDA: {message} ({function})", detail=f"error {code}")

    def versions(self) -> dict[str, str]:
        """Returns the release of the runtime, and the newest one that the driver supports."""
        versions = {}
        for name, function in _VERSIONS.items():
            number = ctypes.c_int()
            self.call(function, ctypes.byref(number))
            versions[name] = f"{number.value // 1000}.{number.value % 1000 // 10}"
        return versions

    def count(self) -> int:
        """Returns the number of GPUs. Raises InferFailed, describing the driver problem."""
        count = ctypes.c_int()
        self.call("cudaGetDeviceCount", ctypes.byref(count))
        return count.value

    def capability(self, gpu: int) -> str:
        """Returns the compute capability, such as ``8.7`` of an Orin: engines are built for it."""
        return ".".join(map(str, self._attributes(gpu, *_CAPABILITY)))

    def pci(self, gpu: int) -> str:
        """Returns the GPU's PCI address, such as ``0000:01:00.0``."""
        domain, bus, device = self._attributes(gpu, *_PCI)
        return f"{domain:04x}:{bus:02x}:{device:02x}.0"

    def _attributes(self, gpu: int, *numbers: int) -> list[int]:
        values = []
        for number in numbers:
            value = ctypes.c_int()
            self.call("cudaDeviceGetAttribute", ctypes.byref(value), number, gpu)
            values.append(value.value)
        return values

    def use(self, gpu: int) -> None:
        """Selects *gpu* for this thread's later calls. Waiting for it then sleeps, in every library
        of this process; by default CUDA spins.
        """
        self.call("cudaSetDevice", gpu)
        if gpu not in self._blocking:
            self._blocking.add(gpu)
            # An older runtime refuses this once the GPU is in use.
            with suppress(BackendUnavailable, InferFailed):
                self.call("cudaSetDeviceFlags", _BLOCKING_SYNC)

    def stream(self) -> int:
        """Returns a new stream."""
        handle = ctypes.c_void_p()
        self.call("cudaStreamCreate", ctypes.byref(handle))
        return int(handle.value or 0)

    def wait(self, stream: int) -> None:
        """Waits until all work on *stream* has finished, with the GIL released."""
        self.call("cudaStreamSynchronize", ctypes.c_void_p(stream))

    def end(self, stream: int) -> None:
        """Destroys *stream*."""
        self.call("cudaStreamDestroy", ctypes.c_void_p(stream))

    def free(self, host: ctypes.c_void_p) -> None:
        """Frees the memory of a :class:`SharedArray`. Errors are ignored, since it may run at
        process exit.
        """
        self._library.cudaFreeHost(host)
