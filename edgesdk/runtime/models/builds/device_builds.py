"""Runs *builds*: a build compiles, loads and tests one model on one accelerator."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import BackendError, Cancelled, EdgeError
from edgesdk.models.card import ModelCard
from edgesdk.runtime.models.builds.markers import build_marker
from edgesdk.support.background import start_runtime_thread

if TYPE_CHECKING:
    from edgesdk.runtime.models.loaded_model import LoadedModel

log = logging.getLogger(__name__)

LoadProgress = Callable[[float, str], None]
Refusals = list[tuple[str, EdgeError | None]]
"""The rejected ways to run a card: a message for the user, and the exception if there was one."""
_POLL_S = 0.1
_ANNOUNCE_AFTER_S = 12.0  # loading a cached engine is not worth a message


class StillBuilding(BackendError):
    """No device runs the model *digest* yet, but one is building it. *models* are the digests of
    all models of the plan that needs it."""

    digest = ""
    models: frozenset[str] = frozenset()


@dataclass(eq=False)
class DeviceBuild:
    """Holds the state of the build of *card* for the physical *device*.

    Attributes:
        busy_since_s: The monotonic time since which *backend* has been building, perhaps others.
        started_at: The local time of its own start; empty while it waits for its turn.
        progress: The completed fraction, and the current step.
        instance: Its result. If there is none once it is *done*, *refusals* says why.
    """

    card: ModelCard
    backend: str
    device: str
    hardware: str
    busy_since_s: float = field(default_factory=time.monotonic)
    started_at: str = ""
    progress: tuple[float, str] = (0.0, "")
    is_announced: bool = False
    instance: LoadedModel | None = None
    refusals: Refusals = field(default_factory=list)
    cancel: threading.Event = field(default_factory=threading.Event)
    done: threading.Event = field(default_factory=threading.Event)

    def note_progress(self, part: float, step: str) -> None:
        self.progress = part, step

    def __str__(self) -> str:
        subject = f"{self.card.name} for {self.hardware} ({self.backend})"
        if not self.started_at:
            return f"waiting for another build before building {subject}"
        return f"building {subject} since {self.started_at}, which can take several minutes"


BuildWork = Callable[[DeviceBuild], "LoadedModel | None"]


class DeviceBuilds:
    """Runs each build on a thread of its own, and keeps it until it is taken. Thread-safe.

    The builds of one backend take turns, because a compiler needs much memory.

    Attributes:
        on_change: Called from any thread when a build has ended, or a model needs another.
    """

    def __init__(self, cache: Path | None) -> None:
        self.on_change: Callable[[], object] = lambda: None
        self._cache = cache
        self._lock = threading.Lock()
        self._builds: list[DeviceBuild] = []
        self._running: list[DeviceBuild] = []  # includes cancelled ones, which still take memory

    def start(self, build: DeviceBuild, work: BuildWork) -> None:
        """Calls *work* once the earlier builds of its backend have ended."""
        with self._lock:
            earlier_builds = [other for other in self._running if other.backend == build.backend]
            if earlier_builds:
                build.busy_since_s = earlier_builds[0].busy_since_s
            self._builds.append(build)
            self._running.append(build)

        def run() -> None:
            while earlier_builds:
                earlier_builds.pop().done.wait()
            self._run(build, work)

        start_runtime_thread(f"build-{build.card.name}", run)

    def _run(self, build: DeviceBuild, work: BuildWork) -> None:
        build.started_at = time.strftime("%H:%M:%S")
        if build.is_announced and not build.cancel.is_set():
            log.info("%s", build)
        try:
            with build_marker(self._cache, str(build)):
                build.instance = work(build)
        except EdgeError as error:
            build.refusals.append((f"{build.backend}: {error}", error))
        except Exception as error:  # such as a MemoryError, which costs only this device
            build.refusals.append((f"{build.backend}: {error!r}", None))

        with self._lock:
            self._running.remove(build)
            is_abandoned = build.cancel.is_set()
            build.done.set()
        if is_abandoned and build.instance is not None:
            build.instance.unload()
        self.on_change()

    def of(self, digest: str) -> list[DeviceBuild]:
        """Returns the builds of a card that were neither taken nor cancelled."""
        with self._lock:
            return [build for build in self._builds if build.card.digest == digest]

    def in_progress(self) -> list[DeviceBuild]:
        with self._lock:
            return [build for build in self._builds if not build.done.is_set()]

    def wait(
        self,
        digest: str,
        limit_s: float = math.inf,
        progress: LoadProgress | None = None,
        cancel: threading.Event | None = None,
    ) -> bool:
        """Waits for the builds of a card, and returns whether all have ended. Raises Cancelled.

        *limit_s* counts from ``busy_since_s``, so nobody waits for a build that has proved long.
        """
        builds = self.of(digest)
        for build in builds:
            while True:
                remaining_s = build.busy_since_s + limit_s - time.monotonic()
                is_done = build.done.wait(max(0.0, min(_POLL_S, remaining_s)))
                if build.cancel.is_set() or (cancel is not None and cancel.is_set()):
                    raise Cancelled("the node was stopped while a model was being loaded")

                part, step = build.progress
                if progress is not None:
                    progress(part, step or f"loading {build.card.name}")
                if not is_done:
                    _announce(build, is_left_running=remaining_s <= 0)
                if is_done or remaining_s <= 0:
                    break
        return all(build.done.is_set() for build in builds)

    def take_ended(self, digest: str) -> list[DeviceBuild]:
        """Removes the builds of a card that have ended. The caller owns their instances."""
        ended_builds = [build for build in self.of(digest) if build.done.is_set()]
        with self._lock:
            ended_builds = [build for build in ended_builds if build in self._builds]
            self._builds = [build for build in self._builds if build not in ended_builds]
        return ended_builds

    def cancel(self, digest: str | None = None) -> None:
        """Ends the builds of a card, by default all, without waiting, and frees their results."""
        instances = []
        with self._lock:
            for build in list(self._builds):
                if digest in (None, build.card.digest):
                    self._builds.remove(build)
                    build.cancel.set()
                    if build.done.is_set() and build.instance is not None:
                        instances.append(build.instance)
        for instance in instances:
            instance.unload()


def _announce(build: DeviceBuild, *, is_left_running: bool) -> None:
    if build.is_announced:
        return
    if is_left_running:
        build.is_announced = True
        log.warning("%s; the CPU or a peer analyses meanwhile, if it can", build)
    elif time.monotonic() - build.busy_since_s > _ANNOUNCE_AFTER_S:
        build.is_announced = True
        log.info("%s", build)
