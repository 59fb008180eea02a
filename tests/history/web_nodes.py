"""A cluster on loopback whose nodes have web UIs, and a history that was recorded a day ago."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx

from edgesdk import RunningNode, start_node
from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import parse_config
from edgesdk.history.corrections.report import (
    ChangedEvent,
    CorrectionReport,
    StoredReport,
    write_report,
)
from edgesdk.support.listen import free_port
from tests.history.scenes import record, store_tracks
from tests.history.stored import DAY, HOUR, SECOND
from tests.waiting import PATIENCE, wait_for

START = (time.time_ns() - DAY) // HOUR * HOUR + HOUR // 2
TITLE = "=Front <b>door</b>"
ZONE = '=Café "<i>A</i>" & 1'
_NORTH = f"""history.path = "north"
    cameras.door = {{ uri = "synthetic:", title = "{TITLE}" }}
    cameras.hall = {{ uri = "synthetic:", frames = "site" }}
    cameras.safe = {{ uri = "synthetic:", frames = "node" }}"""
_FAR = 'history.path = "far"\ncameras.yard.uri = "synthetic:"'


def store_visit(
    camera: Path, second: int, label: str, codec: str = "libx264", zones: Sequence[str] = ()
) -> None:
    """Stores a track of two seconds with its video. It is inside all *zones*."""
    start_ns = START + second * SECOND
    record(camera, start_ns, 2, codec)
    frames = [(start_ns + n * 2 * 10**8, {second + 1: label}) for n in range(10)]
    inside = {"type": "zone_count", "now": 1, "total": 1, "inside": [second + 1]}
    store_tracks(camera, frames, extra={at: dict.fromkeys(zones, inside) for at, _ in frames})


def mark_of(event: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """Returns the request that marks a listed *event* as wrong, with other *fields*."""
    names = "camera", "app", "output", "label", "track", "start_us"
    return {name: event[name] for name in names} | {"verdict": "wrong"} | fields


def store_report(state: Path, camera: str, **fields: Any) -> None:
    """Stores a mock report of learning, in which the first visit vanishes."""
    change = ChangedEvent(change="vanishes", label="person", utc_ns=START, box=(0, 0.3, 0.3, 0.7))
    report = CorrectionReport(
        created_ns=time.time_ns(), marks=8, corrected_marks=7, changes=[change], **fields
    )
    stored = StoredReport(model="mock", card_digest="", report=report, outcome="refused")
    write_report(state, camera, stored)


class WebNodes(ExitStack):
    """north has the cameras; south, at the same site, has no history; far is at another site."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder, self.authority = folder, Authority.create(folder / "site")
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in ("north", "south", "far")}
        self.urls = {name: f"http://127.0.0.1:{free_port()}" for name in self.addresses}
        self.running: dict[str, ExitStack] = {}
        self.nodes: dict[str, RunningNode] = {}

    def start(self) -> None:
        """Starts the nodes that are not running, and returns once each lists all histories."""
        for name, more in (("north", _NORTH), ("south", ""), ("far", _FAR)):
            if name in self.running:
                continue
            if name not in self.nodes:
                self.authority.add(name)
            text = f"""node = {{ name = "{name}", state = "{name}-state" }}
                web.listen = "{self.urls[name].removeprefix("http://")}"
                {more}
                [cluster]
                bundle = "site/{name}.bundle"
                listen = "{self.addresses[name]}"
                seeds = {[self.addresses[other] for other in self.running]}
                site = "{"annex" if name == "far" else "main"}"
                discovery = false"""
            self.running[name] = self.enter_context(ExitStack())
            node = start_node(parse_config(text, directory=self.folder))
            self.nodes[name] = self.running[name].enter_context(node)
        for name in self.running:
            wait_for(lambda name=name: self._nodes(name) == ["far", "north"], every=0.1)

    @contextmanager
    def without(self, name: str) -> Iterator[None]:
        """Stops a node for the block, and starts it again for the tests that share it."""
        self.running.pop(name).close()
        try:
            yield
        finally:
            self.start()

    def client(self, name: str) -> httpx.Client:
        return self.enter_context(httpx.Client(base_url=self.urls[name], timeout=PATIENCE))

    def _nodes(self, name: str) -> list[str]:
        return httpx.get(f"{self.urls[name]}/past/events?to=0", timeout=PATIENCE).json()["nodes"]
