"""Agents of this machine that end as they start: their last words are told, and one waits."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from edgesdk.errors import ProviderError
from edgesdk.fleet.providers import local
from edgesdk.fleet.providers.interface import Host, LaunchBackoff
from edgesdk.fleet.providers.local import LocalProcesses
from tests.waiting import wait_for


def gone(source: LocalProcesses, name: str) -> Host:
    wait_for(lambda: source.hosts()[name].state == "gone", f"the end of {name}", every=0.05)
    return source.hosts()[name]


@pytest.mark.slow
def test_an_agent_that_exits_at_start_is_reported_with_its_log_and_retried_with_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        monkeypatch.setattr(local, "free_port", lambda: port)
        now = [0.0]
        backoff = LaunchBackoff(lambda: now[0])
        source = LocalProcesses(tmp_path, {"box": 5}, backoff=backoff)
        try:
            first = gone(source, source.start("box"))
            assert "its process exited with code " in first.reason
            assert str(port) in first.reason  # why, in the agent's own words
            with pytest.raises(ProviderError, match="exit before responding"):
                source.start("box")
            now[0] += 1.05  # the first wait is a second
            gone(source, source.start("box"))
            now[0] += 1.05  # the second is longer
            with pytest.raises(ProviderError, match="exit before responding"):
                source.start("box")
        finally:
            source.close()
