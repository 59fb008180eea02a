"""Loads a model: the fastest backend for its card, with its session and what it costs."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from edgesdk.errors import BackendError, BackendUnavailable, EdgeError, ModelError
from edgesdk.files import write_atomically
from edgesdk.inference import (
    ArtifactStore,
    Backend,
    BackendEntry,
    Device,
    IOSpec,
    LoadOptions,
    ModelFile,
    Session,
    discover,
)
from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.session import RenewableSession, rows_agree
from edgesdk.models.batch_check import validate_batches
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.codec import Codec
from edgesdk.models.preprocess import ResizedImage
from edgesdk.runtime.request import MAX_GROUP, Execution, ImageRegion, SerialBatch

_KEPT = 2000
_MAX_BYTES = 4 << 20

log = logging.getLogger(__name__)

LoadProgress = Callable[[float, str], None]
# A larger batch is used where it makes an item at least this much cheaper than the next smaller.
_WORTH = 0.95
_ROUNDS = 10
_Refusals = list[tuple[str, EdgeError | None]]
"""Why ways to run a card were not taken, for people; and as what was raised."""
BATCHES = (1, 2, 4, 8)


class BenchmarkCache:
    """Keeps measured nanoseconds of one inference, by key, in a file. A file that cannot be used
    costs time only.

    Not thread-safe; several processes may use one file, the last one to write wins.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: dict[str, int] = {}
        with suppress(OSError, msgspec.DecodeError), path.open("rb") as file:
            self._known = msgspec.json.decode(file.read(_MAX_BYTES), type=dict[str, int])
        self.get = self._known.get

    def put(self, key: str, nanoseconds: int) -> None:
        """Keeps *nanoseconds* for *key*; of too many keys the oldest go."""
        self._known.pop(key, None)
        self._known[key] = nanoseconds
        while len(self._known) > _KEPT:
            del self._known[next(iter(self._known))]
        if self._path != Path(os.devnull):
            with suppress(OSError):
                write_atomically(self._path, msgspec.json.encode(self._known))


@dataclass(frozen=True, eq=False)
class KnownModel:
    """Describes one variant of a card, with what encodes pictures for it; its session may be on
    another node. Thread-safe."""

    card: ModelCard
    variant: Variant
    fingerprint: str
    codec: Codec

    @property
    def digest(self) -> str:
        return self.card.digest

    @property
    def name(self) -> str:
        return self.card.name

    @property
    def travels(self) -> bool:
        return self.codec.features is None  # a backbone's outputs are larger than the picture

    def shrink(self, pictures: Sequence[ImageRegion | ResizedImage]) -> Sequence[ResizedImage]:
        return self.codec.shrink(pictures)

    @classmethod
    def of(cls, card: ModelCard) -> KnownModel:
        """Returns *card* without a session, by the first of its variants whose file is here, or the
        first.

        Raises CardError where the card lacks what only the file says.
        """
        present = (variant for variant in card.variants if card.is_present(variant))
        variant = next(present, card.variants[0])
        known = bool(variant.sha256) or card.is_present(variant)
        return cls(card, variant, card.sha256_of(variant) if known else "", Codec(card, variant))


@dataclass(frozen=True, eq=False)
class LoadedModel(KnownModel):
    """Runs one variant of a card in a session. Thread-safe.

    *equal_batches*: those of *batches* whose rows are, bit by bit, what each picture gives alone.
    *parallel*: how many inferences run at once. *runs_on* names the physical device; *others* are
    the same model on the node's other ones.
    """

    session: Session
    spec: IOSpec
    batches: tuple[int, ...]
    costs_ns: tuple[int, ...]
    hardware: str = ""
    equal_batches: tuple[int, ...] = (1,)
    parallel: int = 1
    runs_on: str = PROCESSOR
    others: list[LoadedModel] = field(default_factory=list)
    settled = True  # it was warmed

    @property
    def instances(self) -> Sequence[LoadedModel]:
        return (self, *self.others)

    @property
    def lanes(self) -> int:
        """Returns how many batches in flight keep its device busy."""
        return self.parallel + 1

    @property
    def pace_ns(self) -> int:
        """Returns the time from one result to the next while as many inferences run as may."""
        return self.costs_ns[0] // self.parallel

    @cached_property
    def max_batch(self) -> int:
        return len(self.costs_ns)

    def revive(self) -> None:
        if isinstance(self.session, RenewableSession):
            self.session.renew()
        self.session.warm((1,), rounds=1)

    def unload(self) -> None:
        """Unloads its sessions on all devices, after the inferences in flight."""
        for one in self.instances:
            one.session.unload()

    def execution(self, node: str = "") -> Execution:
        spec = self.spec
        return Execution(
            node=node,
            model=self.fingerprint,
            backend=spec.backend,
            backend_version=spec.backend_version,
            device=spec.device,
            executed_on=spec.executed_on,
            hardware=self.hardware,
            precision=spec.precision,
            evidence=spec.evidence,
        )

    def encode(
        self, pictures: Sequence[ImageRegion | ResizedImage], *, exact: bool = False
    ) -> tuple[Any, Sequence[Any]]:
        """Returns the inputs of the smallest batch that holds all pictures, and their geometries.

        exact: whatever is beside a picture in the batch, its values are the same bytes; so they may
        have to run in several batches.
        """
        sizes = self.equal_batches if exact else self.batches
        most, count = sizes[-1], len(pictures)
        if count > most:
            parts = [pictures[first : first + most] for first in range(0, count, most)]
            inputs, geometries = zip(
                *(self.encode(part, exact=exact) for part in parts), strict=True
            )
            return SerialBatch(inputs), geometries
        size = next(size for size in sizes if size >= count)
        # A file that was exported for so many pictures at once takes no fewer.
        return self.codec.encode(pictures, size * self.codec.batch)

    def infer(self, inputs: Any, ready_ns: int = 0) -> Any:
        """Runs one batch. *ready_ns*: since when it could have run, which emulated accelerators
        ask."""
        if isinstance(inputs, SerialBatch):
            return SerialBatch([self.infer(each) for each in inputs.each])
        return self.session.infer(inputs)

    def decode(
        self, outputs: Any, geometries: Sequence[Any], options: tuple[tuple[str, Any], ...]
    ) -> Sequence[Any]:
        """Returns one value for each picture."""
        if isinstance(outputs, SerialBatch):
            parts = zip(outputs.each, geometries, strict=True)
            return [value for part, placed in parts for value in self.decode(part, placed, options)]
        return self.codec.decode(outputs, geometries, **dict(options))


class _Wanted(NamedTuple):
    """Says how a model is to be loaded, and who is told of it."""

    batches: Sequence[int]
    progress: LoadProgress | None = None
    cancel: threading.Event | None = None


class _Way(NamedTuple):
    """Describes one way to run a card: a variant in a backend on one of its devices."""

    variant: Variant
    backend: Backend
    device: Device

    @property
    def runs_on(self) -> str:
        return self.device.chip(self.backend.name)


class ModelLoader:
    """Loads models, one session for each card and device. Not thread-safe.

    *speeds* is the file of what was measured. *threads* and *parallel*: see
    :class:`~edgesdk.inference.LoadOptions`.
    """

    def __init__(
        self,
        *,
        threads: int = 0,
        parallel: int = 1,
        backends: Sequence[str] = (),
        store: ArtifactStore | None = None,
        speeds: Path | None = None,
    ) -> None:
        self._threads = threads or len(os.sched_getaffinity(0))
        self._parallel = parallel
        self.serial_ns = 0
        """How long a SerialBatch of the models that are loaded from now on may take, where
        inferences run in parallel."""
        self._preferred = tuple(backends)
        self._store = store
        self._speeds = BenchmarkCache(speeds or Path(os.devnull))
        self._loaded: dict[str, LoadedModel] = {}

    def load(
        self,
        card: ModelCard,
        *,
        batches: Sequence[int] = (1,),
        progress: LoadProgress | None = None,
        cancel: threading.Event | None = None,
    ) -> LoadedModel:
        """Returns the session of *card*; the second call for one card returns the first one's.

        It is loaded on each device that can run it, the fastest first, the rest as its *others*.
        With several ways to run it on one device (variants, backends) each is loaded and timed, and
        the fastest is kept; what was timed before is not timed again. Raises ModelError or
        BackendError that says what was tried and why it failed.
        """
        if card.digest in self._loaded:
            return self._loaded[card.digest]
        refusals: _Refusals = []
        found: list[LoadedModel] = []
        left_out: list[str] = []
        try:
            for name, ways in self._ways(card, refusals).items():
                best = self._fastest(card, ways, _Wanted(batches, progress, cancel), refusals)
                found += () if best is None else (best,)
                left_out += () if best is not None else (f"{name}: {refusals[-1][0]}",)
            if not found:
                raise _nothing_runs(card, refusals)
            first, *others = sorted(found, key=lambda model: model.pace_ns)
            loaded = self._loaded[card.digest] = replace(first, others=_alike(first, others))
        except BaseException:
            for model in found:
                model.unload()
            raise
        for refusal in left_out:
            log.warning("%s does not run on %s", card.name, refusal)
        return loaded

    def spread(self, model: LoadedModel, batches: Sequence[int]) -> bool:
        """Loads *model* on devices that have come since it was loaded; returns whether there are
        any."""
        here = {one.runs_on for one in model.instances}
        late = self._ways(model.card, [], late=True)
        new = [ways for name, ways in late.items() if name not in here]
        found = [self._fastest(model.card, ways, _Wanted(batches), []) for ways in new]
        model.others.extend(_alike(model, [one for one in found if one is not None]))
        return len(model.instances) > len(here)

    def work_ns(self, model: LoadedModel) -> int:
        """Times an inference of *model*; on the processor without what others take of it."""
        if model.runs_on != PROCESSOR:
            return model.costs_ns[0]
        began_ns = time.process_time_ns()
        model.session.warm((1,), _ROUNDS)
        return (time.process_time_ns() - began_ns) // (_ROUNDS * self._threads)

    def unload(self, digest: str) -> None:
        """Unloads the model of the card *digest*, if it is here, after the inferences in flight."""
        if digest in self._loaded:
            self._loaded.pop(digest).unload()

    def close(self) -> None:
        """Unloads every session; idempotent."""
        for digest in list(self._loaded):
            self.unload(digest)

    def _fastest(
        self, card: ModelCard, ways: list[_Way], wanted: _Wanted, refusals: _Refusals
    ) -> LoadedModel | None:
        """Returns the fastest of the *ways* for one device; None where none works."""
        keys = {way: self._speed_key(card, way) for way in ways}
        known = {way: self._speeds.get(key) or 0 for way, key in keys.items()}
        alone = bool(self._preferred) or all(known.values())
        best: LoadedModel | None = None
        for way in ways if self._preferred or not alone else sorted(ways, key=known.__getitem__):
            try:
                found = self._open(card, way, wanted)
            except (ModelError, BackendError) as error:
                refusals.append((f"{way.backend.name}: {error}", error))
                continue
            # A busy moment must not hand the next run to another runtime, with other results.
            self._speeds.put(keys[way], min(found.pace_ns, known[way] or found.pace_ns))
            if best is not None:
                slower, found = sorted((best, found), key=lambda model: -model.pace_ns)
                slower.session.unload()
            best = found
            if alone:
                break
        return best

    def _speed_key(self, card: ModelCard, way: _Way) -> str:
        backend, device = way.backend, way.device
        where = "" if device.name == PROCESSOR else f" {device.name}"
        # Of one file with inputs of several sizes each has a time of its own.
        _, at, size = card.name.partition("@")
        return (
            f"{card.sha256_of(way.variant)}{at}{size} {backend.name} {backend.probe().version} "
            f"{self._threads}/{self._parallel}{where}"
        )

    def _ways(
        self, card: ModelCard, refusals: _Refusals, *, late: bool = False
    ) -> dict[str, list[_Way]]:
        """Returns the ways to run *card* by device, which several backends may offer.

        late: only of backends whose devices may come while the node runs.
        """
        entries = discover()
        if late:
            entries = [e for e in entries if getattr(e.backend, "comes_later", False)]
        if self._preferred:
            known = {entry.name: entry for entry in entries}
            missing = [name for name in self._preferred if name not in known]
            refusals += [(f"{name}: no such backend is installed", None) for name in missing]
            named = [name for name in known if declared_devices(name)]
            entries = [known[n] for n in dict.fromkeys([*self._preferred, *named]) if n in known]
        found: dict[str, list[_Way]] = {}
        for entry in entries:
            able = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
            for variant in card.variants:
                if not able & set(variant.backends):
                    continue
                devices, why_not = _usable(entry)
                if devices and not card.is_present(variant):
                    devices, why_not = [], f"{card.file_of(variant)} is not there"
                if why_not:
                    refusals.append((f"{entry.name}: {why_not}", None))
                for device in devices:
                    assert entry.backend is not None
                    way = _Way(variant, entry.backend, device)
                    found.setdefault(way.runs_on, []).append(way)
        if not found and not refusals:
            wanted = sorted({str(v.backend) for v in card.variants})
            refusals.append((f"its variants are for {', '.join(wanted)}", None))
        return found

    def _open(self, card: ModelCard, way: _Way, wanted: _Wanted) -> LoadedModel:
        variant, backend, device = way
        file = card.model_file(variant)
        support = backend.supports(file, device.name)
        if not support:
            raise BackendError(support.reason, backend=backend.name, device=device.name)
        on_cpu = device.kind == "cpu"
        parallel = self._parallel if backend.caps.concurrent and on_cpu else 1
        # As the runtime itself would run it: on CPUs with bfloat16 OpenVINO's default is half again
        # as fast as float32, and provenance tells which it was.
        options = LoadOptions(
            threads=self._threads,
            batches=tuple(wanted.batches),
            precision="fast",
            store=self._store,
            parallel=parallel,
        )
        # Few models gain from batches on a CPU, and each size is compiled by itself: where two
        # pictures together are no cheaper than one by one, no more are tried.
        few = options.batches[:2] if on_cpu else options.batches
        session, costs = _warmed(way, file, replace(options, batches=few), wanted)
        if few != options.batches and _worthwhile(costs) != (1,):
            session.unload()
            session, costs = _warmed(way, file, options, wanted)
        try:
            spec = session.describe()
            # A card that does not fit its model is reported now, and not at each frame.
            codec = Codec(card, variant, spec)
            valid = validate_batches(codec, session.infer, _worthwhile(costs))
            sizes = tuple(valid)
            return LoadedModel(
                card,
                variant,
                card.sha256_of(variant),
                codec,
                session,
                spec,
                sizes,
                _cost_by_items(costs, sizes, self.serial_ns if parallel > 1 else 0),
                device.full_name,
                _equal(session, spec, [size for size in sizes if valid[size]]),
                parallel,
                way.runs_on,
            )
        except BaseException:
            session.unload()
            raise


def _usable(entry: BackendEntry) -> tuple[list[Device], str]:
    """Returns the devices of a backend, or why it has none."""
    probe = entry.probe()
    if not probe.available or entry.backend is None:
        step = f"; {probe.next_step}" if probe.next_step else ""
        return [], f"{probe.reason}: {probe.detail}{step}"
    try:
        devices = entry.backend.devices()
    except BackendError as error:
        return [], str(error)
    return devices, "" if devices else probe.detail or "no device of it is here"


def _alike(first: LoadedModel, others: Sequence[LoadedModel]) -> list[LoadedModel]:
    """Returns those of *others* that take the pictures of *first*; unloads the rest."""
    alike = [one for one in others if one.codec.form == first.codec.form]
    for one in others:
        if one not in alike:
            words = "%s does not run %s beside %s: its variant takes other pictures"
            log.warning(words, one.runs_on, one.name, first.runs_on)
            one.unload()
    return alike


def _warmed(
    way: _Way, file: ModelFile, options: LoadOptions, wanted: _Wanted
) -> tuple[Session, Mapping[int, int]]:
    """Returns a session, and what a batch of each size takes."""
    backend, device = way.backend, way.device.name
    artifact = backend.prepare(file, device, options, wanted.progress, wanted.cancel)
    session = backend.load(artifact, device, options)
    if way.device.kind != "cpu":
        session = RenewableSession(session, partial(backend.load, artifact, device, options))
    try:
        return session, session.warm()
    except BaseException:
        session.unload()
        raise


def _nothing_runs(card: ModelCard, refusals: _Refusals) -> EdgeError:
    """Makes one error for all ways that failed; a single one keeps its own error."""
    errors = [error for _, error in refusals if error is not None]
    if len(refusals) == len(errors) == 1:
        return errors[0]
    message = f"no backend runs model {card.name!r}: " + "; ".join(text for text, _ in refusals)
    wrong = next((error for error in errors if isinstance(error, ModelError)), None)
    if wrong is not None:
        return type(wrong)(message)
    return BackendUnavailable(message + "; see: edgesdk doctor", reason="package")


def _worthwhile(costs: Mapping[int, int]) -> tuple[int, ...]:
    """Returns the batch sizes that make an item cheaper: on a CPU, often none does."""
    sizes = [1]
    for size in sorted(costs):
        if size > 1 and costs[size] / size < _WORTH * costs[sizes[-1]] / sizes[-1]:
            sizes.append(size)
    return tuple(sizes)


def _equal(session: Session, spec: IOSpec, sizes: Sequence[int]) -> tuple[int, ...]:
    """Returns those of *sizes* whose results are bit-identical to single inferences: a runtime may
    use other kernels for a batch."""
    run = session.infer
    return tuple(
        size
        for size in sizes
        if size == 1 or rows_agree(spec.inputs, run, run, size, np.array_equal)
    )


def _cost_by_items(
    costs: Mapping[int, int], sizes: Sequence[int], serial_ns: int
) -> tuple[int, ...]:
    """Returns the cost of 1, 2, ... items: that of the smallest batch that holds them, never
    falling; then that of several batches in a row, while it is within *serial_ns*."""
    each = [next(size for size in sizes if size >= items) for items in range(1, sizes[-1] + 1)]
    found = list(accumulate((max(1, costs[size]) for size in each), max))
    most, full = len(found), found[-1]
    while len(found) < MAX_GROUP and found[-most] + full <= serial_ns:
        found.append(found[-most] + full)
    return tuple(found)
