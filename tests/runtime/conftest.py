"""Nothing of these tests lands outside their own folders, or stays in shared memory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import wait_for


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing of a test lands in the user's home, and runtimes are small."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture(autouse=True)
def shared_memory_is_left_clean() -> Iterator[None]:
    def own_segments() -> set[str]:
        return {name for name in os.listdir("/dev/shm") if f"agent-{os.getpid()}-" in name}

    # An earlier test's leak has been reported, and must not make each later test wait too.
    leaked_before = own_segments()
    yield
    # A node that was stopped has two seconds; on a busy machine its cameras may end after it.
    wait_for(lambda: own_segments() <= leaked_before, "the end of all rings")
