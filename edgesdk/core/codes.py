"""Converts the C library's return codes to exceptions, and timeouts to its units."""

from __future__ import annotations

import errno
import math

from edgesdk.core._native import ffi, lib
from edgesdk.core.ring_files import ownership_problem
from edgesdk.errors import RingBusy, RingError, RingInvalid, RingStale


class RingMissing(RingError, FileNotFoundError):
    """No ring with this name exists (yet)."""


class RingFull(RingBusy):
    """Readers hold every slot, or more frames are begun than the ring allows."""


# The library returns its own errors, and those of errno, as negative numbers.
_BUSY_ERRORS = {lib.EDGE_E_WRITER, lib.EDGE_E_READERS, lib.EDGE_E_HOLDS}
_INVALID_ERRORS = {
    lib.EDGE_E_MAGIC,
    lib.EDGE_E_VERSION,
    lib.EDGE_E_HEADER,
    lib.EDGE_E_TRUNCATED,
    lib.EDGE_E_OWNER,
    lib.EDGE_E_NAME,
    errno.EBADMSG,
}
_ACCESS_ERRORS = (errno.EACCES, errno.EPERM, lib.EDGE_E_OWNER)
_FOREVER_NS = 2**64 - 1
_MAX_TIMEOUT_S = 1e9


def check(code: int, subject: str, ring: str = "") -> int:
    """Returns *code*, or raises the matching exception with *subject* and the C error message.

    If access to *ring* was denied, the message names its file and the remedy.
    """
    if code >= 0:
        return code

    error_number = -code
    text = f"{subject}: {ffi.string(lib.edge_strerror(code)).decode()}"
    if ring and error_number in _ACCESS_ERRORS and (problem := ownership_problem(ring)):
        text += f"; {problem}"
    if error_number == errno.ENOENT:
        raise RingMissing(text, code)
    if error_number == errno.ENOSPC:
        text += "; not enough space in /dev/shm for the ring: use fewer slots, or increase its size"
        raise RingError(text + " (docker run --shm-size)", code)
    if error_number == errno.ESTALE:
        raise RingStale(text, code)
    if error_number in (errno.EAGAIN, errno.EBUSY):
        raise RingFull(text, code)
    if error_number in _BUSY_ERRORS:
        raise RingBusy(text, code)
    if error_number in _INVALID_ERRORS:
        raise RingInvalid(text, code)
    raise RingError(text, code)


def timeout_ns(seconds: float) -> int:
    """Converts a timeout to nanoseconds. Infinite and very large values mean no timeout."""
    if math.isnan(seconds):
        raise ValueError("timeout is not a number")
    if seconds > _MAX_TIMEOUT_S:
        return _FOREVER_NS
    return int(max(0.0, seconds) * 1e9)
