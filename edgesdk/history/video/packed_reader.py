"""Reads packed results in a subprocess that stays for a moment, for a series of short periods.

Starting a process with DuckDB costs far more than reading half a minute of results.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgesdk.errors import HistoryError
from edgesdk.history.events.result_columns import ResultLine
from edgesdk.support.child import Child, ChildFailure, later_requests, send_reply

if TYPE_CHECKING:
    from edgesdk.history.events.packed_results import PackedResults

_IDLE_S = 2.0
_TIMEOUT_S = 60.0
_idle: dict[Child, threading.Timer] = {}  # whoever removes a child owns it


def read_packed(files: Sequence[Path], start_ns: int, end_ns: int) -> list[list[ResultLine]]:
    """Returns the results of a period in each packed file. Thread-safe. Raises HistoryError."""
    if not files:
        return []
    child = None
    deadline_s = time.monotonic() + _TIMEOUT_S
    try:
        child = next(filter(_take, list(_idle)), None) or Child(f"{__name__}:_serve")
        child.send(msgspec.json.encode((list(map(str, files)), start_ns, end_ns)), deadline_s)
        reply = child.receive(deadline_s)
    except (ChildFailure, OSError) as error:
        if child is not None:
            child.kill()
            child.close()
        raise HistoryError(f"the stored results were not read: {error}") from None

    timer = threading.Timer(_IDLE_S, _end, [child])
    timer.daemon = True
    _idle[child] = timer
    timer.start()
    return msgspec.json.decode(reply, type=list[list[ResultLine]])


def _take(child: Child) -> bool:
    timer = _idle.pop(child, None)
    if timer is not None:
        timer.cancel()
    return timer is not None


@atexit.register
def _end(*children: Child) -> None:
    """Ends those of *children* that are idle; by default, all idle ones."""
    for child in filter(_take, children or list(_idle)):
        child.kill()
        child.close()


def _serve(first_request: bytes) -> None:
    for request in chain([first_request], later_requests()):
        files, *span = msgspec.json.decode(request, type=tuple[list[str], int, int])
        opened = (_opened(Path(file), Path(file).stat().st_mtime_ns) for file in files)
        send_reply(msgspec.json.encode([list(packed.results(*span)) for packed in opened]))


@lru_cache(16)
def _opened(file: Path, modified_ns: int) -> PackedResults:
    """*modified_ns* tells apart a file that was rewritten."""
    from edgesdk.history.events.packed_results import PackedResults  # only the subprocess needs it

    return PackedResults(file)
