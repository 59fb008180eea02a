"""Runs the frame groups of peers in the time that was reserved for them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.cluster.offload.codec import group_codec, model_key, pack_outcome
from edgesdk.errors import EdgeError, WireError
from edgesdk.runtime.execution.request import Outcome, Request

if TYPE_CHECKING:
    from edgesdk.cluster.offload.node_scheduler import NodeScheduler
    from edgesdk.cluster.transport.endpoint import IncomingGroup
    from edgesdk.core.sched import Reservation
    from edgesdk.runtime.execution.request import Runnable


class OffloadServer:
    """Runs the groups of peers in their reserved time and returns the results. Thread-safe.

    claimed: returns the balancer's reservation for an origin's number and token, only once.
    peer_name: returns the node id for a number, or an empty string.
    """

    def __init__(
        self,
        scheduler: NodeScheduler,
        node: str,
        *,
        claimed: Callable[[int, bytes], Reservation | None],
        peer_name: Callable[[int], str],
    ) -> None:
        self.counts: Counter[str] = Counter()
        """Counters of peers' groups. Each ``received`` group ends as ``returned`` or ``refused``.
        """
        self._scheduler = scheduler
        self._node = node
        self._claimed = claimed
        self._peer_name = peer_name

    def arrived(self, incoming: IncomingGroup) -> None:
        self.counts["received"] += 1
        reservation = self._claimed(incoming.origin, incoming.token)
        claim = None if reservation is None else self._scheduler.take(reservation)
        if claim is None:
            self._refuse(incoming, "token")
            return
        executor, reserved = claim
        try:
            request = self._request(incoming, reserved.model)
            count = len(request.images)
            if count != reserved.items:
                raise EdgeError(f"{count} images received, but {reserved.items} were offered")
        except EdgeError as error:
            executor.cancel(reserved)
            self._refuse(incoming, "malformed", str(error))
            return
        if incoming.cancelled:
            executor.cancel(reserved)
            self.counts["refused"] += 1
        elif not executor.claim([request], reserved):
            self._refuse(incoming, "deadline")

    def _request(self, incoming: IncomingGroup, model: Runnable) -> Request:
        if incoming.header.model != model_key(model.digest):
            raise EdgeError("the images are for a different model than was offered")
        images, options = group_codec(model).decode(incoming.header, incoming.parts)
        return Request(
            stream=-1,
            model=model,
            images=images,
            deadline_ns=incoming.deadline_ns,
            done=partial(self._answer, incoming, model),
            options=options,
            captured_ns=time.monotonic_ns(),
            origin=self._peer_name(incoming.origin) or str(incoming.origin),
            abandoned=lambda: incoming.cancelled,
            exact=incoming.header.variant != 0,
        )

    def _answer(self, incoming: IncomingGroup, model: Runnable, outcome: Outcome) -> None:
        if outcome.values is not None:
            try:
                # A group that ran on another device than the model's first has its own execution.
                execution = replace(outcome.execution or model.execution(), node=self._node)
                body, provenance = pack_outcome(outcome, execution, incoming.header.codec)
            except EdgeError as error:
                self._refuse(incoming, "unsendable", str(error))
                return
            if incoming.reply(body, provenance):
                self.counts["returned"] += 1
            else:
                self.counts["refused"] += 1
        elif isinstance(outcome.error, WireError):  # the images are decoded when their turn comes
            self._refuse(incoming, "malformed", str(outcome.error))
        elif outcome.error is not None:
            execution = model.execution()
            device = f"{execution.backend}:{execution.device}"
            failure = outcome.error
            self._refuse(incoming, "failed", f"{device}: {type(failure).__name__}: {failure}")
        else:
            self._refuse(incoming, "deadline", outcome.dropped or "")

    def _refuse(self, incoming: IncomingGroup, reason: str, message: str = "") -> None:
        self.counts["refused"] += 1
        incoming.fail(reason, message[:500])
