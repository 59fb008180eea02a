"""A portal that runs: its website on a free port, and cameras that it serves itself."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from edgesdk.fleet.portal.api import Portal
from edgesdk.fleet.portal.server import run_portal


@dataclass
class RunningPortal:
    parts: Portal
    url: str
    folder: Path

    def client(self, role: str = "") -> httpx.Client:
        """A browser in which somebody with this role has signed in; nobody without one."""
        client = httpx.Client(base_url=self.url, timeout=60)
        if role:
            secret = self.parts.accounts.add(role, role)
            sent = client.post("/api/invitation", json={"invitation": secret, "password": "p" * 10})
            assert sent.status_code == 200
        return client


@pytest.fixture
def portal(tmp_path: Path) -> Iterator[RunningPortal]:
    with run_portal(tmp_path, "127.0.0.1:0") as (parts, url):
        yield RunningPortal(parts, url, tmp_path)
        parts.jobs.close(end_jobs=True)  # they would go on without it


@pytest.fixture
def demo_portal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningPortal]:
    """With the demo's drawn cameras, and open to guests."""
    monkeypatch.setattr("edgesdk.fleet.portal.server.ModelRegistry.asset", _no_film)
    with run_portal(tmp_path, "127.0.0.1:0", demo=True) as (parts, url):
        yield RunningPortal(parts, url, tmp_path)


def _no_film(*_: object) -> Path:
    from edgesdk.errors import NetworkUnavailable

    raise NetworkUnavailable("tests fetch nothing")
