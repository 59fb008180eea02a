"""The interface of machine providers: existing nodes, local processes, clouds, Kubernetes."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol, runtime_checkable

from edgesdk.support.backoff import Backoff

Ask = Callable[[tuple[str, int], str, Any], Any]
"""Sends (address, verb, body) and returns the response, or raises EdgeError. Must be thread-safe.
"""


@dataclass(frozen=True, slots=True)
class Host:
    """A machine with an agent. *address* is its control port, or None while unknown.

    *state* is ``booting`` until its agent responds, then ``ready``. It is ``leaving`` while its
    agent still runs but must hand over its streams, and ``gone`` once the machine is known to have
    died or been terminated externally. *reason* says why it is not ready.

    ends_s: when a leaving machine stops, on the monotonic clock.
    boot_limit_s: how long it may boot, if the provider knows better than the fleet's default.
    """

    id: str
    kind: str
    state: Literal["booting", "ready", "leaving", "gone"]
    address: tuple[str, int] | None = None
    reason: str = ""
    ends_s: float = math.inf
    boot_limit_s: float | None = None

    @property
    def live_address(self) -> tuple[str, int] | None:
        """Returns the address if an agent is expected to respond there."""
        return self.address if self.state in ("ready", "leaving") else None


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


@runtime_checkable
class WatchedProvider(Provider, Protocol):
    """A provider that follows its machines in the background, and whose fleet outlives restarts."""

    changed: threading.Event
    """Set when a machine changes its state. The caller clears it."""

    def check_applications(self, addresses: Iterable[str]) -> None:
        """Raises UsageError for an application that cannot run on its machines."""

    def wait_until_stopped(self, within_s: float) -> bool:
        """Waits until nothing is left of the stopped machines; False after the timeout."""


class LaunchBackoff:
    """Exponential backoff per machine type after failed launches.

    The delay starts at 1 s and doubles up to 60 s. *clock* returns seconds. Not thread-safe.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._backoffs: dict[str, Backoff] = {}
        self._retry_at_s: dict[str, float] = {}

    def waits(self, kind: str) -> bool:
        """Returns whether it is too early to try another machine of *kind*."""
        return self._clock() < self._retry_at_s.get(kind, float("-inf"))

    def failed(self, kind: str) -> None:
        backoff = self._backoffs.setdefault(kind, Backoff(first=1.0, cap=60.0))
        self._retry_at_s[kind] = self._clock() + backoff.next()

    def succeeded(self, kind: str) -> None:
        self._backoffs.pop(kind, None)
        self._retry_at_s.pop(kind, None)
