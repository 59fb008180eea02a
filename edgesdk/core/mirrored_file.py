"""Keeps bytes in memory and in a mapped file, without ever storing to that mapping directly.

Such a store ends the process with SIGBUS once the file's disk has failed or turned read-only. A
system call that writes to the same address returns an error instead. ``pwrite`` would too, but it
waits for the file system's journal, which takes long on an SD card.
"""

from __future__ import annotations

import ctypes
import mmap
import os

from edgesdk.support.files import memory_file

# PyDLL keeps the GIL, for which the dispatcher would otherwise queue twice per frame.
_libc = ctypes.PyDLL(None)
_pread = getattr(_libc, "pread64", _libc.pread)
_pread.argtypes = ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int64
_pread.restype = ctypes.c_ssize_t


class MirroredFile:
    """Holds *size* bytes, which are zero at first. Not thread-safe. Raises OSError."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._memory_descriptor = memory_file("journal")
        os.ftruncate(self._memory_descriptor, size)
        self._memory = mmap.mmap(self._memory_descriptor, size)
        self._file: mmap.mmap | None = None
        self._file_address = 0

    @property
    def is_attached(self) -> bool:
        """Returns whether changes reach a file. A failed write detaches it."""
        return self._file is not None

    def attach(self, descriptor: int) -> None:
        """Replaces the content of the open file *descriptor*, and mirrors changes to it."""
        os.ftruncate(descriptor, 0)
        os.posix_fallocate(descriptor, 0, self._size)
        self._file = mmap.mmap(descriptor, self._size)
        self._file_address = ctypes.addressof(ctypes.c_char.from_buffer(self._file))
        self._mirror(0, self._size)

    def write(self, offset: int, data: bytes) -> None:
        self._memory[offset : offset + len(data)] = data
        if self._file is not None:
            self._mirror(offset, len(data))

    def close(self) -> None:
        """Releases the memory, and leaves the file as it is. Idempotent."""
        self._detach()
        if not self._memory.closed:
            self._memory.close()
            os.close(self._memory_descriptor)

    def _mirror(self, offset: int, length: int) -> None:
        if _pread(self._memory_descriptor, self._file_address + offset, length, offset) != length:
            self._detach()

    def _detach(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
