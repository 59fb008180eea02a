"""Runs batches on the devices of a node: second tries, and devices that come back.

A device that vanishes, hangs or fails costs its batch a second try on the next best one. It gets no
more work until a test inference succeeds on it again, which is tried by itself.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass, replace
from typing import TYPE_CHECKING

from edgesdk.errors import BackendError, Cancelled, DeviceLost, EdgeError, InputMismatch
from edgesdk.log import ThrottledLogger
from edgesdk.models.preprocess import ResizedImage
from edgesdk.runtime.request import (
    Outcome,
    Request,
    Runnable,
    SerialBatch,
    Times,
    batch_sizes,
    is_gone,
    runnable_of,
)

if TYPE_CHECKING:
    from edgesdk.core.sched import Batch

log = logging.getLogger(__name__)
_seldom = ThrottledLogger(log)

# So many batches in succession that fail on one device and not on another are the device's fault.
_FAILURES = 3
_PATIENCE_NS = 500_000_000
_FIRST_LOOK_S, _LAST_LOOK_S = 0.2, 10.0
_MEMORY_NS = 2_000_000_000


@dataclass(eq=False)
class DeviceState:
    """Describes a device of an executor. *lost* says why it gets no work; None while it does.
    *last_loss* stays when it is back. *executed* counts requests."""

    name: str
    lanes: tuple[int, ...]
    lost: BackendError | None = None
    last_loss: BackendError | None = None
    failures: int = 0
    executed: int = 0


class BusyShare:
    """Measures how busy devices are, 0 to 1; older times weigh less (2 s). Not thread-safe."""

    def __init__(self) -> None:
        self._share = 0.0
        self._at_ns = 0

    def advance(self, now_ns: int, busy: float) -> float:
        """Returns the share up to *now_ns*; *busy* is the one since the last call."""
        past = math.exp(min(0, self._at_ns - now_ns) / _MEMORY_NS)
        self._share = past * self._share + (1.0 - past) * busy
        self._at_ns = now_ns
        return self._share


@dataclass(eq=False)
class ActiveBatch:
    """Describes a batch at work on *device* since *now_ns*. It may take eight times what is
    expected, and half a second: beyond *limit_ns* it hangs."""

    batch: Batch
    requests: Sequence[Request]
    device: DeviceState
    now_ns: InitVar[int]
    limit_ns: int = 0

    def __post_init__(self, now_ns: int) -> None:
        self.limit_ns = now_ns + 8 * max(0, self.batch.ends_ns - now_ns) + _PATIENCE_NS


def run_batch(requests: Sequence[Request], model: Runnable) -> list[Outcome]:
    """Runs *requests* as one batch, on *model*, an instance of what they ask for.

    Where that fails, runs each alone: one bad frame must not fail its neighbours.
    """
    started = time.monotonic_ns()
    try:
        return _run_together(requests, model, started)
    except Exception as error:
        if is_gone(error):
            return [Outcome(request, error=error) for request in requests]
        if len(requests) > 1:
            return [outcome for request in requests for outcome in run_batch([request], model)]
        if isinstance(error, Cancelled):
            return [Outcome(requests[0], dropped="shutdown")]
        if not isinstance(error, EdgeError):
            _seldom.warn("inference failed", error, started)
        took = time.monotonic_ns() - started
        times = Times(queue=started - requests[0].submitted_ns, infer=took)
        return [Outcome(requests[0], error=error, times=times, batch_ns=took)]


def _run_together(requests: Sequence[Request], model: Runnable, started: int) -> list[Outcome]:
    execution = None if model is requests[0].model else model.execution()
    counts = [len(request.pictures) for request in requests]
    if len(requests) > 1:
        for request in requests:  # each may have to run alone, and the ring needs its slots
            request.pictures = model.shrink(request.pictures)
    inputs, geometries = model.encode(
        [p for request in requests for p in request.pictures],
        exact=any(request.exact for request in requests),
    )
    if len(requests) == 1 and not isinstance(requests[0].pictures[0], ResizedImage):
        # The pixels are not needed any more: from here their slot in the ring is free.
        requests[0].pictures = ()
    encoded = time.monotonic_ns()
    outputs = model.infer(inputs, max(request.submitted_ns for request in requests))
    inferred = time.monotonic_ns()
    decoded = {
        options: model.decode(outputs, geometries, options)
        for options in {request.options for request in requests}
    }
    ended = time.monotonic_ns()
    outcomes = []
    first, took = 0, ended - started
    for request, count in zip(requests, counts, strict=True):
        values = decoded[request.options][first : first + count]
        first += count
        share = count / sum(counts) if isinstance(inputs, SerialBatch) else 1
        times = Times(
            queue=started - request.submitted_ns + int((1 - share) * took),
            prepare=int(share * (encoded - started)),
            infer=int(share * (inferred - encoded)),
            decode=int(share * (ended - inferred)),
        )
        outcomes.append(Outcome(request, values, times=times, execution=execution, batch_ns=took))
    return outcomes


def _is_fault(error: BaseException | None) -> bool:
    return isinstance(error, BackendError) and not isinstance(error, Cancelled | InputMismatch)


class Failover:
    """Runs batches on the devices of one executor. Thread-safe.

    *changed* is called, without locks held, with a device that was lost or has returned.
    """

    def __init__(self, changed: Callable[[DeviceState], None]) -> None:
        self.devices: dict[str, DeviceState] = {}
        self._changed = changed
        self._instances: dict[Runnable, dict[str, Runnable]] = {}
        self._lock = threading.Lock()
        self._stopping = threading.Event()

    def know(self, model: Runnable, instances: Sequence[Runnable]) -> None:
        """Notes which instance of *model* each device runs."""
        self._instances[model] = {one.runs_on: one for one in instances}

    def forget(self, model: Runnable) -> None:
        self._instances.pop(model, None)

    def costs_ns(self, model: Runnable) -> dict[int, list[int]]:
        """Returns by lane what 1, 2, ... items of *model* take at first; the quickest device that
        works comes first."""
        found = []
        for name, one in self._instances[model].items():
            each = [
                sum(one.costs_ns[size - 1] for size in batch_sizes(items, one.max_batch))
                for items in range(1, model.max_batch + 1)
            ]
            device = self.devices[name]
            found += [(device.lost is not None, each, lane) for lane in device.lanes]
        return {lane: each for _, each, lane in sorted(found)}

    def run(self, requests: Sequence[Request], device: DeviceState) -> tuple[list[Outcome], bool]:
        """Runs *requests* as one batch on *device*, and what fails there on the next best one.

        Returns the outcomes, and whether the device did all of it.
        """
        model = runnable_of(requests[0])
        every = self._instances[model]
        if len(every) > 1:
            for request in requests:  # a second try needs pictures, and the ring its slots
                request.pictures = model.shrink(request.pictures)
        if device.lost is None:
            outcomes = run_batch(requests, every.get(device.name, every[model.runs_on]))
        else:  # the only one of this model
            outcomes = [Outcome(request, error=device.lost) for request in requests]
        device.executed += sum(outcome.values is not None for outcome in outcomes)
        failed = [outcome for outcome in outcomes if _is_fault(outcome.error)]
        if not failed:
            device.failures = 0
            return outcomes, True
        error = failed[0].error
        assert isinstance(error, BackendError)
        again = self.second_try([o.request for o in failed if o.request], device)
        device.failures += 1
        worked = any(outcome.values is not None for outcome in again)
        if is_gone(error) or (worked and device.failures >= _FAILURES):
            self.lose(device, error)
        return [o for o in outcomes if o not in failed] + (again or failed), False

    def second_try(self, requests: Sequence[Request], lost: DeviceState) -> list[Outcome]:
        """Runs *requests* on the quickest device but *lost*; where there is none, returns
        nothing."""
        every = self._instances[runnable_of(requests[0])]
        others = [
            one
            for name, one in every.items()
            if name != lost.name and self.devices[name].lost is None
        ]
        if not others:
            return []
        now = time.monotonic_ns()
        late = [request for request in requests if request.deadline_ns <= now]
        left = [request for request in requests if request.deadline_ns > now]
        outcomes = [Outcome(request, dropped="deadline") for request in late]
        if left:
            outcomes += run_batch(left, min(others, key=lambda one: one.costs_ns[0]))
        return outcomes

    def lose(self, device: DeviceState, error: BackendError) -> None:
        """Gives *device* no more work until it answers again."""
        with self._lock:
            if device.lost is not None or self._stopping.is_set():
                return
            device.lost = device.last_loss = error
        others = [d.name for d in self.devices.values() if d.lost is None]
        work = f"{', '.join(others)} does its work" if others else "nothing else can do its work"
        log.warning("device %s is lost: %s; %s until it is back", device.name, error, work)
        self._changed(device)
        name = f"return-{device.name}"
        threading.Thread(target=self._await_return, args=(device,), name=name, daemon=True).start()

    def hung(self, active: ActiveBatch) -> list[Outcome]:
        """Gives up a batch that does not return; returns its outcomes from another device."""
        device = active.device
        error = DeviceLost(f"{device.name} does not answer", device=device.name)
        self.lose(device, error)
        # The hanging thread may still look at the requests that it was given.
        requests = [replace(request) for request in active.requests]
        again = self.second_try(requests, device)
        if not again:
            again = [Outcome(request, error=error) for request in requests]
        own = dict(zip(map(id, requests), active.requests, strict=True))
        return [replace(outcome, request=own[id(outcome.request)]) for outcome in again]

    def stop(self) -> None:
        self._stopping.set()

    def _await_return(self, device: DeviceState) -> None:
        began, wait = time.monotonic(), _FIRST_LOOK_S
        while not self._stopping.wait(wait):
            wait = min(2 * wait, _LAST_LOOK_S)
            try:
                for every in list(self._instances.values()):
                    if device.name in every:
                        every[device.name].revive()
            except EdgeError as error:
                log.debug("device %s is not back: %s", device.name, error)
                continue
            except Exception:
                log.exception("device %s cannot be tried", device.name)
                continue
            log.warning("device %s is back after %.1f s", device.name, time.monotonic() - began)
            device.lost, device.failures = None, 0
            self._changed(device)
            return
