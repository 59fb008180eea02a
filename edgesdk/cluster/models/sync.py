"""Model distribution: serves local models to peers and fetches the models that peers need served.

A model is transferred as one byte stream (:mod:`edgesdk.cluster.models.stream`). It is added to the
registry only if its card has the requested SHA-256, which covers the SHA-256 of each file. The
balancer decides whether to load it.
"""

from __future__ import annotations

import logging
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.balance import key_of
from edgesdk.cluster.models.stream import (
    CHUNK_BYTES,
    ChunkRequest,
    ModelChunk,
    ModelStream,
    OfferedModel,
    decoded,
    encoded,
    files_of,
    require_room,
    unpacked,
)
from edgesdk.cluster.offload.codec import model_key
from edgesdk.cluster.transport.limits import TokenBucket
from edgesdk.errors import (
    Cancelled,
    ClusterError,
    DigestMismatch,
    EdgeError,
    ModelNotFound,
    WireError,
)
from edgesdk.models.card import ModelCard, load_card
from edgesdk.models.download import storage_error
from edgesdk.models.registry import ModelRegistry, pin_of

if TYPE_CHECKING:
    from edgesdk.balance.membership_peers import PeerRecord
    from edgesdk.cluster.transport.client import Addressee
    from edgesdk.cluster.transport.requests import BulkClient


log = logging.getLogger(__name__)

_MAX_MODELS = 1024
_CHUNKS_PER_SECOND = 8.0

_PEER_TIMEOUT_S = 5.0
_CHUNK_TIMEOUT_S = 15.0  # a brief outage of the Wi-Fi must not restart a transfer of minutes
_PAUSE_S = 0.2
_BUSY_HOLDER_WAIT_S = 60.0  # how long a holder may defer one chunk
# The maximum age of the list of shared models: normally, and when a requested model is not in it.
_REFRESH_NS = 5_000_000_000
_RESCAN_NS = 500_000_000
# Sending a chunk uses CPU and network, so it is deferred while this process runs late. An
# occasional chunk is still sent, or a busy node would never share its model.
_STALL_PAUSE_NS = 300_000_000
_MIN_INTERVAL_NS = 400_000_000
_SCAN_INTERVAL_NS = 2_000_000_000
_RETRY_S = 60.0
_EARLY_RETRY_S = 5.0
# Only some of the nodes that see the demand fetch at once, because a few may be enough.
_MIN_FETCH_CHANCE = 0.4
_FEW_PEERS = 3

Ask = Callable[["Addressee", str, Any, float], Any]
"""Calls a peer: verb, body, seconds; returns its answer. Raises EdgeError."""


class ModelServer:
    """Gives the registry's models to peers, in the calls ``models`` and ``model``. Thread-safe.

    busy: asked before each piece whether it would hurt live work; while it would, peers wait.
    cards: returns the cards to give, by default the registry's.
    """

    def __init__(
        self,
        registry: ModelRegistry,
        *,
        busy: Callable[[], bool] = lambda: False,
        pieces_a_second: float = _CHUNKS_PER_SECOND,
        cards: Callable[[], Sequence[ModelCard]] | None = None,
    ) -> None:
        self._cards = cards or registry.cards
        self._busy = busy
        self._lock = threading.Lock()
        self._rate = TokenBucket(pieces_a_second, pieces_a_second, time.monotonic_ns())
        self._streams: dict[tuple[str, str], ModelStream] = {}
        self._refreshed_ns = -_REFRESH_NS

    def calls(self) -> Mapping[str, Callable[[Any], bytes]]:
        """Returns the handlers by verb. Each takes the request body and may raise EdgeError."""
        return {"models": lambda body: self._list(), "model": self._read}

    def _list(self) -> bytes:
        streams = self._current(_REFRESH_NS)
        names = {digest: stream.name for (digest, _), stream in streams.items()}
        offered = [
            OfferedModel(bytes.fromhex(digest[:16]), name[:128]) for digest, name in names.items()
        ]
        return encoded(offered[:_MAX_MODELS])

    def _read(self, body: Any) -> bytes:
        request = decoded(body, ChunkRequest)
        stream = self._find(request.reference)
        if stream is None:
            raise ModelNotFound("this node does not have the model")

        offset = request.offset if request.stream == stream.id else 0
        if _begins_piece(offset, request.length):
            with self._lock:
                must_wait = self._busy() or not self._rate.take(time.monotonic_ns())
            if must_wait:
                return encoded(ModelChunk(stream.id, stream.size))

        try:
            data = stream.read(offset, request.length)
        except OSError as error:
            raise ModelNotFound(f"this node cannot read the model: {error.strerror}") from None
        return encoded(ModelChunk(stream.id, stream.size, offset, data))

    def _find(self, reference: str) -> ModelStream | None:
        """Returns the stream whose pin is *reference*, or whose digest begins with it."""
        for age_ns in (_REFRESH_NS, _RESCAN_NS):  # the model may have just been added
            for (digest, pin), stream in self._current(age_ns).items():
                if digest.startswith(reference) or pin == reference:
                    return stream
        return None

    def _current(self, age_ns: int) -> Mapping[tuple[str, str], ModelStream]:
        """Returns the streams by digest and pin, as they were *age_ns* ago at most."""
        with self._lock:
            now = time.monotonic_ns()
            if now - self._refreshed_ns >= age_ns:
                self._refreshed_ns = now
                streams = {}
                for card in self._cards():
                    if not card.has_files:
                        continue
                    try:
                        streams[card.digest, pin_of(card)] = ModelStream.from_card(card)
                    except (EdgeError, OSError) as error:
                        log.info("model %s is not shared with peers: %s", card.name, error)
                self._streams = streams
            return self._streams


class ModelSync:
    """Fetches models with unmet demand on peers that this node could run. Thread-safe.

    ask: calls a peer.
    connect: is :class:`BulkClient` with this node's credentials.
    peers: returns the reachable peers.
    runs: returns whether the named model could run here.
    has_runtime: returns whether this node could run a card; for None, any model at all.
    own_cards: returns the cards of the node's applications, which the registry may lack.
    arrived: called on this object's thread after each fetched model.
    """

    def __init__(
        self,
        registry: ModelRegistry,
        ask: Ask,
        connect: Callable[..., BulkClient],
        *,
        peers: Callable[[], Sequence[Addressee]] = tuple,
        runs: Callable[[str], bool] = lambda name: True,
        has_runtime: Callable[[ModelCard | None], bool] = lambda card: True,
        own_cards: Callable[[], Sequence[ModelCard]] = tuple,
        arrived: Callable[[], object] = lambda: None,
    ) -> None:
        self.server = ModelServer(registry, busy=self._is_busy, cards=self._cards)
        self._has_runtime = has_runtime
        self._own_cards = own_cards
        self._registry = registry
        self._ask = ask
        self._connect = connect
        self._peers = peers
        self._can_run = runs
        self._on_arrived = arrived
        self._cancel = threading.Event()
        self._fetching = threading.Lock()  # one transfer at a time
        self._tried: dict[int | str, float] = {}  # when a model was sought last, by key or digest
        self._next_scan_ns = 0
        self._stalled_ns = -_MIN_INTERVAL_NS
        self._granted_ns = -_MIN_INTERVAL_NS

    def poll(
        self, peer_records: Mapping[int, PeerRecord], local_keys: Sequence[int], now_ns: int
    ) -> None:
        """Starts fetching a model with unmet demand on a peer, if any. Cheap; never blocks.

        *peer_records* holds the balancer's peers, and *local_keys* the keys of the loaded or
        loadable models.
        """
        if now_ns < self._next_scan_ns or self._fetching.locked():
            return
        self._next_scan_ns = now_ns + _SCAN_INTERVAL_NS
        digests = [peer.digest for peer in peer_records.values() if peer.digest is not None]
        missed_keys = {digest.missed for digest in digests if digest.missed and digest.missed_rate}
        for key in missed_keys - {key_of(model) for model in local_keys}:
            if random.random() <= chance_to_fetch(peer_records, key) and self._is_due(key):  # noqa: S311
                work = partial(self._fetch_missed, key)
                threading.Thread(target=work, name="model-sync", daemon=True).start()
                return

    def supply(
        self, digests: Sequence[str], holder: Addressee, hold: Callable[[ModelCard], object]
    ) -> None:
        """Calls *hold* with each card in *digests*, fetching missing ones from *holder*.

        Never blocks. A model that fails to load is retried after a minute.
        """
        for digest in filter(self._is_due, digests):
            work = partial(self._supply, digest, holder, hold)
            threading.Thread(target=work, name="model-supply", daemon=True).start()

    def _supply(self, digest: str, holder: Addressee, hold: Callable[[ModelCard], object]) -> None:
        try:
            hold(self.fetch(digest, [holder]))
        except Cancelled:
            pass
        except (ModelNotFound, ClusterError) as error:
            log.info("%s", error)
            self._tried.pop(digest, None)  # the next call tries again
        except EdgeError as error:
            log.warning("%s needs a model that this node cannot obtain: %s", holder.node_id, error)

    def fetch_soon(self, digest: str) -> None:
        """Fetches a model from any peer, at most once a minute. Never blocks."""

        def work() -> None:
            try:
                self.fetch(digest, self._peers())
            except EdgeError as error:
                log.debug("%s", error)

        if self._is_due(digest):
            threading.Thread(target=work, name="model-fetch", daemon=True).start()

    def report_stall(self, now_ns: int) -> None:
        """Notes that this process was late for a timer: transfers wait a little."""
        self._stalled_ns = now_ns

    def close(self) -> None:
        """Ends a transfer after its current piece. Does not wait."""
        self._cancel.set()

    def fetch(
        self,
        reference: str,
        holders: Sequence[Addressee],
        *,
        cancel: threading.Event | None = None,
    ) -> ModelCard:
        """Fetches the model whose card's digest begins with *reference*, 16 to 64 hex digits.

        Blocks, and pauses for live work. *holders* are tried in order. Returns the registry's card,
        whose files are next to it.

        Raises ModelNotFound if no holder provides it, ModelError if the disk is full, and Cancelled
        if *cancel* was set.
        """
        reference = reference.removeprefix("sha256:").lower()
        failures: list[str] = []
        # Another transfer may take minutes, and may be of this very model.
        if local_card := self._complete_card(reference):
            return local_card
        with self._fetching:
            if local_card := self._complete_card(reference):
                return local_card
            for holder in holders:
                log.debug("requesting from %s the model %s", holder.node_id, reference)
                try:
                    return self._fetch_from(holder, reference, cancel or self._cancel)
                except (ClusterError, DigestMismatch, ModelNotFound, WireError) as error:
                    log.info("model transfer from %s failed: %s", holder.node_id, error)
                    failures.append(f"{holder.node_id}: {error}")
        reason = "; ".join(failures) or "no known peer has it"
        raise ModelNotFound(f"cannot fetch model {reference[:16]} from any peer: {reason}")

    def _complete_card(self, reference: str) -> ModelCard | None:
        card = known_card(self._registry.cards(), reference)
        return card if card is not None and all(map(card.is_present, card.variants)) else None

    def _fetch_from(self, holder: Addressee, reference: str, cancel: threading.Event) -> ModelCard:
        peers_folder = self._registry.cache / "models" / "peers"
        try:
            peers_folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=peers_folder) as folder:
                file = Path(folder, "stream")
                self.download(holder, reference, file, cancel)
                return _install(self._registry, reference, file)
        except OSError as error:
            raise storage_error(error, peers_folder) from None

    def download(
        self, holder: Addressee, reference: str, path: Path, cancel: threading.Event
    ) -> None:
        """Writes the stream of *holder* for a digest or a pin to *path*, without verifying it.

        Raises EdgeError and OSError.
        """
        stream_id = ""
        size = 0
        deadline = time.monotonic() + _BUSY_HOLDER_WAIT_S
        client = self._connect(
            holder.address, timeout=_CHUNK_TIMEOUT_S, expected=holder.node_id, cancel=cancel
        )
        with client, path.open("wb") as file:
            while True:
                length = client.chunk_bytes()
                while _begins_piece(size, length) and self._is_busy():
                    _pause(cancel, _PAUSE_S)
                _pause(cancel, 0)

                request = encoded(ChunkRequest(reference, size, stream_id, length))
                chunk = decoded(client.transfer("model", request), ModelChunk)
                if not chunk.data:
                    if time.monotonic() > deadline:
                        raise ModelNotFound("the peer is too busy to send the model")
                    _pause(cancel, _PAUSE_S)
                    continue

                if chunk.offset != size or stream_id not in ("", chunk.stream):
                    raise WireError("the peer sent a different part of the model than requested")
                if not stream_id:
                    stream_id = chunk.stream
                    require_room(path.parent, chunk.size)
                file.write(chunk.data)
                size += len(chunk.data)
                if size >= chunk.size:
                    return
                deadline = time.monotonic() + _BUSY_HOLDER_WAIT_S

    def _is_busy(self) -> bool:
        now = time.monotonic_ns()
        if now - self._stalled_ns < _STALL_PAUSE_NS and now - self._granted_ns < _MIN_INTERVAL_NS:
            return True
        self._granted_ns = now
        return False

    def _is_due(self, model: int | str) -> bool:
        """Returns whether *model* was not requested in the last minute; records this attempt."""
        now = time.monotonic()
        if now - self._tried.get(model, -_RETRY_S) < _RETRY_S:
            return False
        if len(self._tried) >= _MAX_MODELS:
            self._tried.clear()
        self._tried[model] = now
        return True

    def _fetch_missed(self, key: int) -> None:
        try:
            for full_key, name in self._models():
                if key_of(full_key) != key:
                    continue
                if self._can_run(name) and self._obtain(f"{full_key:016x}"):
                    log.info("fetched model %s for a peer", name)
                    self._on_arrived()
                return
            # A peer that has it may connect shortly, so the next attempt comes early.
            self._tried[key] = time.monotonic() - _RETRY_S + _EARLY_RETRY_S
        except Cancelled:
            pass
        except EdgeError as error:
            log.info("could not fetch a model that peers need: %s", error)

    def _obtain(self, reference: str) -> bool:
        """Fetches a model from a peer, or else from the source that this node's own card names.

        Returns False if it could not run here.
        """
        card = known_card(self._cards(), reference)
        if not self._has_runtime(card):
            return False
        try:
            self.fetch(reference, self._peers())
        except ModelNotFound:
            if card is None or not any(variant.source for variant in card.variants):
                raise
            # The peer that needs it has not downloaded it, because it cannot run it.
            self._registry.pull([card], lambda *step: _pause(self._cancel, 0))
        return True

    def _cards(self) -> list[ModelCard]:
        # A resized model has no card file, and a head's names its backbone by a local path.
        own_cards = {
            card.path: card
            for card in self._own_cards()
            if "@" not in card.name and card.backbone is None
        }
        return [*self._registry.cards(), *own_cards.values()]

    def _models(self) -> Iterator[tuple[int, str]]:
        """Yields the key and name of each model of this node, and then of each peer."""
        for card in self._cards():
            with suppress(EdgeError):  # a digest may need files that are not here
                yield model_key(card.digest), card.name
        for peer in self._peers():
            _pause(self._cancel, 0)
            try:
                offered = decoded(
                    self._ask(peer, "models", None, _PEER_TIMEOUT_S), list[OfferedModel]
                )
            except EdgeError as error:
                log.debug("cannot list the models of %s: %s", peer.node_id, error)
                continue
            for model in offered[:_MAX_MODELS]:
                yield int.from_bytes(model.key, "big"), model.name


def chance_to_fetch(peer_records: Mapping[int, PeerRecord], missed: int) -> float:
    """Returns the chance to fetch the model with the key *missed* now: 1 if few peers could."""
    peers_without_model = sum(
        peer.digest is not None and missed not in peer.keys for peer in peer_records.values()
    )
    return max(_MIN_FETCH_CHANCE, min(1.0, _FEW_PEERS / (1 + peers_without_model)))


def _install(registry: ModelRegistry, reference: str, stream: Path) -> ModelCard:
    """Adds the model of a whole stream to the registry.

    If another model here has its name, that one keeps the name, and this one is known by its digest
    only. Raises DigestMismatch if it is not the model that was asked for.
    """
    folder = stream.with_name("model")
    card = unpacked(stream, folder, reference)
    local_card = known_card(registry.cards(), card.digest)
    # Cards with one digest may have different thresholds, which a request by pin tells apart.
    is_other_pin = local_card is not None and pin_of(local_card) != pin_of(card) == reference
    if local_card is not None and not is_other_pin:  # its files were missing
        for path in reversed(files_of(card)):  # weights first: the model's file marks it as present
            (local_card.directory / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(folder / path, local_card.directory / path)
        return local_card

    is_name_taken = is_other_pin or any(entry.name == card.name for entry in registry.list())
    if is_name_taken:
        target = registry.unnamed_folder(reference if is_other_pin else card.digest)
    else:
        target = stream.parent.with_name(card.digest)
    shutil.rmtree(target, ignore_errors=True)
    target.parent.mkdir(exist_ok=True)
    folder.replace(target)

    card_path = target / card.path.name
    return load_card(card_path) if is_name_taken else registry.add(card_path)


def known_card(cards: Sequence[ModelCard], reference: str) -> ModelCard | None:
    """Returns the card whose digest begins with *reference*; files may be missing."""
    for card in cards:
        with suppress(EdgeError):  # a digest may need files that are not here
            if card.digest.startswith(reference):
                return card
    return None


def _begins_piece(offset: int, length: int) -> bool:
    """Returns whether a chunk holds the first byte of a piece, which has CHUNK_BYTES.

    CPU time is rationed by the piece, because the size of a chunk depends on the link.
    """
    bytes_before_next_piece = -offset % CHUNK_BYTES
    return bytes_before_next_piece < length


def _pause(cancel: threading.Event, seconds: float) -> None:
    """Waits *seconds*, which may be 0. Raises Cancelled once *cancel* is set."""
    is_cancelled = cancel.wait(seconds) if seconds else cancel.is_set()
    if is_cancelled:
        raise Cancelled("the model transfer was cancelled")
