"""Makes files survive a power cut soon after a change, with as few writes as possible."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from edgesdk.support.background import BackgroundLoop

_GATHER_S = 5.0  # which leaves as long again for a frame's analysis and for a slow card
# The file was packed or deleted meanwhile, or its file system cannot sync it.
_HARMLESS_ERRORS = (errno.ENOENT, errno.EINVAL, errno.ENOTSUP)


class FileSyncer:
    """Syncs files below *root* on a thread that starts with the first one. Thread-safe.

    Attributes:
        error: Why the last sync failed, or an empty string.
    """

    def __init__(self, root: Path) -> None:
        self.error = ""
        self._root = root
        self._pending: set[Path] = set()
        self._loop = BackgroundLoop(
            "history sync", self._sync, None, delay_s=None, gather_s=_GATHER_S, on_stop=self._sync
        )

    def add(self, file: Path, *, is_new: bool = True) -> None:
        """Syncs *file* within 5 s, and its folders if it *is_new*. Never waits."""
        self._pending.update([file, *self._folders_of(file)] if is_new else [file])
        self._loop.start()
        self._loop.wake()

    def sync_now(self, file: Path, *, is_new: bool) -> None:
        """Syncs *file* on the caller's thread, and its folders if it *is_new*. After a failure,
        :meth:`add` takes over."""
        for path in [file, *self._folders_of(file)] if is_new else [file]:
            try:
                _sync_path(path)
            except OSError as error:  # noqa: PERF203
                if error.errno not in _HARMLESS_ERRORS:
                    self.add(file)
                    return

    def close(self, timeout_s: float) -> None:
        """Syncs the remaining files at once, and waits up to *timeout_s* for that. Idempotent."""
        self._loop.stop(timeout_s)

    def _folders_of(self, file: Path) -> list[Path]:
        return list(file.parents)[: len(file.parts) - len(self._root.parts)]

    def _sync(self) -> None:
        # Files before their folders, so that one commit of the file system's journal serves both.
        for path in sorted(self._pending.copy(), reverse=True):
            self._pending.discard(path)
            try:
                _sync_path(path)
            except OSError as error:
                if error.errno not in _HARMLESS_ERRORS:
                    self.error = str(error.strerror)
                    self._pending.add(path)
                    self._loop.wake()
                    return
        self.error = ""


def _sync_path(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)
