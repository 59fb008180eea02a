"""Prepares the demo's models and videos, and starts its nodes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.node.demo.cluster import THREADS, DemoCluster
from edgesdk.node.demo.scenes import FPS, MODEL, SCENES, write_video
from edgesdk.support.durations import format_count

log = logging.getLogger(__name__)

ShowProgress = Callable[[str, "float | None"], None]
_READY_S = 240.0  # the first run compiles the detector, on four nodes at once


def start_demo(
    cluster: DemoCluster, seconds: float, show_progress: ShowProgress, cancel: threading.Event
) -> None:
    """Prepares and starts the nodes, and returns once they have discovered each other.

    Downloads the detector and videos if they are not cached, compiles the detector once for all
    nodes, and cuts the scenes. Raises EdgeError if a node exits or start-up times out, and
    Cancelled once *cancel* is set.
    """
    from concurrent.futures import ThreadPoolExecutor

    from edgesdk.config import NodeConfig
    from edgesdk.models import ModelRegistry
    from edgesdk.models.requirements import DEFAULT_DETECTOR
    from edgesdk.runtime.models.manager import open_sessions

    def progress(title: str, done: int, total: int | None) -> None:
        if cancel.is_set():
            raise Cancelled("stopped while fetching")
        show_progress(f"fetching {title}", done / total if total else None)

    registry = ModelRegistry(cluster.cache)
    obtained = registry.obtain(DEFAULT_DETECTOR, progress, fallback=MODEL)
    if obtained.fallback:
        log.warning("%s", obtained.fallback)
    card = obtained.card
    cluster.model = card.name

    videos = [registry.asset(scene.asset, progress) for scene in SCENES]
    sessions = open_sessions(registry, NodeConfig(threads=THREADS))
    show_progress("compiling the detector (first run only) and preparing the videos", None)
    with ThreadPoolExecutor(2) as pool:
        tasks = [pool.submit(partial(sessions.load, card, cancel=cancel))]
        for agent, video in zip(cluster.agents, videos, strict=True):
            write_scene = partial(write_video, agent.scene, video)
            tasks += [
                pool.submit(write_scene, agent.folder / "still.mp4", 1 / FPS, frozen=True),  # type: ignore[arg-type]
                pool.submit(write_scene, agent.folder / "scene.mp4", seconds, sparse=True),  # type: ignore[arg-type]
            ]
        for task in tasks:
            task.result()

    sessions.close()
    cluster.start()
    _await_members(cluster, show_progress, cancel)


def _await_members(
    cluster: DemoCluster, show_progress: ShowProgress, cancel: threading.Event
) -> None:
    """Returns once every agent has received a frame and is connected to all others."""
    node_count = len(cluster.agents)
    deadline = time.monotonic() + _READY_S
    while True:
        if cancel.wait(0.05):
            raise Cancelled("stopped before the first frame")
        cluster.poll()
        members = [cluster.newest[name] for name in cluster.reachable]
        ready_count = sum(
            len(member.links) >= node_count - 1
            and any(stream.captured for stream in member.streams)
            for member in members
        )
        show_progress(f"starting {format_count(node_count, 'node')}", ready_count / node_count)
        if ready_count == node_count:
            return

        for agent in cluster.watch():
            last_line = agent.process.last_line() or "its log is empty"
            raise EdgeError(f"node {agent.scene.name} {agent.deaths[-1]}: {last_line}")
        if time.monotonic() > deadline:
            link_counts = ", ".join(
                f"{member.node} has {format_count(len(member.links), 'peer')}" for member in members
            )
            raise EdgeError(
                f"the nodes did not find each other within {_READY_S:.0f} s "
                f"({link_counts or 'none ran'}); discovery uses multicast on loopback: run edgesdk "
                "doctor to check it"
            )
