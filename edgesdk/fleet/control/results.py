"""Fetches the results of jobs from the machines that run them."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path

import msgspec

from edgesdk.errors import EdgeError, PeerError, ProviderError, SinkError
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.interface import Ask, Host, Provider
from edgesdk.runtime.accounting.ledger import key_of, read_tail
from edgesdk.sinks.jobs import ResultBatch
from edgesdk.sinks.jsonl import JsonLinesSink
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import fan_out
from edgesdk.support.problems.script_errors import LAST_ERROR_PREFIX
from edgesdk.support.records import ResultRecord

log = logging.getLogger(__name__)

Keep = Callable[[Sequence[ResultRecord]], None]
"""Stores records durably before it returns, or raises EdgeError."""

_FETCH_INTERVAL_S = 2.0
_FETCH_TIMEOUT_S = 10.0  # for all pending results of one machine
_WRITE_TIMEOUT_S = 30.0
_MAX_STOP_DELAY_S = 600.0  # how long a leaving machine may keep running for its results


class ResultFile:
    """Writes results to the file *path*, with images next to it. Thread-safe.

    Raises SinkError if the file cannot be written.
    """

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        # Results that an earlier manager wrote but did not acknowledge before it exited.
        self._written_keys = read_tail([str(path)]).keys
        self._sink = JsonLinesSink(path)
        self._sink.start()

    def keep(self, records: Sequence[ResultRecord]) -> None:
        """Writes the *records* that are not yet in the file. Raises SinkError."""
        for record in records:
            if key_of(record) not in self._written_keys:
                self._sink.put(record)
        if not self._sink.flush(_WRITE_TIMEOUT_S):
            raise SinkError(f"results are waiting to be written: {self._sink.stats().last_error}")

    def close(self) -> None:
        self._sink.close()


class ResultProvider:
    """A :class:`~edgesdk.fleet.providers.interface.Provider` that also fetches results from
    *source*.

    *jobs* names the applications in the machines' assignments. *keep* receives each result once, or
    again if this process exited before acknowledging it. A machine is terminated after its last
    results are fetched, or after 10 s without them. For one that is leaving, :meth:`stop` raises
    ProviderError instead, as long as it has results and time left.
    """

    def __init__(self, source: Provider, ask: Ask, jobs: Sequence[str], keep: Keep) -> None:
        self.name = source.name
        self.spends = source.spends
        self.owns = source.owns
        self._source = source
        self._ask = ask
        self._jobs = jobs
        self._keep = keep
        self._hosts: Mapping[str, Host] = {}
        self._offsets: dict[tuple[str, str], int] = {}  # of the next result, by machine and job
        self._fetch_locks: dict[str, threading.Lock] = {}
        self._write_lock = threading.Lock()
        self._stop_deadlines_s: dict[str, float] = {}  # until when a stop may be put off
        self._stopped: set[str] = set()  # since the last listing
        self.discarded: dict[tuple[str, str], int] = {}
        """Results discarded for lack of space, by machine and job."""
        self._loop = BackgroundLoop(
            "result collection", self._fetch_all, _FETCH_INTERVAL_S, delay_s=_FETCH_INTERVAL_S
        )
        self._loop.start()

    def hosts(self) -> Mapping[str, Host]:
        self._hosts = self._source.hosts()
        self._stopped = set()
        return self._hosts

    def start(self, kind: str) -> str:
        return self._source.start(kind)

    def stop(self, machine: str) -> None:
        host = self._hosts.get(machine)
        is_fetched = host is None or self.fetch(host, time.monotonic() + _FETCH_TIMEOUT_S)
        if host is not None and host.state == "leaving" and not is_fetched:
            limit_s = self._stop_deadlines_s.setdefault(
                machine, time.monotonic() + _MAX_STOP_DELAY_S
            )
            if time.monotonic() < min(host.ends_s, limit_s):
                raise ProviderError(f"{machine} keeps running until its results have arrived")
        self._stop_deadlines_s.pop(machine, None)
        self._source.stop(machine)
        self._stopped.add(machine)
        if self.owns:
            self._fetch_locks.pop(machine, None)

    def close(self, within_s: float = 1.6) -> None:
        """Fetches the remaining results for up to half of the timeout, then closes the source."""
        end_s = time.monotonic() + within_s
        self._loop.stop()
        for host in self._hosts.values():
            self.fetch(host, end_s - within_s / 2)
        self._source.close(max(0.1, end_s - time.monotonic()))

    def fetch(self, host: Host, until_s: float) -> bool:
        """Fetches the pending results of *host* until *until_s* on the monotonic clock, and
        returns whether none is left to fetch.

        Errors are logged, and the results are fetched on the next call.
        """
        if host.live_address is None or host.id in self._stopped:
            return True
        lock = self._fetch_locks.setdefault(host.id, threading.Lock())
        if not lock.acquire(timeout=max(0.0, until_s - time.monotonic())):
            return False
        try:
            for job in self._jobs:
                while time.monotonic() < until_s and self._fetch_batch(host, job):
                    pass
            return time.monotonic() < until_s
        except PeerError as error:
            log.debug("results of %s: %s", host.id, error)
        except EdgeError as error:
            log.warning("%s", error)
        finally:
            lock.release()
        return False

    def _fetch_batch(self, host: Host, job: str) -> bool:
        """Fetches a batch; returns whether there was anything. Raises EdgeError."""
        assert host.address is not None
        key = host.id, job
        body = {"job": job, "offset": self._offsets.get(key, 0)}
        try:
            answer = self._ask(host.address, "results.read", body)
        except PeerError as error:
            if error.cause == "refused":  # the job never ran on that machine
                return False
            raise

        try:
            batch = msgspec.convert(answer, ResultBatch)
            records = [
                msgspec.msgpack.decode(packed, type=ResultRecord) for packed in batch.records
            ]
        except msgspec.MsgspecError as error:
            raise SinkError(f"{host.id}: malformed results: {error}") from None

        if records:
            with self._write_lock:
                self._keep(records)
        self._offsets[key] = batch.offset
        if batch.discarded > self.discarded.get(key, 0):
            self.discarded[key] = batch.discarded
            log.warning("%s discarded %d results of %s", host.id, batch.discarded, job)
        return bool(records)

    def _fetch_all(self) -> None:
        def fetch(host: Host) -> None:
            if not self._loop.is_stopped:
                self.fetch(host, time.monotonic() + _FETCH_TIMEOUT_S)

        # In parallel, so that a machine that has just died does not hold back the others' results.
        fan_out(fetch, list(self._hosts.values()))


def end_scripts(streams: Iterable[ManagedStream], hosts: Iterable[Host], ask: Ask) -> list[str]:
    """Ends the scripts among *streams* on *hosts*. Returns a line for the log for each that fails
    after its last frame, which no result can show. A machine that does not answer adds none."""
    jobs = {stream.class_name for stream in streams if stream.app.endswith(".py:script")}
    addresses = [host.live_address for host in hosts if host.live_address is not None]
    replies = fan_out(
        lambda call: ask(call[0], "scripts.end", {"job": call[1]}), product(addresses, sorted(jobs))
    )
    return [f"{LAST_ERROR_PREFIX}{error}" for error in replies.answers.values() if error]
