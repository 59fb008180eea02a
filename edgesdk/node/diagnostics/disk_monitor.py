"""Notices when a node's history or state cannot be written."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

from edgesdk.config import state_directory
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.files import check_writable, is_disk_fault, is_disk_full
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.stores import FOLDER_MARK

if TYPE_CHECKING:
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

_CHECK_S = 5.0
_HANG_S = 30.0  # more than a hard disk needs to spin up


class DiskMonitor(NodeService):
    """Checks the disks of *node* in the background, without writing to them. Thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.free_bytes: int | None = None  # on the history's disk, or else on that of the state
        self._problems = OpenProblems(log, logging.ERROR)
        self._open_check: tuple[str, float] | None = None  # its subject, and when it began
        self._mount_points: set[Path] = set()  # that have ever been above a checked file
        self._loop = BackgroundLoop("disk monitor", self._check, _CHECK_S)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def problems(self) -> tuple[NodeProblem, ...]:
        open_check = self._open_check
        if open_check is not None:
            subject, start_s = open_check
            if time.monotonic() - start_s > _HANG_S:
                return (_describe(subject, "the disk does not respond"),)
        return self._problems.current

    def _check(self) -> None:
        problems = []
        history = cast("LiveHistory | None", self._node.inference.history)
        if history is not None:
            subject = f"the history in {history.root}"
            fault = self._fault_of(subject, history.root / FOLDER_MARK)
            if fault := fault or history.sink.fault(_HANG_S):
                problems.append(_describe(subject, fault))

        journal = self._node.result_store.journal
        if journal is not None:
            subject = f"the node's state in {state_directory(self._node.config.node)}"
            if fault := self._fault_of(subject, journal.path):
                problems.append(_describe(subject, fault))

        if self._problems.current and not problems:
            log.warning("the node's disks can be written again")
        self._problems.update(problems)

        folder = state_directory(self._node.config.node) if history is None else history.root
        self._open_check = str(folder), time.monotonic()
        with suppress(OSError):
            self.free_bytes = shutil.disk_usage(folder).free
        self._open_check = None

    def _fault_of(self, subject: str, file: Path) -> str:
        self._open_check = subject, time.monotonic()
        try:
            # Writes below an empty mount point succeed, but are hidden when its disk returns.
            for folder in Path(os.path.realpath(file)).parents:
                if os.path.ismount(folder):
                    self._mount_points.add(folder)
                elif folder in self._mount_points:
                    return f"{folder} is not mounted"
            _check_disk_of(file)
        except OSError as error:
            return str(error.strerror) if is_disk_fault(error) or is_disk_full(error) else ""
        finally:
            self._open_check = None
        return ""


def _check_disk_of(file: Path) -> None:
    """Raises OSError if *file* can be neither changed nor created."""
    try:
        check_writable(file)
    except FileNotFoundError:
        nearest_folder = next(filter(os.path.exists, file.absolute().parents))
        tempfile.TemporaryFile(dir=nearest_folder).close()


def _describe(subject: str, fault: str) -> NodeProblem:
    text = (
        f"{subject} cannot be written ({fault}), so new counts may be lost; check that its "
        "disk is mounted, has room and works"
    )
    return NodeProblem("disk", subject, text)
