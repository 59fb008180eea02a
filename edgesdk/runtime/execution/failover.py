"""Runs batches on a node's devices, with failover and recovery.

If a device disappears, hangs or fails, its batch is retried on the next best device. The failed
device gets no work until an automatic test inference succeeds on it.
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
from edgesdk.runtime.execution.batch import InferredBatch, detach, infer_batch, run_batch
from edgesdk.runtime.execution.request import (
    Outcome,
    Request,
    Runnable,
    batch_sizes,
    is_gone,
    runnable_of,
)
from edgesdk.support.backoff import Backoff

if TYPE_CHECKING:
    from edgesdk.core.sched import Batch

log = logging.getLogger(__name__)

# A device is considered faulty after this many consecutive batches fail on it but succeed on
# another.
_FAILURES = 3
_HANG_MARGIN_NS = 500_000_000
_FIRST_RETRY_S, _MAX_RETRY_S = 0.2, 10.0
_MEMORY_NS = 2_000_000_000


@dataclass(eq=False)
class DeviceState:
    """Holds the state of an executor's device.

    *lost* is the error that took it out of service, or None while it works. *last_loss* remains
    after recovery. *executed* counts requests.
    """

    name: str
    lanes: tuple[int, ...]
    lost: BackendError | None = None
    last_loss: BackendError | None = None
    failures: int = 0
    executed: int = 0


class BusyShare:
    """Measures utilisation from 0 to 1, as a moving average over 2 s. Not thread-safe."""

    def __init__(self) -> None:
        self._share = 0.0
        self._at_ns = 0

    def advance(self, now_ns: int, busy: float) -> float:
        """Returns the average up to *now_ns*; *busy* is the utilisation since the last call."""
        decay = math.exp(min(0, self._at_ns - now_ns) / _MEMORY_NS)
        self._share = decay * self._share + (1.0 - decay) * busy
        self._at_ns = now_ns
        return self._share


@dataclass(eq=False)
class ActiveBatch:
    """Describes a batch that started on *device* at *now_ns*.

    It counts as hung after *limit_ns*: eight times its expected duration plus half a second.
    """

    batch: Batch
    requests: Sequence[Request]
    device: DeviceState
    now_ns: InitVar[int]
    limit_ns: int = 0

    def __post_init__(self, now_ns: int) -> None:
        self.limit_ns = now_ns + 8 * max(0, self.batch.ends_ns - now_ns) + _HANG_MARGIN_NS


def _is_fault(error: BaseException | None) -> bool:
    return isinstance(error, BackendError) and not isinstance(error, Cancelled | InputMismatch)


class Failover:
    """Runs batches on the devices of one executor. Thread-safe.

    *changed* is called, without locks held, with a device that was lost or has recovered.
    """

    def __init__(self, changed: Callable[[DeviceState], None]) -> None:
        self.devices: dict[str, DeviceState] = {}
        self._changed = changed
        self._instances: dict[Runnable, dict[str, Runnable]] = {}
        self._lock = threading.Lock()
        self._stopping = threading.Event()

    def register(self, model: Runnable, instances: Sequence[Runnable]) -> None:
        """Records the instance of *model* that each device runs."""
        self._instances[model] = {instance.runs_on: instance for instance in instances}

    def forget(self, model: Runnable) -> None:
        self._instances.pop(model, None)

    def costs_ns(self, model: Runnable) -> dict[int, list[int]]:
        """Returns the initial costs of 1, 2, ... items of *model* by lane, fastest working device
        first.
        """
        lane_costs = []
        for name, instance in self._instances[model].items():
            item_costs = [
                sum(instance.costs_ns[size - 1] for size in batch_sizes(items, instance.max_batch))
                for items in range(1, model.max_batch + 1)
            ]
            device = self.devices[name]
            lane_costs += [(device.lost is not None, item_costs, lane) for lane in device.lanes]
        return {lane: item_costs for _, item_costs, lane in sorted(lane_costs)}

    def run(
        self, requests: Sequence[Request], device: DeviceState
    ) -> tuple[InferredBatch | list[Outcome], bool]:
        """Runs *requests* as one batch on *device*, and retries failures on the next best device.

        Returns the batch, or after a failure the final outcomes, and whether *device* completed
        it without a fault.
        """
        model = runnable_of(requests[0])
        instances = self._instances[model]
        if len(instances) > 1:
            for request in requests:
                detach(request, model)
        outcomes: InferredBatch | list[Outcome]
        if device.lost is None:
            outcomes = infer_batch(requests, instances.get(device.name, instances[model.runs_on]))
        else:  # this model has no other device
            outcomes = [Outcome(request, error=device.lost) for request in requests]
        if isinstance(outcomes, InferredBatch):
            device.executed += len(requests)
            device.failures = 0
            return outcomes, True
        device.executed += sum(outcome.values is not None for outcome in outcomes)
        failed = [outcome for outcome in outcomes if _is_fault(outcome.error)]
        if not failed:
            device.failures = 0
            return outcomes, True
        error = failed[0].error
        assert isinstance(error, BackendError)
        retried = self.second_try([o.request for o in failed if o.request], device)
        device.failures += 1
        worked = any(outcome.values is not None for outcome in retried)
        if is_gone(error) or (worked and device.failures >= _FAILURES):
            self.lose(device, error)
        return [o for o in outcomes if o not in failed] + (retried or failed), False

    def second_try(self, requests: Sequence[Request], lost: DeviceState) -> list[Outcome]:
        """Runs *requests* on the fastest device other than *lost*. Returns no outcomes if there is
        none.
        """
        instances = self._instances[runnable_of(requests[0])]
        others = [
            instance
            for name, instance in instances.items()
            if name != lost.name and self.devices[name].lost is None
        ]
        if not others:
            return []
        now = time.monotonic_ns()
        late = [request for request in requests if request.deadline_ns <= now]
        in_time = [request for request in requests if request.deadline_ns > now]
        outcomes = [Outcome(request, dropped="deadline") for request in late]
        if in_time:
            outcomes += run_batch(in_time, min(others, key=lambda instance: instance.costs_ns[0]))
        return outcomes

    def lose(self, device: DeviceState, error: BackendError) -> None:
        """Takes *device* out of service until it responds again."""
        with self._lock:
            if device.lost is not None or self._stopping.is_set():
                return
            device.lost = device.last_loss = error
        others = [d.name for d in self.devices.values() if d.lost is None]
        work = f"failing over to {', '.join(others)}" if others else "no other device can take over"
        log.warning("device %s is lost: %s; %s until it recovers", device.name, error, work)
        self._changed(device)
        name = f"return-{device.name}"
        threading.Thread(target=self._await_return, args=(device,), name=name, daemon=True).start()

    def hung(self, active: ActiveBatch) -> list[Outcome]:
        """Abandons a hung batch, and returns the outcomes of retrying it on another device."""
        device = active.device
        error = DeviceLost(f"{device.name} does not respond", device=device.name)
        self.lose(device, error)
        # Retry with copies: the hung thread may still read the original requests.
        requests = [replace(request) for request in active.requests]
        retried = self.second_try(requests, device)
        if not retried:
            retried = [Outcome(request, error=error) for request in requests]
        own = dict(zip(map(id, requests), active.requests, strict=True))
        return [replace(outcome, request=own[id(outcome.request)]) for outcome in retried]

    def stop(self) -> None:
        self._stopping.set()

    def _await_return(self, device: DeviceState) -> None:
        start_s = time.monotonic()
        backoff = Backoff(first=_FIRST_RETRY_S, cap=_MAX_RETRY_S)
        while not self._stopping.wait(backoff.next()):
            try:
                for instances in list(self._instances.values()):
                    if device.name in instances:
                        instances[device.name].revive()
            except EdgeError as error:
                log.debug("device %s has not recovered: %s", device.name, error)
                continue
            except Exception:
                log.exception("device %s cannot be probed", device.name)
                continue
            log.warning("device %s recovered after %.1f s", device.name, time.monotonic() - start_s)
            device.lost, device.failures = None, 0
            self._changed(device)
            return
