"""Binds each of Frigate's detectors to the model that it uploaded, and loads that model.

The handshake names a file but not its content, so every handshake is asked for the upload, and the
connection stays bound to that file's digest until it closes.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.integrations.frigate.cards import InputForm, input_size
from edgesdk.integrations.frigate.outage import KnownDetector, OutageWatch
from edgesdk.support.model_references import is_path

if TYPE_CHECKING:
    from edgesdk.integrations.detection import DetectionService
    from edgesdk.integrations.frigate.models import FrigateModels
    from edgesdk.models.card import ModelCard

log = logging.getLogger(__name__)

REGISTRY_SUFFIX = ".edgesdk"
"""Frigate's ``path: /NAME.edgesdk`` selects the registry's model NAME; no such file is needed."""
_CONFIRM_S = 25.0  # of the 30 s that Frigate waits for a handshake
_UPLOAD_S = 20.0  # from the handshake's first message to the end of the upload
_LOADING_POLL_S = 0.02
_REVIEW_S = 1.0
_ANY_FORM = InputForm("", 0, 0, False, "", 0)


@dataclass(eq=False)
class ModelBinding:
    """The model of one connection.

    Attributes:
        client: The connection's name in the pool's status.
        name: The model's file name; empty before a handshake.
        detector: The model, once it has arrived.
        cards: The card, or the error, for each request format; None while it is being prepared.
        expected: The format for which the model was loaded during the handshake.
        requested: The format of its requests, if that is another one.
        handshake_s: When it was asked for the upload that has not arrived yet; otherwise 0.
        active: Whether it has shown that it did not give up on an earlier handshake.
        refusal: Why its handshake failed.
        variants: The added files that *cards* include.
        upcoming: The card that replaces *cards* when it has loaded.
    """

    client: str = ""
    name: str = ""
    detector: KnownDetector | None = None
    cards: dict[InputForm, ModelCard | EdgeError | None] = field(default_factory=dict)
    expected: InputForm | None = None
    requested: InputForm | None = None
    handshake_s: float = 0.0
    active: bool = False
    refusal: str = ""
    variants: list[Path] = field(default_factory=list)
    upcoming: ModelCard | None = None


@dataclass(eq=False)
class _Handshake:
    """A handshake that waits for its model. If *is_certain*, the requests will use *card*."""

    binding: ModelBinding
    reply: Callable[[bool], object]
    deadline_s: float
    card: ModelCard | None = None
    is_certain: bool = False


class ModelBindings:
    """Does the slow work of handshakes on its own thread, one step at a time. Thread-safe.

    Only that thread uses *models*, so no upload is pruned while another step needs it.
    *record* is the file in which the detectors are remembered across restarts.
    """

    def __init__(self, service: DetectionService, models: FrigateModels, record: Path) -> None:
        self._service = service
        self._models = models
        self._record = record
        uploads = [KnownDetector(name, models[name], expected=False) for name in models.names()]
        self._outage = OutageWatch(record, uploads)
        self._work: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._bindings: list[ModelBinding] = []
        self._handshakes: list[_Handshake] = []
        self._cards: dict[str, ModelCard] = {}  # everything loaded for Frigate, by digest
        self._refused: ModelBinding | None = None  # stays reported after its connection has closed
        self._last_error = ""
        self.connections = 0
        """The number of open connections, including those that have sent nothing."""

    def start(self) -> None:
        self._work.put(self._preload)
        threading.Thread(target=self._run, name="frigate-models", daemon=True).start()

    def close(self) -> None:
        self._work.put(None)

    def open(self, client: str) -> ModelBinding:
        binding = ModelBinding(client)
        self._bindings.append(binding)
        return binding

    def release(self, binding: ModelBinding) -> None:
        self._bindings.remove(binding)

    def upload(self, binding: ModelBinding, data: bytes, reply: Callable[[bool], object]) -> None:
        """Binds *binding* to the file *data*, and calls *reply* with whether the model can run."""
        binding.handshake_s = 0.0
        binding.active = True
        self._work.put(partial(self._store, self._begin(binding, reply), data))

    def select(self, binding: ModelBinding, reply: Callable[[bool], object]) -> None:
        """As :meth:`upload`, for a name that ends in :data:`REGISTRY_SUFFIX`."""
        handshake = self._begin(binding, reply)
        binding.detector = KnownDetector(binding.name)
        # A download must not delay the other detectors.
        work = partial(self._obtain, handshake)
        threading.Thread(target=work, name="frigate-download", daemon=True).start()

    def resume(self, binding: ModelBinding, form: InputForm) -> bool:
        """Binds a detector that outlived the previous process and made no handshake with this one.
        Returns False unless exactly one earlier model fits its requests."""
        fitting = {}
        for earlier in self._outage.earlier:
            earlier_form = earlier.received.form if earlier.received else None
            # The scale, which is the last field, cannot be read from every image.
            if earlier_form is None or earlier_form[:-1] == form[:-1]:
                fitting[earlier.key] = earlier
        if len(fitting) != 1:
            return False

        (record,) = fitting.values()
        if record.received is not None and not self._models.has_file(record.received):
            return False
        detector = KnownDetector(record.name, record.received)
        binding.name = record.name
        binding.detector = detector
        binding.expected = record.received.form if record.received else None
        return True

    def card(self, binding: ModelBinding, form: InputForm, wait_s: float) -> ModelCard | None:
        """Returns the card for requests of *form*; None if it is not prepared within *wait_s*.
        Raises EdgeError if there is none."""
        binding.active = True
        if binding.detector is None:  # its upload is still being stored
            return None
        if form not in binding.cards:
            # The previous card stays listed, so that it is not unloaded if it is needed again.
            retained = {key: card for key, card in binding.cards.items() if key == binding.expected}
            binding.cards = {**retained, form: None}
            prepared = threading.Event()
            self._work.put(partial(self._prepare, binding, form))
            self._work.put(prepared.set)
            prepared.wait(wait_s)
        outcome = binding.cards.get(form)
        if isinstance(outcome, EdgeError):
            raise outcome.with_traceback(None)
        return outcome

    def confirm_overdue(self) -> None:
        """Confirms the models that are still loading when Frigate is about to give up."""
        for handshake in list(self._handshakes):
            if handshake.deadline_s <= time.monotonic():
                self._end(handshake)

    def _begin(self, binding: ModelBinding, reply: Callable[[bool], object]) -> _Handshake:
        binding.detector = None
        binding.cards = {}
        binding.refusal = ""
        binding.requested = None
        handshake = _Handshake(binding, reply, time.monotonic() + _CONFIRM_S)
        self._handshakes.append(handshake)
        return handshake

    def _end(self, handshake: _Handshake, refusal: str = "") -> None:
        """Confirms *handshake*, or refuses it for the reason *refusal*."""
        binding = handshake.binding
        try:
            self._handshakes.remove(handshake)
        except ValueError:  # already confirmed
            if not refusal:
                return
            handshake.reply = lambda _is_loaded: None  # Frigate has had its reply

        binding.refusal = refusal
        self._refused = binding if refusal else None
        if not refusal:
            for other in list(self._bindings):
                if other.name == binding.name:
                    other.refusal = ""
        self._report()
        handshake.reply(not refusal)

    def _run(self) -> None:
        reviewed_s = time.monotonic()
        while True:
            with suppress(queue.Empty):
                work = self._work.get(timeout=_LOADING_POLL_S if self._handshakes else _REVIEW_S)
                if work is None:
                    return
                self._attempt(work)
            for handshake in list(self._handshakes):
                self._attempt(partial(self._advance, handshake))
            if time.monotonic() - reviewed_s >= _REVIEW_S:
                reviewed_s = time.monotonic()
                self._attempt(self._review)

    def _attempt(self, step: Callable[[], object]) -> None:
        """Runs *step*. Whatever fails, the thread must go on to serve later handshakes."""
        try:
            step()
        except Exception as error:
            if str(error) != self._last_error:  # a review would repeat it every second
                is_bug = not isinstance(error, EdgeError)
                log.error("cannot manage Frigate's models: %s", error, exc_info=is_bug)
            self._last_error = str(error)

    def _preload(self) -> None:
        for detector in self._outage.earlier:
            if detector.expected or detector is self._outage.earlier[-1]:
                with suppress(EdgeError):  # the handshake reports it
                    self._load(self._card_for(detector, None))

    def _store(self, handshake: _Handshake, data: bytes) -> None:
        """Stores the upload *data*, and starts loading it with the likeliest card."""
        binding = handshake.binding
        models = self._models
        self._outage.returned(binding.name)
        try:
            received = models.store(binding.name, data)
            if binding.name not in models or models[binding.name] is not received:
                log.info("received the model %s from Frigate", binding.name)
            models.keep(binding.name, received)
            binding.detector = KnownDetector(binding.name, received)
            binding.variants = models.variant_paths(received)
            signature = models.files(received)[0].signature
            binding.expected = models.expected_form(received)
            card = models.card(binding.name, binding.expected, received)
        except EdgeError as error:
            self._end(handshake, str(error))
            return

        binding.cards = {**binding.cards, binding.expected: card}
        # Without a size, a failure of the predicted card says nothing about the real one.
        handshake.is_certain = bool(received.form or input_size(signature))
        if signature is None and not self._service.peers:
            # Rockchip's runtime also rejects a good file if the predicted size is wrong.
            handshake.is_certain |= not (
                received.suffix == ".rknn" and self._service.has_backend("rknn")
            )

        self._attempt(self._clean_up)  # first: an accelerator may have no room for two models
        self._load(card, retry=True)
        handshake.card = card

    def _obtain(self, handshake: _Handshake) -> None:
        name = handshake.binding.name.removesuffix(REGISTRY_SUFFIX)
        try:
            self._models.registry.obtain(_checked_name(name))
        except EdgeError as error:
            self._work.put(partial(self._end, handshake, f"the model {name} is missing: {error}"))
        else:
            self._work.put(partial(self._select_card, handshake))

    def _select_card(self, handshake: _Handshake) -> None:
        binding = handshake.binding
        try:
            card = self._card_for(KnownDetector(binding.name), None)
        except EdgeError as error:
            self._end(handshake, str(error))
            return
        binding.cards = {_ANY_FORM: card}
        binding.expected = _ANY_FORM
        self._attempt(self._clean_up)
        self._load(card, retry=True)
        handshake.card = card
        handshake.is_certain = True

    def _advance(self, handshake: _Handshake) -> None:
        """Ends *handshake* if its model has loaded or failed."""
        if (card := handshake.card) is None:
            return
        self._service.announce(handshake.binding.client, card)
        if self._service.can_run(card):
            self._end(handshake)
        elif failure := self._service.failure(card):
            detector = handshake.binding.detector
            has_run = bool(detector and detector.received and detector.received.has_run)
            # A refusal lasts until Frigate is restarted, so a model that only lacks its node or its
            # accelerator at the moment is confirmed; the pool's status shows that it cannot run.
            if handshake.is_certain and not has_run and not self._service.is_emulated:
                self._end(handshake, failure)
            elif not has_run:
                self._end(handshake)

    def _prepare(self, binding: ModelBinding, form: InputForm) -> None:
        if (detector := binding.detector) is None:
            return
        try:
            prepared = self._card_for(detector, form)
            self._load(prepared)
        except EdgeError as error:
            binding.cards = {**binding.cards, form: error}
        else:
            binding.cards = {form: prepared}
            binding.expected = form
            binding.requested = form

    def _card_for(self, detector: KnownDetector, form: InputForm | None) -> ModelCard:
        if (received := detector.received) is None:
            name = _checked_name(detector.name.removesuffix(REGISTRY_SUFFIX))
            card = self._models.registry.resolve(name)
            if card.task != "detect":
                raise EdgeError(f"the model {name} has the task {card.task}; expected a detector")
            return card
        form = form or self._models.expected_form(received)
        return self._models.card(detector.name, form, received)

    def _load(self, card: ModelCard, *, retry: bool = False) -> None:
        self._cards[card.digest] = card
        self._service.load(card, retry=retry)

    def _review(self) -> None:
        """Follows the variants, saves the records and unloads unused models. Runs every second."""
        for binding in list(self._bindings):
            detector = binding.detector
            if detector is None or binding.refusal:
                continue
            if binding.active:
                self._outage.returned(binding.name)
            if (received := detector.received) is not None:
                self._follow_variants(binding, detector)
                cards = _cards_of(binding)
                received.has_run |= any(map(self._service.can_run, cards))
                # A format that fails, as with a wrong model_type, must not decide the handshake
                # that follows its correction.
                form = binding.requested
                if list(binding.cards) == [form] and any(map(self._service.has_worked, cards)):
                    received.form = form

        self._save()
        self._report()
        if any(binding.cards for binding in list(self._bindings)):
            self._unload_unused()
        self._models.flush()

    def _follow_variants(self, binding: ModelBinding, detector: KnownDetector) -> None:
        """Moves *binding* to a card with the variants that were added or removed, once it runs."""
        assert detector.received is not None
        variants = self._models.variant_paths(detector.received)
        if variants == binding.variants or (form := binding.expected) is None:
            return
        card = self._models.card(detector.name, form, detector.received)
        self._load(card)
        binding.upcoming = card
        if self._service.can_run(card) or not any(map(self._service.can_run, _cards_of(binding))):
            binding.cards = {form: card}
            binding.variants = variants
            binding.upcoming = None
            self._service.announce(binding.client, card)

    def _is_idle(self) -> bool:
        """Returns whether a connection may be a working detector that has had no motion yet."""
        bindings = list(self._bindings)
        unproven = any(binding.detector and not binding.active for binding in bindings)
        return unproven or self.connections > len(bindings)

    def _save(self) -> None:
        working = [b.detector for b in list(self._bindings) if b.detector and not b.refusal]
        self._outage.save(working, idle=self._is_idle())

    def _report(self) -> None:
        bindings = list(self._bindings)
        now = time.monotonic()
        refusals = [
            binding.refusal for binding in (self._refused, *bindings) if binding and binding.refusal
        ]
        without_upload = [
            binding.name
            for binding in bindings
            if binding.handshake_s and now - binding.handshake_s > _UPLOAD_S
        ]
        missing = self._outage.missing(idle=self._is_idle())
        errors = [c for b in bindings for c in list(b.cards.values()) if isinstance(c, EdgeError)]

        problem = ""
        if refusals:
            problem = f"Frigate has given up until it is restarted: {refusals[0]}"
        elif errors:
            problem = f"{errors[0]}; then restart Frigate"
        elif missing:
            problem = (
                f"Frigate's detector for {', '.join(missing)} has not returned since edgesdk was "
                f"started; restart Frigate (if it no longer uses this pool, stop edgesdk and "
                f"delete {self._record})"
            )
        elif without_upload:
            missing = (without_upload[0],)
            problem = (
                f"Frigate asked for the model {without_upload[0]} but did not upload it; restart "
                "Frigate, and check that model.path exists in its container"
            )

        self._service.given_up = problem
        self._service.missing = missing
        self._service.required = [card for b in bindings if not b.refusal for card in _cards_of(b)]

    def _unload_unused(self) -> None:
        bindings = list(self._bindings)
        used_digests = {
            card.digest for b in bindings for card in (*_cards_of(b), b.upcoming) if card
        }
        awaited_folders = {
            self._models.file(detector.received).parent.resolve()
            for detector in self._outage.awaited(idle=self._is_idle())
            if detector.received
        }
        for digest, card in list(self._cards.items()):
            # A model of the registry may also serve HTTP clients.
            is_upload = self._models.owns(card)
            if digest not in used_digests and card.directory not in awaited_folders and is_upload:
                self._unload(card)

    def _unload(self, card: ModelCard) -> bool:
        is_unloaded = self._service.unload(card)
        if is_unloaded:
            self._cards.pop(card.digest, None)
        return is_unloaded

    def _clean_up(self) -> None:
        """Records the bindings, and deletes the uploads that no detector can ask for."""
        self._save()
        self._unload_unused()
        detectors = [binding.detector for binding in list(self._bindings)]
        detectors += self._outage.awaited(idle=self._is_idle())
        uploads = [detector.received for detector in detectors if detector and detector.received]
        self._models.prune(uploads, self._unload)


def _cards_of(binding: ModelBinding) -> list[ModelCard]:
    return [c for c in list(binding.cards.values()) if c and not isinstance(c, EdgeError)]


def _checked_name(name: str) -> str:
    """Raises EdgeError if *name* would make the registry read a file at a client's path."""
    if "/" in name or is_path(name) or "@" in name:
        raise EdgeError("expected the name of a model; see: edgesdk models list")
    return name
