"""Gives an executor's streams numbers that stay valid when they move to another model."""

from __future__ import annotations

import itertools
from typing import NamedTuple

from edgesdk.core.sched import Scheduler
from edgesdk.errors import AdmissionRefused, UsageError


class _Stream(NamedTuple):
    number: int  # in the scheduler
    app: int
    model: int
    terms: dict[str, int]


class StreamTable:
    """Holds the streams of *scheduler*, in which a stream cannot change its model. Not thread-safe:
    its owner holds the scheduler's lock."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._streams: dict[int, _Stream] = {}
        self._keys = itertools.count()

    def add(self, app: int, model: int, **terms: int) -> int:
        """Adds a stream with the *terms* of :meth:`Scheduler.add_stream`, and returns its key."""
        number, key = self._scheduler.add_stream(app, model, **terms), next(self._keys)
        self._streams[key] = _Stream(number, app, model, terms)
        return key

    def number(self, key: int) -> int:
        """Returns the scheduler's number of a stream. Raises UsageError if it was removed."""
        if key not in self._streams:
            raise UsageError(f"stream {key} does not exist")
        return self._streams[key].number

    def remove(self, key: int) -> None:
        self._scheduler.remove_stream(self.number(key))
        del self._streams[key]

    def move(self, old_model: int, new_model: int) -> list[int]:
        """Moves all streams of *old_model*, and returns their queued jobs, oldest first, to be
        submitted again. Take the scheduler's earlier drops first."""
        moving = {key: stream for key, stream in self._streams.items() if stream.model == old_model}
        for stream in moving.values():
            self._scheduler.remove_stream(stream.number)
        jobs = sorted(job for job, _ in self._scheduler.drops())
        for key, (_, app, _, terms) in moving.items():
            try:
                number = self._scheduler.add_stream(app, new_model, **terms)
            except AdmissionRefused as error:  # it stays admitted, though estimates have risen
                relaxed = terms | {"deadline_ns": error.needed_ns}
                number = self._scheduler.add_stream(app, new_model, **relaxed)
            self._streams[key] = _Stream(number, app, new_model, terms)
        return jobs
