"""The interface of machine providers: existing nodes, local processes and clouds."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from edgesdk.capture.clock import Backoff

Ask = Callable[[tuple[str, int], str, Any], Any]
"""Sends (address, verb, body) and returns the response, or raises EdgeError. Must be thread-safe.
"""


@dataclass(frozen=True, slots=True)
class Host:
    """A machine with an agent. *address* is its control port, or None while unknown.

    *state* is ``booting`` until its agent responds, then ``ready``. It is ``gone`` once the machine
    is known to have died or been terminated externally.
    """

    id: str
    kind: str
    state: Literal["booting", "ready", "gone"]
    address: tuple[str, int] | None = None
    reason: str = ""


class Provider(Protocol):
    """A source of machines. Calls may take seconds and are made by one thread at a time.

    Failures raise ProviderError, which names the provider, the machine and the failed operation.
    """

    name: str
    spends: bool
    """Whether its machines cost money."""
    owns: bool
    """Whether it can start and stop machines."""

    def hosts(self) -> Mapping[str, Host]:
        """Returns the current machines, by id."""

    def start(self, kind: str) -> str:
        """Requests a machine of type *kind*, and returns its id without waiting for it to boot."""

    def stop(self, machine: str) -> None:
        """Terminates the machine. Idempotent."""

    def close(self, within_s: float = 1.6) -> None:
        """Releases this process's resources in bounded time. Cloud instances keep running."""


class LaunchBackoff:
    """Exponential backoff per machine type after failed launches.

    The delay starts at 1 s and doubles up to 60 s. *clock* returns seconds. Not thread-safe.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waits: dict[str, Backoff] = {}
        self._until: dict[str, float] = {}

    def waits(self, kind: str) -> bool:
        """Returns whether it is too early to try another machine of *kind*."""
        return self._clock() < self._until.get(kind, float("-inf"))

    def failed(self, kind: str) -> None:
        wait = self._waits.setdefault(kind, Backoff(lambda: 0.0, first=1.0, cap=60.0))
        self._until[kind] = self._clock() + wait.next()

    def succeeded(self, kind: str) -> None:
        self._waits.pop(kind, None)
        self._until.pop(kind, None)
