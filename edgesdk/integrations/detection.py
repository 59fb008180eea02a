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
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.graph.regions import Layout, Region, merge
from edgesdk.integrations.pool.devices import explain_failure, with_remedy
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.execution.request import MAX_GROUP, ImageRegion, Outcome, Request, Terms
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.support.snapshot import BoxView, ClientView

if TYPE_CHECKING:
    from edgesdk.models.card import ModelCard
    from edgesdk.models.preprocess import InputImage, ResizedImage
    from edgesdk.runtime import Node
    from edgesdk.values import Detections


log = logging.getLogger(__name__)

# Time reserved for delivering the result from the device to the client's socket.
_DELIVERY_NS = 5_000_000
# Long, because Frigate sends no requests while there is no motion.
_GONE_NS = 3600 * 1_000_000_000
_RETRY_S = 30.0
_REASONS = {
    "failed": "the model failed: see edgesdk's log",
    "loading": "the model is loading; try again in a few seconds",
    "busy": "no node had capacity",
}


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of one request: *detections*, or the *reason* why there are none.

    Attributes:
        reason: One of the values that :class:`~edgesdk.support.snapshot.PoolView` counts.
        message: The reason as a readable message.
        node: The peer that computed the result; empty for this node.
        elapsed_ns: The time from request to answer.
    """

    detections: Detections | None
    reason: str = ""
    message: str = ""
    node: str = ""
    elapsed_ns: int = 0


@dataclass(slots=True)
class _Client:
    """Request counters of one client: answered, or empty by reason."""

    model: str = ""
    answered: int = 0
    offloaded: int = 0
    empty_by_reason: Counter[str] = field(default_factory=Counter)
    last_request_ns: int = 0


class DetectionService:
    """Submits images from external clients to *node*'s cluster or its local executors. Thread-safe.

    *node* must be running for the lifetime of this service. *weight* is each client's scheduling
    weight, relative to the node's applications. Every client has its own share, so one that sends
    too much does not starve the others.
    """

    def __init__(self, node: Node, *, weight: float = 1.0) -> None:
        self._node = node
        self._weight = weight
        self._lock = threading.Lock()
        self._models: dict[str, KnownModel] = {}
        self._errors: dict[str, str] = {}
        self._failed_s: dict[str, float] = {}
        self._run_errors: dict[str, str] = {}  # of models that have loaded, but never worked
        self._worked: set[str] = set()  # digests of models that have produced a result on any node
        self._clients: dict[str, _Client] = {}

        self.departed_counts: Counter[str] = Counter()
        """Empty responses of disconnected clients, by reason."""
        self.latency = LatencyHistogram()
        """The response times of the requests that got a result."""
        self.given_up = ""
        """Why a client has stopped sending requests, until one is served again; otherwise empty."""
        self.missing: tuple[str, ...] = ()
        """The models of the clients that have not returned after an outage."""
        self.required: Sequence[ModelCard] = ()
        """The models of the connected clients, which must run even while no request arrives."""
        self.answer_limit_ns = 0
        """The time within which a request for a required model must be answered."""
        self.peers: Sequence[BoxView] = ()
        """The latest status of the peers that are online."""
        self.no_default = ""
        """Why the default model is unavailable; empty while it is still downloading."""

    @property
    def is_emulated(self) -> bool:
        return self._node.config.emulated is not None

    def load(self, card: ModelCard, *, retry: bool = False) -> None:
        """Loads *card* locally in a background thread, for use by :meth:`detect`.

        Until it is loaded, requests go to peers that have the model or end as ``loading``. With
        *retry*, a load that has failed is repeated.
        """
        with self._lock:
            is_retry = retry and self._errors.pop(card.digest, None) is not None
            if card.digest in self._models and not is_retry:
                return
            self._models[card.digest] = KnownModel.of(card)
        try:
            self._node.model_manager.load_soon(card, partial(self._on_model_loaded, card))
        except EdgeError as error:
            self._on_model_loaded(card, error)

    def _on_model_loaded(self, card: ModelCard, result: object) -> None:
        with self._lock:
            self._errors.pop(card.digest, None)
            if not isinstance(result, EdgeError):
                log.info("%s is loaded", card.name)
            elif card.digest in self._models:
                self._errors[card.digest] = str(result)
                self._failed_s[card.digest] = time.monotonic()

    def retry(self) -> None:
        """Loads required models again that failed a while ago: their accelerator may be back."""
        for card in self.required:
            with self._lock:
                waited = time.monotonic() - self._failed_s.get(card.digest, 0.0)
                is_due = card.digest in self._errors and waited > _RETRY_S
                if is_due:
                    self._failed_s[card.digest] = time.monotonic()
            if is_due:
                with suppress(EdgeError):  # the error stays reported until a load succeeds
                    self._node.model_manager.load_soon(card, partial(self._on_model_loaded, card))

    def unload(self, card: ModelCard) -> bool:
        """Unloads *card* and forgets its error. Returns False if it is still loading or in use."""
        manager = self._node.model_manager
        if manager.ready_ns(card.digest) is not None or not manager.unload(card.digest):
            return False
        with self._lock:
            for table in (self._models, self._errors, self._failed_s, self._run_errors):
                table.pop(card.digest, None)
            self._worked.discard(card.digest)
            self.required = [
                required for required in self.required if required.digest != card.digest
            ]
            for client in self._clients.values():
                if client.model == card.name:
                    client.model = ""
        return True

    def models(self) -> list[str]:
        """Returns the digests of the models that peers should load, the required ones first."""
        with self._lock:
            return list(dict.fromkeys([*(card.digest for card in self.required), *self._models]))

    def announce(self, client: str, card: ModelCard) -> None:
        """Lists *client* with its model before its first request."""
        with self._lock:
            self._counts(client).model = card.name

    def can_run(self, card: ModelCard) -> bool:
        """Returns whether a request for *card* finds it loaded: here, or on a peer if it failed
        to load here."""
        if self.is_loaded(card):
            return True
        return card.digest in self._errors and any(card.name in box.possible for box in self.peers)

    def failure(self, card: ModelCard) -> str:
        """Returns why no node can run *card*; empty while one of them still might."""
        error = self._errors.get(card.digest, "")
        for box in self.peers:
            has_tried = any(card.name in device.unused for device in box.device_status)
            if not has_tried or card.name in (*box.possible, *box.loading):
                return ""
        if not error:
            return ""
        return explain_failure(card, error, [self._node.inference.box(), *self.peers])

    def run_error(self, model: str) -> str:
        """Returns why the required *model* has failed on every request although it is loaded."""
        cards = [required for required in self.required if required.name == model]
        error = self._run_errors.get(cards[0].digest) if cards else None
        return with_remedy(cards[0], error) if error else ""

    def has_worked(self, card: ModelCard) -> bool:
        """Returns whether any node has produced a result with *card*."""
        return card.digest in self._worked

    def has_backend(self, backend: str) -> bool:
        """Returns whether this node has an accelerator of *backend*."""
        devices = self._node.inference.box().device_status
        return any(device.name.partition(":")[0] == backend for device in devices)

    def is_loaded(self, card: ModelCard) -> bool:
        executors = list(self._node.executor_pool.executors.values())
        return any(
            model.digest == card.digest for executor in executors for model in executor.models()
        )

    def problems(self, model: str | None = None) -> list[str]:
        """Returns why requested models failed to load on this node: all, or the one named."""
        with self._lock:
            failed = [
                (self._models[digest].card, failure) for digest, failure in self._errors.items()
            ]
        boxes = [self._node.inference.box(), *self.peers]
        return [
            explain_failure(c, failure, boxes) for c, failure in failed if model in (None, c.name)
        ]

    def detect(
        self,
        card: ModelCard,
        image: ImageRegion | ResizedImage | InputImage,
        *,
        client: str,
        deadline_ns: int,
        done: Callable[[Answer], object],
        score: float | None = None,
        tiles: bool = False,
        regions: Callable[[Layout], Sequence[Region]] | None = None,
    ) -> None:
        """Detects objects in *image* with the model *card*, which was passed to :meth:`load`.

        Args:
            card: The model.
            image: The image.
            client: The requester's name, used for fair scheduling.
            deadline_ns: The latest useful time for the answer, on the ``time.monotonic_ns()``
                clock.
            done: Is called exactly once, from another thread, at the latest shortly after the
                deadline. It must not block.
            score: The minimum confidence; the card's by default.
            tiles: Whether to split a large image into overlapping tiles.
            regions: Chooses other parts of the image instead. Its exceptions are propagated.
        """
        start_ns = time.monotonic_ns()
        with self._lock:
            self._counts(client).model = card.name

        def on_outcome(outcome: Outcome) -> None:
            done(self._answer(outcome, client, card, start_ns, deadline_ns))

        model = self._node.model_manager.models.get(card.digest) or self._models.get(card.digest)
        member = self._node.inference.member
        if model is None or (member is None and not self.is_loaded(card)):
            on_outcome(Outcome(dropped="failed" if card.digest in self._errors else "loading"))
            return

        request = Request(
            stream=-1,
            model=model,
            images=[image],
            deadline_ns=deadline_ns - _DELIVERY_NS,
            done=on_outcome,
            options=() if score is None else (("score", score),),
            captured_ns=start_ns,
            terms=Terms(
                client, client, frozenset((client,)), self._weight, card.digest, interactive=True
            ),
        )

        if (tiles or regions) and isinstance(image, ImageRegion) and card.backbone is None:
            requests = TiledRequest(request, image, card.input_size, regions or Layout.tiles).parts
        else:
            requests = [request]
        for part in requests:
            self._node.inference.submit(part)

    def shrink(self, card: ModelCard, image: ImageRegion) -> ImageRegion | ResizedImage:
        """Returns *image* at the input size of *card*, so that it waits in less memory."""
        model = self._models.get(card.digest)
        return image if model is None else model.shrink([image])[0]

    def count_answer(self, client: str) -> None:
        """Counts a request that has succeeded without :meth:`detect`."""
        with self._lock:
            self._counts(client).answered += 1

    def refuse(self, client: str, reason: str) -> None:
        """Counts a request that was rejected before :meth:`detect`, such as ``malformed``."""
        with self._lock:
            self._counts(client).empty_by_reason[reason] += 1

    def clients(self) -> list[ClientView]:
        """Returns the clients that were active in the last hour, and drops the others."""
        with self._lock:
            cutoff_ns = time.monotonic_ns() - _GONE_NS
            for name, client in list(self._clients.items()):
                if client.last_request_ns < cutoff_ns:
                    del self._clients[name]
                    self.departed_counts = self.departed_counts + client.empty_by_reason
            return [
                ClientView(
                    name=name,
                    model=c.model,
                    answered=c.answered,
                    elsewhere=c.offloaded,
                    nothing=dict(c.empty_by_reason),
                )
                for name, c in self._clients.items()
            ]

    def _counts(self, client: str) -> _Client:
        """Returns the counters of *client*, and marks it as active. The caller holds the lock."""
        counts = self._clients.setdefault(client, _Client())
        counts.last_request_ns = time.monotonic_ns()
        return counts

    def _answer(
        self, outcome: Outcome, client: str, card: ModelCard, start_ns: int, deadline_ns: int
    ) -> Answer:
        now = time.monotonic_ns()
        elapsed_ns = now - start_ns
        with self._lock:
            counts = self._counts(client)
            if outcome.values is not None and now <= deadline_ns:
                node = "" if outcome.execution is None else outcome.execution.node
                counts.answered += 1
                self.latency.add(elapsed_ns)
                self._worked.add(card.digest)
                self._run_errors.pop(card.digest, None)
                if node:
                    counts.offloaded += 1
                return Answer(outcome.values[0], node=node, elapsed_ns=elapsed_ns)

            if outcome.error is not None and card.digest not in self._worked:
                self._run_errors[card.digest] = str(outcome.error)
            reason = "busy"
            is_broken = card.digest in self._errors and card.digest not in self._worked
            if is_broken or outcome.error is not None or outcome.dropped == "failed":
                reason = "failed"
            elif outcome.dropped == "loading" or self._node.model_manager.ready_ns(card.digest):
                reason = "loading"
            counts.empty_by_reason[reason] += 1
        return Answer(None, reason, str(outcome.error or _REASONS[reason]), elapsed_ns=elapsed_ns)


class TiledRequest:
    """Splits *request* into ``parts``: frame groups of tiles of *image*, which may run on different
    nodes.

    *model_size* is the width and height of the model's input, and *choose* places the tiles.
    ``request.done`` is called once, with the merged detections or with the outcome of the first
    part that fails. Thread-safe.
    """

    def __init__(
        self,
        request: Request,
        image: ImageRegion,
        model_size: tuple[int, int],
        choose: Callable[[Layout], Sequence[Region]] = Layout.tiles,
    ) -> None:
        self._request = request
        height, width = image.image.shape[:2]
        self._layout = Layout((0, 0, width, height), model_size)
        self._regions = choose(self._layout)
        self._lock = threading.Lock()
        self._outcomes: dict[int, Outcome] = {}
        self._failed = False
        tiles = [image._replace(box=region.box) for region in self._regions]
        self.parts = [
            replace(
                request,
                images=tiles[first : first + MAX_GROUP],
                done=partial(self._on_done, first),
                abandoned=lambda: self._failed,
            )
            for first in range(0, len(tiles), MAX_GROUP)
        ]

    def _on_done(self, first: int, outcome: Outcome) -> None:
        with self._lock:
            if self._failed:
                return
            self._failed = outcome.values is None
            self._outcomes[first] = outcome
            if not self._failed and len(self._outcomes) < len(self.parts):
                return
        if outcome.values is not None:
            per_tile: list[Detections] = []
            for _, part in sorted(self._outcomes.items()):
                per_tile += part.values or ()
            outcome = replace(outcome, values=[merge(per_tile, self._regions, self._layout)])
        self._request.done(outcome)
