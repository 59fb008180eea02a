"""Runs ``models adapt`` for the web UI, in a subprocess of low priority."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgesdk.config import Config, NodeConfig, read_value
from edgesdk.errors import UsageError
from edgesdk.support.child import Child, ChildFailure, send_reply, signal_on_parent_exit
from edgesdk.support.redaction import redact

log = logging.getLogger(__name__)

# The web UI counts all stored marks, so all are used.
_SINCE = "2000-01-01"
_UNTIL = "2100-01-01"
_MAX_FRAMES = 300


class LearningRun(NamedTuple):
    """Describes the latest run. *share* is how much of *step* is done; an ended run has no step."""

    camera: str = ""
    step: str = ""
    share: float | None = None
    error: str = ""
    ended_ns: int = 0


class LearningProcess:
    """Learns from the marks in the history *root*, for one camera at a time. Thread-safe."""

    def __init__(self, root: Path) -> None:
        self.latest = LearningRun()
        self._root = root
        self._lock = threading.Lock()
        self._child: Child | None = None
        self._is_closed = False

    def start(self, config: Config, camera: str) -> None:
        """Starts a run with the node's *config*. Raises UsageError while another one lasts."""
        fields = os.fsencode(self._root), config.node, camera, config.stays_on_node(camera)
        request = msgspec.msgpack.encode(fields)
        with self._lock:
            if self.latest.step:
                raise UsageError(
                    f"the node is learning from the marks of {self.latest.camera}; "
                    "try again when it has finished"
                )
            self.latest = LearningRun(camera, "starting")
        threading.Thread(target=self._run, args=[request], name="learning", daemon=True).start()

    def close(self) -> None:
        """Ends the subprocess."""
        with self._lock:
            self._is_closed = True
            if self._child is not None:
                self._child.kill(wait_s=0.2)

    def _run(self, request: bytes) -> None:
        camera = self.latest.camera
        reason = ""
        try:
            with self._lock:
                if self._is_closed:
                    return
                self._child = Child(f"{__name__}:_learn", priority="low")

            with closing(self._child) as child:
                child.send(request)
                while progress := child.receive():
                    self.latest = LearningRun(camera, *msgspec.json.decode(progress))
        except (ChildFailure, OSError) as error:
            reason = redact(str(error))
            if isinstance(error, ChildFailure) and error.exit_code == -signal.SIGKILL:
                reason += ", perhaps for lack of memory; free some memory and try again"
            if not self._is_closed:
                log.warning("learning from the marks of %s failed: %s", camera, reason)
        finally:
            self.latest = LearningRun(camera, error=reason, ended_ns=time.time_ns())


def _learn(request: bytes) -> bytes:
    """Runs in the subprocess. It replies with its progress, and with nothing once it is done."""
    signal_on_parent_exit(signal.SIGKILL)
    from edgesdk.history.tuning.adapt_model import adapt_model
    from edgesdk.inference.discovery import excluding_remote_devices

    def report_progress(step: str, share: float | None) -> None:
        send_reply(msgspec.json.encode((step or "learning", share)))

    kind = tuple[bytes, NodeConfig, str, bool]
    folder, node, camera, stays_on_node = msgspec.msgpack.decode(
        request, type=kind, dec_hook=read_value
    )
    with excluding_remote_devices(stays_on_node):
        adapt_model(
            Config(node=node),
            None,
            camera,
            since=_SINCE,
            until=_UNTIL,
            max_frames=_MAX_FRAMES,
            history=Path(os.fsdecode(folder)),
            teacher="none",
            progress=report_progress,
        )
    return b""
