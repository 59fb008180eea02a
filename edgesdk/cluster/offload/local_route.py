"""Runs a member's requests as a standalone node would, while the cluster has no bearing on them.

A camera's frames then need no reservation and no copy, so membership costs next to nothing until a
peer can help.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from edgesdk.cluster.offload.codec import model_key
from edgesdk.runtime.execution.request import LocalQueue
from edgesdk.runtime.pipeline.services import NO_DEADLINE_NS

if TYPE_CHECKING:
    from edgesdk.balance import Balancer
    from edgesdk.cluster.offload.client import OffloadCounts
    from edgesdk.cluster.offload.node_scheduler import NodeScheduler
    from edgesdk.runtime.execution.request import Outcome, Request
    from edgesdk.runtime.executor_pool import ExecutorPool

# Served images are reported to the balancer in sums this often; a drop is reported at once.
_REPORT_NS = 200_000_000
_CLIENT_DEPTH = 64  # several clients may find the device idle at the same moment


class LocalRoute:
    """Submits requests directly, bypassing *balancer*, which *lock* guards. Thread-safe.

    *step* passes an event to the balancer and executes its decisions. *counts* are the member's.
    """

    def __init__(
        self,
        balancer: Balancer,
        lock: threading.Lock,
        step: Callable[[Callable[[Balancer, int], object]], object],
        scheduler: NodeScheduler,
        pool: ExecutorPool,
        counts: OffloadCounts,
    ) -> None:
        self._balancer = balancer
        self._lock = lock
        self._step = step
        self._scheduler = scheduler
        self._pool = pool
        self._counts = counts
        self._served: dict[int, int] = {}  # images that the balancer does not know of, by model
        self._report_ns = 0
        self._client_queues: dict[int, LocalQueue] = {}  # by model

    def take(self, request: Request, now_ns: int) -> bool:
        """Submits *request* and returns True, or returns False if it must be routed."""
        terms = request.terms
        key = model_key(request.model.digest)
        model = self._scheduler.loaded(key)
        if terms is None or model is None:
            return False

        variant = self._scheduler.variant(key) if terms.exact else 0
        queue = terms.queue
        with self._lock:
            if queue is not None:
                runs_locally = self._balancer.is_alone(key, variant, terms.reach, now_ns)
            else:
                # On a busy device, the balancer shares the time among clients.
                runs_locally = (
                    terms.interactive
                    and self._pool.executor.is_idle
                    and not self._balancer.has_holder(key, variant, terms.reach)
                )
        if not runs_locally:
            return False

        if queue is None:
            queue = self._client_queues.get(key)
        if queue is None:
            queue = self._client_queues[key] = LocalQueue("", 1.0, NO_DEADLINE_NS, _CLIENT_DEPTH)
        done = request.done
        request.done = partial(self._on_done, key, len(request.images), done)
        if self._pool.submit_shortcut(request) or self._pool.submit_queued(request, model, queue):
            return True
        request.done = done
        return False

    def _on_done(
        self, key: int, items: int, done: Callable[[Outcome], None], outcome: Outcome
    ) -> None:
        done(outcome)
        now = time.monotonic_ns()
        was_served = outcome.dropped is None
        with self._lock:
            if was_served:
                self._counts.local += 1
                self._served[key] = self._served.get(key, 0) + items
                if now < self._report_ns:
                    return
            else:
                self._counts.dropped += 1
            served_images, self._served = self._served, {}
            self._report_ns = now + _REPORT_NS

        def report(balancer: Balancer, now_ns: int) -> None:
            for model, count in served_images.items():
                balancer.ended_alone(model, count, True, now_ns)
            if not was_served:
                balancer.ended_alone(key, items, False, now_ns)

        self._step(report)
