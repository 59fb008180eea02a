"""Packs the results of hours that have ended, in the background of a running node."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path

from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.sql.packing import pack_file
from edgesdk.history.store.hour_files import is_results_file
from edgesdk.support.child import Child, ChildFailure

log = logging.getLogger(__name__)

_TIMEOUT_S = 1800.0
_RETRY_S = 3600.0


class BackgroundPacker:
    """Packs each file in a process of its own, so that DuckDB's memory is released and a crash
    affects no other file. *clock*: as ``time.monotonic``."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._thread: threading.Thread | None = None
        self._child: Child | None = None
        self._closed = False
        self._retry_at: dict[Path, float] = {}
        self._has_warned = False

    def start(self, folders: Sequence[Path]) -> None:
        """Starts on the hours' *folders*, in order, unless it is busy or DuckDB is missing."""
        if find_spec("duckdb") is None:
            self._warn_once()
        elif self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(
                target=self._pack_all, args=(folders,), name="packing", daemon=True
            )
            self._thread.start()

    def _warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "DuckDB is not installed, so stored results are not packed, take about eight times "
                "the space, and cannot be queried with SQL; run pip install duckdb, or shorten "
                "[history] results"
            )

    def close(self) -> None:
        """Stops without waiting. The file in progress stays unpacked."""
        self._closed = True
        if self._child is not None:
            self._child.kill()

    def _pack_all(self, folders: Sequence[Path]) -> None:
        for folder in folders:
            for file in sorted(folder.glob("*.jsonl")):
                if self._closed:
                    return
                if self._clock() >= self._retry_at.get(file, 0.0) and is_results_file(file):
                    self._pack(file)

    def _pack(self, file: Path) -> None:
        try:
            self._child = Child(f"{__name__}:_pack_in_child")
            if self._closed:
                self._child.kill()
            self._child.call(os.fsencode(file), _TIMEOUT_S)
        except (ChildFailure, OSError) as error:
            if file not in self._retry_at and not self._closed:
                log.warning("packing %s failed, and is tried again each hour: %s", file, error)
            self._retry_at[file] = self._clock() + _RETRY_S
        else:
            self._retry_at.pop(file, None)


def _pack_in_child(request: bytes) -> bytes:
    os.nice(10)
    file = Path(os.fsdecode(request))
    pack_file(file)
    refresh_hour(str(file.parent))
    return b""
