"""Runs detection requests from external clients, locally or on a peer.

An integration converts a request into an image and a deadline, and receives exactly one answer. The
image then becomes a frame group like those of the node's own cameras, with the same load balancing,
models, fairness and accounting.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.integrations.tiles import TiledRequest
from edgesdk.runtime.model_session import KnownModel
from edgesdk.runtime.request import ImageRegion, Outcome, Request, Terms
from edgesdk.snapshot import ClientView

if TYPE_CHECKING:
    from edgesdk.models.card import ModelCard
    from edgesdk.models.preprocess import InputImage, ResizedImage
    from edgesdk.runtime import Node
    from edgesdk.values import Detections


log = logging.getLogger(__name__)

# Time reserved for delivering the result from the device to the client's socket.
_WAY_BACK_NS = 5_000_000
# Long, because Frigate sends no requests while there is no motion.
_GONE_NS = 3600 * 1_000_000_000
_REASONS = {
    "failed": "the model failed: see edgesdk's log",
    "loading": "the model is loading; try again in a few seconds",
    "busy": "no node had capacity",
}


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of one request: *detections*, or the *reason* why there are none.

    reason: one of the values that :class:`~edgesdk.snapshot.PoolView` counts.
    why: the reason as a readable message.
    node: the peer that computed the result; empty for this node.
    took_ns: the time from request to answer.
    """

    detections: Detections | None
    reason: str = ""
    why: str = ""
    node: str = ""
    took_ns: int = 0


@dataclass(slots=True)
class _Client:
    """Request counters of one client: answered, or empty by reason."""

    model: str = ""
    answered: int = 0
    elsewhere: int = 0
    nothing: Counter[str] = field(default_factory=Counter)
    asked_ns: int = 0


class DetectionService:
    """Submits images from external clients to *node*'s cluster or its local executors. Thread-safe.

    node: must be running for the lifetime of this service.
    weight: each client's scheduling weight, relative to the node's applications. Every client has
    its own share, so one that sends too much does not starve the others.
    """

    def __init__(self, node: Node, *, weight: float = 1.0) -> None:
        self._node, self._weight = node, weight
        self._lock = threading.Lock()
        self._models: dict[str, KnownModel] = {}
        self._errors: dict[str, str] = {}
        self._worked: set[str] = set()  # digests of models that have produced a result on any node
        self._clients: dict[str, _Client] = {}
        self.gone: Counter[str] = Counter()
        """Empty responses of disconnected clients, by reason."""
        self.given_up = ""
        """Why a client has stopped sending requests, until one is served again; otherwise empty."""
        self.no_default = ""
        """Why the default model is unavailable; empty while it is still downloading."""

    def load(self, card: ModelCard) -> None:
        """Loads *card* locally in a background thread, for use by :meth:`detect`.

        Until it is loaded, requests go to peers that have the model or end as ``loading``.
        """
        with self._lock:
            if card.digest in self._models:
                return
            self._models[card.digest] = KnownModel.of(card)

        def loaded(result: object) -> None:
            with self._lock:
                self._errors.pop(card.digest, None)
                if isinstance(result, EdgeError):
                    self._errors[card.digest] = str(result)
                else:
                    log.info("%s is loaded", card.name)

        try:
            self._node.model_manager.load_soon(card, loaded)
        except EdgeError as error:
            loaded(error)

    def models(self) -> list[str]:
        with self._lock:
            return list(self._models)

    def is_loaded(self, card: ModelCard) -> bool:
        executors = list(self._node.executor_pool.executors.values())
        return any(known.digest == card.digest for one in executors for known in one.models())

    def problems(self) -> list[str]:
        """Returns the errors of requested models that failed to load on this node."""
        with self._lock:
            return list(self._errors.values())

    def detect(
        self,
        card: ModelCard,
        picture: ImageRegion | ResizedImage | InputImage,
        *,
        client: str,
        deadline_ns: int,
        done: Callable[[Answer], object],
        score: float | None = None,
        tiles: bool = False,
    ) -> None:
        """Detects objects in *picture* with the model *card*, which was passed to :meth:`load`.

        client: the requester's name, used for fair scheduling.
        deadline_ns: the latest useful time for the answer, on the ``time.monotonic_ns()`` clock.
        done: called exactly once, from another thread, at the latest shortly after the deadline. It
        must not block.
        score: the minimum confidence; the card's by default.
        tiles: split a large image into overlapping tiles.
        """
        began = time.monotonic_ns()
        with self._lock:
            self._counts(client).model = card.name

        def ended(outcome: Outcome) -> None:
            done(self._answer(outcome, client, card, began, deadline_ns))

        model = self._node.model_manager.models.get(card.digest) or self._models.get(card.digest)
        member = self._node.inference.member
        if model is None or (member is None and not self.is_loaded(card)):
            ended(Outcome(dropped="failed" if card.digest in self._errors else "loading"))
            return
        request = Request(
            stream=-1,
            model=model,
            pictures=[picture],
            deadline_ns=deadline_ns - _WAY_BACK_NS,
            done=ended,
            options=() if score is None else (("score", score),),
            captured_ns=began,
            terms=Terms(
                client, client, frozenset((client,)), self._weight, card.digest, interactive=True
            ),
        )
        if tiles and isinstance(picture, ImageRegion) and card.backbone is None:
            requests = TiledRequest(request, picture, card.input_size).parts
        else:
            requests = [request]
        for one in requests:
            self._node.inference.submit(one)

    def refuse(self, client: str, reason: str) -> None:
        """Counts a request that was rejected before :meth:`detect`. *reason* is ``malformed``,
        ``loading``, ``failed`` or ``no model``.
        """
        with self._lock:
            self._counts(client).nothing[reason] += 1

    def clients(self) -> list[ClientView]:
        """Returns the clients that were active in the last hour, and drops the others."""
        with self._lock:
            gone = time.monotonic_ns() - _GONE_NS
            for name in [name for name, c in self._clients.items() if c.asked_ns < gone]:
                self.gone = self.gone + self._clients.pop(name).nothing
            return [
                ClientView(
                    name=name,
                    model=c.model,
                    answered=c.answered,
                    elsewhere=c.elsewhere,
                    nothing=dict(c.nothing),
                )
                for name, c in self._clients.items()
            ]

    def _counts(self, client: str) -> _Client:
        """The caller must hold the lock."""
        counts = self._clients.setdefault(client, _Client())
        counts.asked_ns = time.monotonic_ns()
        return counts

    def _answer(
        self, outcome: Outcome, client: str, card: ModelCard, began: int, deadline_ns: int
    ) -> Answer:
        now = time.monotonic_ns()
        took = now - began
        with self._lock:
            counts = self._counts(client)
            if outcome.values is not None and now <= deadline_ns:
                node = "" if outcome.execution is None else outcome.execution.node
                counts.answered += 1
                self._worked.add(card.digest)
                counts.elsewhere += bool(node)
                return Answer(outcome.values[0], node=node, took_ns=took)
            reason = "busy"
            broken = card.digest in self._errors and card.digest not in self._worked
            if broken or outcome.error is not None or outcome.dropped == "failed":
                reason = "failed"
            elif outcome.dropped == "loading" or self._node.model_manager.ready_ns(card.digest):
                reason = "loading"
            counts.nothing[reason] += 1
        return Answer(None, reason, str(outcome.error or _REASONS[reason]), took_ns=took)
