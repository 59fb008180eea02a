"""Maps the scheduler's job numbers to requests, and gathers the outcomes of split requests."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable

from edgesdk.runtime.execution.request import Outcome, Request, Runnable, runnable_of


class JobTable:
    """Holds the requests of the jobs that wait in a scheduler. Not thread-safe: its owner holds the
    scheduler's lock.

    *executed* counts the requests that ran, and *received* those of them that came from peers.
    """

    def __init__(self) -> None:
        self.executed = self.received = 0
        self._requests: dict[int, tuple[Request, ...]] = {}
        self._last = 0

    def __len__(self) -> int:
        return len(self._requests)

    def add(self, requests: tuple[Request, ...]) -> int:
        """Stores the requests of one job and returns its number."""
        self._last += 1
        self._requests[self._last] = requests
        return self._last

    def take(self, jobs: Iterable[int]) -> list[Request]:
        """Removes *jobs* and returns their requests."""
        return [request for job in jobs for request in self._requests.pop(job)]

    def drop(self, drops: list[tuple[int, str]]) -> list[Outcome]:
        """Removes jobs, each given with its reason. Returns the outcomes as :meth:`gather` does."""
        return self.gather(
            [Outcome(r, dropped=reason) for job, reason in drops for r in self._requests.pop(job)]
        )

    def has_model(self, model: Runnable) -> bool:
        """Returns whether a job of *model* is waiting."""
        return any(job[0].model is model for job in self._requests.values())

    def earliest_due(self, count: int) -> list[Request]:
        """Returns the requests of the *count* jobs with the earliest deadlines."""
        jobs = heapq.nsmallest(count, self._requests.values(), key=lambda job: job[0].deadline_ns)
        return [request for job in jobs for request in job]

    def work(self) -> Counter[tuple[Runnable, int]]:
        """Returns how many jobs of each model and size are waiting."""
        return Counter(
            (runnable_of(job[0]), sum(len(request.images) for request in job))
            for job in self._requests.values()
        )

    def gather(self, outcomes: list[Outcome]) -> list[Outcome]:
        """Returns the outcomes of the requests that *outcomes* complete, and counts them."""
        completed: list[Outcome] = []
        for outcome in outcomes:
            request = outcome.request
            assert request is not None
            ended: Outcome | None = outcome
            if request.split is not None:
                gathering, first = request.split
                ended = gathering.add(outcome, first)
            if ended is not None:
                completed.append(ended)
                if ended.dropped is None:
                    self.executed += 1
                    self.received += bool(request.origin)
        return completed
