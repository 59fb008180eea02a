"""Runs detections that other programs ask for, on this node or on a peer.

An integration turns a request of its protocol into a picture and a deadline, and gets one answer.
From here on the picture is a frame group like those of the node's own cameras: the same balancer,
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
    from edgesdk.models.preprocess import ResizedImage
    from edgesdk.runtime import Node
    from edgesdk.values import Detections


log = logging.getLogger(__name__)

# For the way from the device to the client's socket.
_WAY_BACK_NS = 5_000_000
# Frigate asks for nothing while nothing moves.
_GONE_NS = 3600 * 1_000_000_000
_REASONS = {
    "failed": "the model broke: see edgesdk's log",
    "loading": "the model is being loaded; try again in a few seconds",
    "busy": "no box had time for it",
}


@dataclass(frozen=True, slots=True)
class Answer:
    """Tells how one detection ended: with *detections*, or with the *reason* why there are none.

    reason: one of those that :class:`~edgesdk.snapshot.PoolView` counts; why: the same for people.
    node: who computed it, empty for this node. took_ns: from the request to the answer.
    """

    detections: Detections | None
    reason: str = ""
    why: str = ""
    node: str = ""
    took_ns: int = 0


@dataclass(slots=True)
class _Client:
    """Counts the requests of one client: each ends as answered or as nothing, by reason."""

    model: str = ""
    answered: int = 0
    elsewhere: int = 0
    nothing: Counter[str] = field(default_factory=Counter)
    asked_ns: int = 0


class DetectionService:
    """Gives pictures of other programs to *node*'s cluster, or to its own executors. Thread-safe.

    node: started, and not stopped before this. weight: the share of each client, beside the
    applications of the node's own cameras. Each client has a share of its own, so that one that
    asks too much takes nothing from the others.
    """

    def __init__(self, node: Node, *, weight: float = 1.0) -> None:
        self._node, self._weight = node, weight
        self._lock = threading.Lock()
        self._models: dict[str, KnownModel] = {}
        self._errors: dict[str, str] = {}
        self._worked: set[str] = set()  # digests of models that some box has answered with
        self._clients: dict[str, _Client] = {}
        self.gone: Counter[str] = Counter()
        """What clients that have gone were answered with nothing for, by reason."""
        self.given_up = ""
        """Why a client asks for nothing any more, until one is served again; empty where none."""
        self.no_default = ""
        """Why there is no model for clients that name none; empty while it is being fetched."""

    def load(self, card: ModelCard) -> None:
        """Makes *card* usable by :meth:`detect`: loads it here, in a thread of its own.

        What is asked meanwhile goes to peers that have it, or ends as ``loading``.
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
        """Returns why models that were asked for cannot run on this node."""
        with self._lock:
            return list(self._errors.values())

    def detect(
        self,
        card: ModelCard,
        picture: ImageRegion | ResizedImage,
        *,
        client: str,
        deadline_ns: int,
        done: Callable[[Answer], object],
        score: float | None = None,
        tiles: bool = False,
    ) -> None:
        """Finds objects in *picture* by the model *card*, which :meth:`load` was given.

        client: who asks; its requests share fairly with those of others. deadline_ns: when the
        answer is of use at the latest, of ``time.monotonic_ns()``. done: called once, soon after
        that at the latest, from another thread; it must not block. score: the lowest that counts;
        default: what the card says. tiles: split a large image into overlapping tiles.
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
        """Counts a request of *client* that :meth:`detect` was not given: ``malformed``,
        ``loading``, ``failed`` or ``no model``."""
        with self._lock:
            self._counts(client).nothing[reason] += 1

    def clients(self) -> list[ClientView]:
        """Returns who has asked within the last hour; forgets others."""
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
        """Holds the lock."""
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
