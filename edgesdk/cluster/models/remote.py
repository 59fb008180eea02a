"""Tracks whether peers run the models that this node needs and cannot run itself."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from edgesdk.cluster.offload.codec import model_key
from edgesdk.errors import BackendError
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.models.loaded_model import NO_PEER, RemoteModel
from edgesdk.support.node_requests import NodeRequest

if TYPE_CHECKING:
    from edgesdk.balance.interface import Reach
    from edgesdk.runtime import Node
    from edgesdk.runtime.execution.request import ModelRef, Request, Terms

log = logging.getLogger(__name__)

NOT_READY = NodeRequest[None, list[str]]("not_ready", list[str], timeout_s=4.0)
# A node announces only its worst-served model. Missing models take turns, so that one which no peer
# can load does not hide the others.
_TURN_NS = 20_000_000_000
_DEMAND_ITEMS = 4  # per poll


class RemoteModels:
    """Reports the models of *node* that neither it nor a peer runs, and asks peers to load them.

    Thread-safe.

    is_held: returns whether this node, or a peer within that reach, has loaded the model of a key.
    demand: announces that a number of images found no node with the model of a key.
    """

    def __init__(
        self,
        node: Node,
        *,
        is_held: Callable[[int, Reach], bool],
        demand: Callable[[int, int], object],
    ) -> None:
        self._node = node
        self._is_held = is_held
        self._demand = demand
        self._logged: set[str] = set()

    def unserved(self) -> dict[str, int]:
        """Returns the reason for each model that a camera needs and no node runs, with its key."""
        if not self._node.model_manager.remote:
            return {}
        unserved = {}
        for feed in self._node.feeds.values():
            for port in feed.pipeline.ports.values():
                if reason := self._reason(port.model, port.terms):
                    unserved[reason] = model_key(port.model.digest)
        return unserved

    def failure(self, request: Request) -> Outcome | None:
        """Returns the outcome of *request* if no node runs its model."""
        reason = self._reason(request.model, request.terms)
        return Outcome(request, error=BackendError(reason)) if reason else None

    def report(self, outcomes: Sequence[Outcome]) -> None:
        """Passes *outcomes* to the node.

        Requests whose last peer has left fail with that reason, because a missed deadline would
        suggest overload.
        """
        explained = []
        for outcome in outcomes:
            failure = None
            if outcome.request is not None and outcome.dropped in ("deadline", "queue"):
                failure = self.failure(outcome.request)
            explained.append(failure or outcome)
        self._node.report(explained)

    def poll(self, now_ns: int) -> None:
        """Logs changes, and announces demand even while a gate holds back all frames."""
        unserved = self.unserved()
        for reason in unserved.keys() - self._logged:
            log.warning("not ready: %s", reason)
        if self._logged and not unserved:
            log.info("ready: every model runs on this node or on a peer")
        self._logged = set(unserved)
        if keys := sorted(set(unserved.values())):
            turn = now_ns // _TURN_NS
            self._demand(keys[turn % len(keys)], _DEMAND_ITEMS)

    def _reason(self, model: ModelRef, terms: Terms | None) -> str:
        if not isinstance(model, RemoteModel) or terms is None:
            return ""
        if self._is_held(model_key(model.digest), terms.reach):
            return ""
        where = " at this site" if terms.reach == "site" else ""
        return f"{NO_PEER} {model.name!r}{where}, and on this node {model.obstacle}"
