"""Runs batches on a node's devices, and recovers from their failures.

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

from edgesdk.errors import BackendError, Cancelled, DeviceLost, EdgeError, InputMismatch, UsageError
from edgesdk.runtime.execution.batch import InferredBatch, detach, infer_batch, run_batch
from edgesdk.runtime.execution.request import (
    Outcome,
    Request,
    Runnable,
    batch_sizes,
    is_gone,
    may_run,
    runnable_of,
)
from edgesdk.support.backoff import Backoff
from edgesdk.support.time_units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.core.sched import Batch

log = logging.getLogger(__name__)

_MAX_CONSECUTIVE_FAILURES = 3
"""A device is faulty once this many batches in a row have failed on it, and the last of them has
succeeded on another device."""

# A batch is hung after this many times its expected duration, plus the margin.
_HANG_FACTOR = 8
_HANG_MARGIN_NS = 500 * MILLISECOND

# The range of the intervals at which a lost device is tested.
_FIRST_RETRY_S = 0.2
_MAX_RETRY_S = 10.0

_UTILISATION_TIME_CONSTANT_NS = 2 * SECOND


@dataclass(eq=False)
class DeviceState:
    """Holds the state of an executor's device.

    Attributes:
        lanes: The numbers of its lanes: the threads that run its batches, each of which is a device
            to the scheduler.
        lost: The error that took it out of service, or None while it works.
        last_loss: The last such error, which remains after recovery.
        failures: The number of batches in a row that have failed on it.
        executed: The number of requests that it has run.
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
        self._updated_ns = 0

    def advance(self, now_ns: int, busy: float) -> float:
        """Returns the average up to *now_ns*; *busy* is the utilisation since the last call."""
        elapsed_ns = max(0, now_ns - self._updated_ns)
        decay = math.exp(-elapsed_ns / _UTILISATION_TIME_CONSTANT_NS)
        self._share = decay * self._share + (1.0 - decay) * busy
        self._updated_ns = now_ns
        return self._share


@dataclass(eq=False)
class ActiveBatch:
    """Describes a batch that started on *device* at *now_ns*."""

    batch: Batch
    requests: Sequence[Request]
    device: DeviceState
    now_ns: InitVar[int]
    hung_after_ns: int = 0
    """The time after which it counts as hung."""
    can_be_followed: bool = False
    """Whether the lane's next batch may start before it has ended."""
    follows_another: bool = False
    """Whether it has started while the lane's previous batch was still running."""
    holds_lane: bool = True
    """Whether the scheduler has yet to be told of its end."""
    expected_ns: int = 0
    device_ns: int = 0
    """The time of its inference alone, once that has ended."""

    def __post_init__(self, now_ns: int) -> None:
        self.expected_ns = max(0, self.batch.ends_ns - now_ns)
        self.hung_after_ns = now_ns + _HANG_FACTOR * self.expected_ns + _HANG_MARGIN_NS


def _is_device_fault(error: BaseException | None) -> bool:
    return isinstance(error, BackendError) and not isinstance(error, Cancelled | InputMismatch)


class DeviceRecovery:
    """Runs batches on the devices of one executor. Thread-safe.

    A model has one "instance" on each device that has loaded it. *on_device_changed* is called,
    without locks held, with a device that was lost or has recovered.
    """

    def __init__(self, on_device_changed: Callable[[DeviceState], None]) -> None:
        self.devices: dict[str, DeviceState] = {}
        self._on_device_changed = on_device_changed
        self._instances: dict[Runnable, dict[str, Runnable]] = {}  # by model and device name
        self._lock = threading.Lock()
        self._stopping = threading.Event()

    def register(self, model: Runnable, instances: Sequence[Runnable]) -> None:
        """Records the instance of *model* that each device runs."""
        self._instances[model] = {instance.runs_on: instance for instance in instances}

    def instance(self, model: Runnable, device: DeviceState) -> Runnable:
        """Returns the instance of *model* that runs the batches of *device*."""
        instances = self._instances[model]
        return instances.get(device.name, instances[model.runs_on])

    def forget(self, model: Runnable) -> None:
        self._instances.pop(model, None)

    def costs_ns(self, model: Runnable) -> dict[int, list[int]]:
        """Returns the initial costs of 1, 2, ... items of *model*, by lane.

        The lanes of working devices come first, and of these the fastest.
        """
        lane_costs = []
        for name, instance in self._instances[model].items():
            costs_ns = [_cost_ns(instance, items) for items in range(1, model.max_batch + 1)]
            device = self.devices[name]
            is_lost = device.lost is not None
            lane_costs += [(is_lost, costs_ns, lane) for lane in device.lanes]
        return {lane: costs_ns for _, costs_ns, lane in sorted(lane_costs)}

    def run(
        self, requests: Sequence[Request], device: DeviceState
    ) -> tuple[InferredBatch | list[Outcome], bool]:
        """Runs *requests* as one batch on *device*, and retries failures on the next best device.

        Returns the batch, or after a failure the final outcomes, and whether *device* completed
        it without a fault.
        """
        model = runnable_of(requests[0])
        if len(self._instances[model]) > 1:
            detach(requests, model)  # a retry needs the images

        instance = self.instance(model, device)
        if not may_run(instance, requests):
            return self._run_on_this_machine(requests, instance, device), False

        result: InferredBatch | list[Outcome]
        if device.lost is None:
            result = infer_batch(requests, instance)
        else:  # this model has no other device
            result = [Outcome(request, error=device.lost) for request in requests]

        if isinstance(result, InferredBatch):
            device.executed += len(requests)
            device.failures = 0
            return result, True
        return self._retry_device_faults(result, device)

    def retry_hung(self, active: ActiveBatch) -> list[Outcome]:
        """Abandons a hung batch, and returns the outcomes of retrying it on another device."""
        device = active.device
        error = DeviceLost(f"{device.name} does not respond", device=device.name)
        self._mark_lost(device, error)

        # Retry with copies: the hung thread may still read the original requests.
        copies = [replace(request) for request in active.requests]
        outcomes = self._run_elsewhere(copies, device)
        if not outcomes:
            outcomes = [Outcome(request, error=error) for request in copies]

        original_by_copy = dict(zip(map(id, copies), active.requests, strict=True))
        return [
            replace(outcome, request=original_by_copy[id(outcome.request)]) for outcome in outcomes
        ]

    def stop(self) -> None:
        """Stops testing lost devices."""
        self._stopping.set()

    def _run_on_this_machine(
        self, requests: Sequence[Request], remote: Runnable, device: DeviceState
    ) -> list[Outcome]:
        """Runs *requests*, some of which stay here, on another device than that of *remote*."""
        if outcomes := self._run_elsewhere(requests, device):
            return outcomes

        error = UsageError(
            f'the camera has frames = "node", but only {device.name} on another machine runs the '
            f"model {remote.name!r}; give this node a runtime and a variant of the model with the "
            "same input format, or change frames"
        )
        outcomes = [Outcome(request, error=error) for request in requests if request.stays_here]
        if others := [request for request in requests if not request.stays_here]:
            outcomes += run_batch(others, remote)
        return outcomes

    def _retry_device_faults(
        self, outcomes: list[Outcome], device: DeviceState
    ) -> tuple[list[Outcome], bool]:
        """Retries the requests that failed because of *device*. Returns as :meth:`run` does."""
        device.executed += sum(1 for outcome in outcomes if outcome.values is not None)
        faults = [outcome for outcome in outcomes if _is_device_fault(outcome.error)]
        if not faults:
            device.failures = 0
            return outcomes, True

        error = faults[0].error
        assert isinstance(error, BackendError)
        retries = self._run_elsewhere([fault.request for fault in faults if fault.request], device)

        device.failures += 1
        works_elsewhere = any(outcome.values is not None for outcome in retries)
        if is_gone(error) or (works_elsewhere and device.failures >= _MAX_CONSECUTIVE_FAILURES):
            self._mark_lost(device, error)

        other_outcomes = [outcome for outcome in outcomes if outcome not in faults]
        return other_outcomes + (retries or faults), False

    def _run_elsewhere(
        self, requests: Sequence[Request], failed_device: DeviceState
    ) -> list[Outcome]:
        """Runs *requests* on the fastest other device. Returns no outcomes if there is none."""
        instances = self._instances[runnable_of(requests[0])]
        other_instances = [
            instance
            for name, instance in instances.items()
            if name != failed_device.name
            and self.devices[name].lost is None
            and may_run(instance, requests)
        ]
        if not other_instances:
            return []

        now_ns = time.monotonic_ns()
        late_requests = [request for request in requests if request.deadline_ns <= now_ns]
        timely_requests = [request for request in requests if request.deadline_ns > now_ns]
        outcomes = [Outcome(request, dropped="deadline") for request in late_requests]
        if timely_requests:
            fastest_instance = min(other_instances, key=lambda instance: instance.costs_ns[0])
            outcomes += run_batch(timely_requests, fastest_instance)
        return outcomes

    def _mark_lost(self, device: DeviceState, error: BackendError) -> None:
        """Takes *device* out of service until it responds again."""
        with self._lock:
            if device.lost is not None or self._stopping.is_set():
                return
            device.lost = error
            device.last_loss = error

        working_names = [name for name, state in self.devices.items() if state.lost is None]
        if working_names:
            remedy = f"failing over to {', '.join(working_names)}"
        else:
            remedy = "no other device can take over"
        log.warning("device %s is lost: %s; %s until it recovers", device.name, error, remedy)

        self._on_device_changed(device)
        threading.Thread(
            target=self._await_recovery, args=(device,), name=f"return-{device.name}", daemon=True
        ).start()

    def _await_recovery(self, device: DeviceState) -> None:
        """Tries to reload the models of a lost *device*, ever less often, until that succeeds."""
        lost_s = time.monotonic()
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

            log.warning("device %s recovered after %.1f s", device.name, time.monotonic() - lost_s)
            device.lost = None
            device.failures = 0
            self._on_device_changed(device)
            return


def _cost_ns(instance: Runnable, items: int) -> int:
    """Returns the initial cost of *items* on *instance*, in as many batches as it needs."""
    return sum(instance.costs_ns[size - 1] for size in batch_sizes(items, instance.max_batch))
