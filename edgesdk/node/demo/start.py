"""Prepares the demo's models and videos, and starts its nodes."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.node.demo.cluster import THREADS, DemoCluster
from edgesdk.node.demo.scenes import FPS, MODEL, SCENES, film

log = logging.getLogger(__name__)

Tell = Callable[[str, "float | None"], None]
_READY_S = 240.0  # the first run compiles the detector, on four nodes at once


def start_demo(cluster: DemoCluster, seconds: float, tell: Tell, cancel: threading.Event) -> None:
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

    def progress(what: str, done: int, total: int | None) -> None:
        if cancel.is_set():
            raise Cancelled("stopped while fetching")
        tell(f"fetching {what}", done / total if total else None)

    registry = ModelRegistry(cluster.cache)
    obtained = registry.obtain(DEFAULT_DETECTOR, progress, fallback=MODEL)
    if obtained.fallback:
        log.warning("%s", obtained.fallback)
    card = obtained.card
    cluster.model = card.name
    videos = [registry.asset(scene.asset, progress) for scene in SCENES]
    sessions = open_sessions(registry, NodeConfig(threads=THREADS))
    tell("compiling the detector (first run only) and preparing the videos", None)
    with ThreadPoolExecutor(2) as pool:
        works = [pool.submit(partial(sessions.load, card, cancel=cancel))]
        for agent, video in zip(cluster.agents, videos, strict=True):
            cut = partial(film, agent.scene, video)
            works += [
                pool.submit(cut, agent.folder / "still.mp4", 1 / FPS, still=True),  # type: ignore[arg-type]
                pool.submit(cut, agent.folder / "scene.mp4", seconds, sparse=True),  # type: ignore[arg-type]
            ]
        for work in works:
            work.result()
    sessions.close()
    cluster.start()
    _await_members(cluster, tell, cancel)


def _await_members(cluster: DemoCluster, tell: Tell, cancel: threading.Event) -> None:
    """Returns once every agent has received a frame and is connected to all others."""
    wanted = len(cluster.agents)
    end = time.monotonic() + _READY_S
    while True:
        if cancel.wait(0.05):
            raise Cancelled("stopped before the first frame")
        cluster.poll()
        members = [cluster.newest[name] for name in cluster.reachable]
        ready = sum(
            len(member.links) >= wanted - 1 and any(stream.captured for stream in member.streams)
            for member in members
        )
        tell(f"starting {wanted} nodes", ready / wanted)
        if ready == wanted:
            return
        for agent in cluster.watch():
            last = agent.process.last_line() or "its log is empty"
            raise EdgeError(f"node {agent.scene.name} {agent.deaths[-1]}: {last}")
        if time.monotonic() > end:
            seen = ", ".join(f"{member.node} has {len(member.links)} peers" for member in members)
            raise EdgeError(
                f"the nodes did not find each other within {_READY_S:.0f} s "
                f"({seen or 'none ran'}); discovery uses multicast on loopback: run edgesdk "
                "doctor to check it"
            )
