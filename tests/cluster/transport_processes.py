"""Nodes as real processes, for tests that kill, freeze and cut them off."""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.support.child import python_command
from tests.waiting import PATIENCE

__all__ = ["NodeProcess", "There"]

_PROGRAM = Path(__file__).with_name("transport_process.py")
# As a worker's command, which tests/preloading.py forks.
_RUN_PROGRAM = f"import runpy; runpy.run_path({str(_PROGRAM)!r}, run_name='__main__')"


@dataclass(frozen=True)
class There:
    """Where a node is said to be."""

    node_id: str
    address: tuple[str, int]


class NodeProcess:
    """A running ``transport_process.py``; *events* are the arrays it has printed."""

    def __init__(
        self,
        bundle: Path,
        host: str = "127.0.0.1",
        port: int = 0,
        *seeds: str,
        inside: Callable[[Sequence[str]], list[str]] = list,
        starts_cold: bool = False,
    ) -> None:
        self.events: list[list[Any]] = []
        self.node_id = bundle.stem
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        command = [sys.executable, str(_PROGRAM)] if starts_cold else python_command(_RUN_PROGRAM)
        words = [*command, str(bundle), host, str(port), *seeds]
        self.process = subprocess.Popen(
            inside(words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self.host, self.port = host, int(self.wait("listening")[1])

    @property
    def seed(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def there(self) -> There:
        return There(self.node_id, (self.host, self.port))

    def wait(self, *words: Any, seconds: float = PATIENCE, times: int = 1) -> list[Any]:
        """The event that starts with *words* for the *times*-th time."""
        deadline = time.monotonic() + seconds
        while True:
            found = [event for event in self.events if event[: len(words)] == list(words)]
            if len(found) >= times:
                return found[times - 1]
            left = deadline - time.monotonic()
            if left <= 0:
                raise AssertionError(f"no {words} within {seconds} s: {self.events}")
            try:
                line = self._lines.get(timeout=left)
            except queue.Empty:
                continue
            self.events.append(json.loads(line))

    def counters(self) -> dict[str, Any]:
        """Its counters; ``held``, ``memory`` and when its ``links`` were opened beside them."""
        self.say("counters")
        before = sum(event[0] == "counters" for event in self.events)
        _, found, held, memory, links = self.wait("counters", times=before + 1)
        return {**found, "held": held, "memory": memory, "links": links}

    def ran(self) -> set[int]:
        """Numbers of the groups that came to be run, as of :meth:`counters`."""
        self.counters()
        return {event[1] for event in self.events if event[0] == "group"}

    def say(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def signal(self, number: int) -> None:
        os.kill(self.process.pid, number)

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line)
