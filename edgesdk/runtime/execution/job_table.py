"""Maps the scheduler's job numbers to requests, and gathers the outcomes of split requests."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable
from itertools import chain

from edgesdk.runtime.execution.request import Outcome, Request, Runnable, runnable_of


class JobTable:
    """Holds the requests of the jobs that wait in a scheduler.

    A job consists of requests, or parts of them, for one model that run in the same batch. Not
    thread-safe: its owner holds the scheduler's lock.

    Attributes:
        executed: The number of requests that have run.
        received: The number of those that came from peers.
    """

    def __init__(self) -> None:
        self.executed = 0
        self.received = 0
        self._requests_by_job: dict[int, tuple[Request, ...]] = {}
        self._last_job = 0

    def __len__(self) -> int:
        return len(self._requests_by_job)

    def add(self, requests: tuple[Request, ...]) -> int:
        """Stores the requests of one job and returns its number."""
        self._last_job += 1
        self._requests_by_job[self._last_job] = requests
        return self._last_job

    def take(self, jobs: Iterable[int]) -> list[Request]:
        """Removes *jobs* and returns their requests."""
        requests: list[Request] = []
        for job in jobs:
            requests.extend(self._requests_by_job.pop(job))
        return requests

    def drop(self, drops: list[tuple[int, str]]) -> list[Outcome]:
        """Removes jobs, each given with its reason. Returns the outcomes as :meth:`gather` does."""
        outcomes = []
        for job, reason in drops:
            for request in self._requests_by_job.pop(job):
                outcomes.append(Outcome(request, dropped=reason))
        return self.gather(outcomes)

    def has_model(self, model: Runnable) -> bool:
        """Returns whether a job of *model* is waiting."""
        return any(requests[0].model is model for requests in self._requests_by_job.values())

    def earliest_due(self, count: int) -> list[Request]:
        """Returns the requests of the *count* jobs with the earliest deadlines."""
        jobs = heapq.nsmallest(
            count, self._requests_by_job.values(), key=lambda requests: requests[0].deadline_ns
        )
        return list(chain.from_iterable(jobs))

    def job_counts(self) -> Counter[tuple[Runnable, int]]:
        """Returns the number of waiting jobs by (model, number of images)."""
        return Counter(
            (runnable_of(requests[0]), sum(len(request.images) for request in requests))
            for requests in self._requests_by_job.values()
        )

    def gather(self, outcomes: list[Outcome]) -> list[Outcome]:
        """Returns the outcomes of the whole requests that *outcomes* complete, and counts them."""
        final_outcomes: list[Outcome] = []
        for outcome in outcomes:
            request = outcome.request
            assert request is not None
            final_outcome: Outcome | None = outcome
            if request.split is not None:
                split_request, first_image = request.split
                final_outcome = split_request.add(outcome, first_image)
            if final_outcome is None:
                continue  # other parts are still pending

            final_outcomes.append(final_outcome)
            if final_outcome.dropped is None:
                self.executed += 1
                if request.origin:
                    self.received += 1
        return final_outcomes
