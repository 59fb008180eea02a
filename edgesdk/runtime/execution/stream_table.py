"""Gives an executor's streams keys that stay valid when they move to another model.

A *stream* is the scheduler's queue for the requests of one operator on one camera.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

from edgesdk.core.sched import Scheduler
from edgesdk.errors import AdmissionRefused, UsageError


class _Stream(NamedTuple):
    scheduler_number: int
    app: int
    model: int
    options: dict[str, int]
    """The keyword arguments of :meth:`Scheduler.add_stream`."""


class StreamTable:
    """Holds the streams of *scheduler*, in which a stream cannot change its model.

    Not thread-safe: its owner holds the scheduler's lock.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._streams: dict[int, _Stream] = {}
        self._keys = itertools.count()

    def add(self, app: int, model: int, **options: int) -> int:
        """Adds a stream with the *options* of :meth:`Scheduler.add_stream`, and returns its key."""
        number = self._scheduler.add_stream(app, model, **options)
        key = next(self._keys)
        self._streams[key] = _Stream(number, app, model, options)
        return key

    def scheduler_number(self, key: int) -> int:
        """Returns the scheduler's number of a stream. Raises UsageError if it was removed."""
        if key not in self._streams:
            raise UsageError(f"stream {key} does not exist")
        return self._streams[key].scheduler_number

    def remove(self, key: int) -> None:
        self._scheduler.remove_stream(self.scheduler_number(key))
        del self._streams[key]

    def move(self, old_model: int, new_model: int) -> list[int]:
        """Moves all streams of *old_model* to *new_model*.

        Returns their queued jobs, oldest first, to be submitted again. These come from the
        scheduler's drops, so the caller must have taken all earlier drops.
        """
        streams = {
            key: stream for key, stream in self._streams.items() if stream.model == old_model
        }
        for stream in streams.values():
            self._scheduler.remove_stream(stream.scheduler_number)
        jobs = sorted(job for job, _ in self._scheduler.drops())

        for key, stream in streams.items():
            number = self._add_again(stream, new_model)
            self._streams[key] = _Stream(number, stream.app, new_model, stream.options)
        return jobs

    def _add_again(self, stream: _Stream, model: int) -> int:
        """Adds *stream* to the scheduler for *model*, even if the costs now exceed its deadline."""
        try:
            return self._scheduler.add_stream(stream.app, model, **stream.options)
        except AdmissionRefused as error:
            relaxed_options = stream.options | {"deadline_ns": error.needed_ns}
            return self._scheduler.add_stream(stream.app, model, **relaxed_options)
