"""Starts, reloads and stops a whole node."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.capture import Kind
from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.node.config_source import StartAgain, origin_of
from edgesdk.node.services import NodeServices
from edgesdk.runtime.agent import Agent
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.node_spec import Changes

if TYPE_CHECKING:
    from edgesdk.graph import Application
    from edgesdk.runtime import Node
    from edgesdk.support.records import RunSummary

# Waiters are normally woken. They also poll, in case a program stops the lower layer directly.
_RECHECK_S = 5.0


def start_node(
    config: str | Path | Config | None = None,
    apps: Sequence[Application[Any] | str] = (),
    cameras: Mapping[str, str] | None = None,
    *,
    out: str | Path | None = None,
    frames: int | None = None,
    standing: bool = True,
    buffer_results: bool = True,
    folder: Path | None = None,
    progress: Progress = no_progress,
    cancel: threading.Event | None = None,
    before_start: Callable[[Node], object] | None = None,
) -> RunningNode:
    """Starts a node with everything that its configuration describes, and returns once it runs.

    It installs no signal handlers, prints nothing and leaves logging unconfigured. Call it from any
    thread. Nodes that run at the same time each need their own ``[node] state`` folder and ports.

    Args:
        config: A configuration file, or its content. Default: an empty configuration.
        apps: Applications or their addresses (``"people.py:people"``), in addition to those in
            *config*. They run in this process, on every camera that they select.
        cameras: Source URIs by camera name, in addition to those in *config*.
        out: A file that receives every result as a JSON line. Default: ``[results] out``.
        frames: The number of frames to read from each camera.
        standing: If false, the node is tuned for one fixed job, as in ``edgesdk run``: it needs
            work from the start and cannot be reloaded. A node with ``[cluster]`` or ``[serve]`` is
            always standing.
        buffer_results: If false, :meth:`RunningNode.results` is unavailable and uses no memory.
        folder: The base of relative paths in streams that the cluster assigns to this node.
            Default: the configuration file's folder.
        progress: Receives progress reports while models are downloaded and loaded.
        cancel: Set it from another thread to abort the start with Cancelled.
        before_start: Receives the lower layer before the first frame, to add observers.

    Raises:
        EdgeError: The configuration is invalid or cannot be applied. Nothing is left running.

    Examples:
        >>> with edge.start_node("node.toml", frames=2) as node:
        ...     for record in node.results():
        ...         print(record["camera"], record["sequence"])
        door 1
        door 2
    """
    if isinstance(apps, str) or not isinstance(apps, Sequence):
        raise UsageError(f"start_node: apps is {apps!r:.60}; expected a list of applications")

    def start() -> RunningNode:
        running = RunningNode(
            Config() if config is None else config,
            folder=folder,
            buffer_results=buffer_results,
            cancel=cancel,
            out=None if out is None else Path(out),
            apps=apps,
            cameras=cameras,
            frames=frames,
            standing=standing,
        )
        try:
            if before_start is not None:
                before_start(running.node)
            running._services.start(progress, cancel)
        except BaseException:
            running.close()
            raise
        return running

    try:
        return start()
    except StartAgain:
        return start()


class RunningNode:
    """A node that :func:`start_node` has started. Thread-safe.

    Use it as a context manager, or call :meth:`close`. In a process that has inherited it by
    ``fork``, :meth:`close` does nothing, and the methods that would wait raise UsageError.

    Attributes:
        agent: The layer that merges the configuration with the cluster's assignments.
    """

    agent: Agent

    def __init__(
        self,
        config: str | Path | Config,
        *,
        folder: Path | None = None,
        buffer_results: bool = True,
        cancel: threading.Event | None = None,
        **options: Any,
    ) -> None:
        self._cancel = cancel or threading.Event()
        self._is_fixed_job = not options.get("standing", True)
        self._stopping = threading.Event()
        self._stopped = threading.Event()
        self._may_have_ended = threading.Condition()
        self._services = NodeServices(
            config,
            self._on_dispatcher_event,
            buffer_results=buffer_results,
            folder=folder,
            **options,
        )
        self.agent = self._services.agent
        self.config_source = self._services.source
        self._buffer = self._services.buffer

    @property
    def node(self) -> Node:
        """Returns the lower layer, for snapshots, previews and counters."""
        return self.agent.node

    @property
    def url(self) -> str | None:
        """Returns the web UI's address, with the actual port; None without ``[web] listen``."""
        return self._services.web.url("listen")

    @property
    def remote_url(self) -> str | None:
        """Returns the address that ``[web] remote`` has bound, or None."""
        return self._services.web.url("remote")

    @property
    def monitoring_url(self) -> str | None:
        """Returns the address that ``[web] monitoring`` has bound, or None."""
        return self._services.web.url("monitoring")

    @property
    def results_discarded(self) -> int:
        """Returns the number of records that were discarded before :meth:`results` read them."""
        return 0 if self._buffer is None else self._buffer.stats().discarded

    def results(self) -> Iterator[dict[str, Any]]:
        """Yields the result records, oldest first, as dicts (docs/reference/result-records.md).

        Records are buffered from the start of the node, up to the limits of ``[outbox]``; beyond
        them the oldest are discarded. While the iterator exists, files with ``pace=fast`` wait for
        it instead. Each record is yielded once, so a later call continues where an earlier one
        stopped. The iterator ends after the last record, once all cameras have ended or the node is
        closed. It raises EdgeError if the node itself fails. If all cameras are files and records
        were discarded, as after :meth:`wait`, it raises UsageError; a later call yields the rest.
        """
        self.node.owner.require()
        if self._buffer is None:
            raise UsageError("this node was started with buffer_results=False")
        sources = self.node.spec.sources.values()
        is_of_files = bool(sources) and all(
            source.lossless or (source.kind is Kind.FILE and not source.loop) for source in sources
        )
        return self._buffer.read(lambda: self.wait(0), _RECHECK_S, is_of_files=is_of_files)

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until all cameras have ended or the node is closed; False after *timeout* seconds.

        A node without cameras runs until it is closed. Raises EdgeError if the node itself fails.
        """
        self.node.owner.require()
        if timeout is None and self._buffer is not None:
            self._buffer.release_thread()  # or this thread and the files would wait for each other
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        with self._may_have_ended:
            while not self._has_ended():
                if (remaining_s := deadline - time.monotonic()) <= 0:
                    return False
                self._may_have_ended.wait(min(remaining_s, _RECHECK_S))

        if not self._stopping.is_set():
            self.agent.has_finished = True  # the program has waited for the end of its cameras
        return True

    def reload(self, config: str | Path | Config | None = None) -> Changes:
        """Reads the configuration file again, or switches to *config*, and returns the changes.

        Unchanged streams keep running. Raises EdgeError, and the node is then unchanged.
        """
        self.node.owner.require()
        origin = None if config is None else origin_of(config)
        if self._stopping.is_set():
            raise UsageError("the node is closed; start a new one with start_node")
        return self.agent.reconfigurer.wait(self.agent.reconfigurer.submit_file(origin))

    def summary(self) -> RunSummary:
        """Returns the counters so far, or the final ones after :meth:`close`."""
        return self.node.summary()

    def close(self) -> None:
        """Finishes in-flight frames, flushes the sinks and stops, within about 2 s. Idempotent.

        Handing shared cameras over to other nodes comes first, and takes up to 8 s more.
        """
        if not self.node.owner.is_current:
            return

        # A run on live cameras has finished only if neither a signal nor an exception has ended it.
        is_interrupted = self._cancel.is_set() or sys.exc_info()[0] is not None
        if self._is_fixed_job and not is_interrupted:
            self.agent.has_finished = True

        self._stopping.set()
        try:
            self._services.close()
        finally:
            self._stopped.set()
            self._wake_waiters()

    def stop(self) -> None:
        """Does the same as :meth:`close`."""
        self.close()

    def __enter__(self) -> RunningNode:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _has_cameras(self) -> bool:
        config = self.node.config
        is_recording = config.history is not None and any(c.keep for c in config.cameras.values())
        return bool(self.node.feeds or is_recording or not self.agent.standing)

    def _has_ended(self) -> bool:
        self.node.check()
        if self._stopping.is_set():
            return self._stopped.is_set()
        return self._has_cameras() and self.node.wait(0)

    def _on_dispatcher_event(self) -> None:
        if self.node.has_failed or self._has_ended():
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        with self._may_have_ended:
            self._may_have_ended.notify_all()
        if self._buffer is not None:
            self._buffer.outbox.wake()
