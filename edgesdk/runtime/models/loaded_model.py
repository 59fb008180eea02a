"""Describes a model that a node knows, and runs the batches of one that it has loaded."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from edgesdk.errors import InferFailed
from edgesdk.inference import IOSpec, Session
from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.session import RenewableSession
from edgesdk.inference.worker import Wrapper
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.codec import Codec
from edgesdk.models.postprocess.outputs import NOT_FINITE
from edgesdk.models.preprocess import InputImage, ResizedImage
from edgesdk.models.worker_codec import (
    DecodedBatch,
    ImageBatch,
    Options,
    run_in_worker,
    split_images,
)
from edgesdk.runtime.execution.request import Execution, ImageRegion, SerialBatch

if TYPE_CHECKING:
    from edgesdk.models.comparison.site_checks import SiteCheck

NO_PEER = "no peer runs model"
"""Begins the reason why a :class:`RemoteModel` has no results."""
AWAITS_DEVICE = "is still being built for its accelerator"


@dataclass(frozen=True, eq=False)
class KnownModel:
    """Describes one variant of a card with its codec. Thread-safe.

    Its session may be on another node. If it *is_interim*, another object replaces it once an
    accelerator's build has ended.
    """

    card: ModelCard
    variant: Variant
    fingerprint: str
    codec: Codec
    is_interim: bool = field(default=False, kw_only=True)

    @property
    def digest(self) -> str:
        return self.card.digest

    @property
    def name(self) -> str:
        return self.card.name

    @property
    def travels(self) -> bool:
        """Returns whether its inputs may be sent to peers."""
        return self.codec.features is None  # a backbone's outputs are larger than the image

    def shrink(self, images: Sequence[ImageRegion | ResizedImage]) -> Sequence[ResizedImage]:
        return self.codec.shrink(images)

    @classmethod
    def of(cls, card: ModelCard) -> KnownModel:
        """Describes *card* without loading it.

        It uses the first variant whose file is present, or else the first variant. Raises CardError
        if the card omits information that only the model file has.
        """
        present = (variant for variant in card.variants if card.is_present(variant))
        variant = next(present, card.variants[0])
        has_fingerprint = bool(variant.sha256) or card.is_present(variant)
        fingerprint = card.sha256_of(variant) if has_fingerprint else ""
        return cls(card, variant, fingerprint, Codec(card, variant))


@dataclass(frozen=True, eq=False)
class RemoteModel(KnownModel):
    """Describes a model that only peers can run; *obstacle* is why this node cannot."""

    obstacle: str
    lacks_only_files: bool = False

    @classmethod
    def awaiting_device(cls, model: KnownModel, failure: str = "") -> RemoteModel:
        """Describes *model* during its build, or after that has ended with a *failure*."""
        obstacle = failure or f"model {model.name!r} {AWAITS_DEVICE}"
        return cls(
            model.card, model.variant, model.fingerprint, model.codec, obstacle, is_interim=True
        )


@dataclass(frozen=True, eq=False)
class LoadedModel(KnownModel):
    """Runs one variant of a card in a session. Thread-safe.

    *equal_batches* lists those *batches* whose rows are bit-identical to single inferences.
    *parallel* is the number of concurrent inferences. *runs_on* names the physical device, and
    *others* holds the same model on the node's other devices. If larger batches were deferred,
    *load_batched* loads a second, independent instance with them, on any thread; its argument
    cancels that. If it *is_adjustable*, :meth:`revive` applies the loader's ``active_threads``,
    *work_ns* is the CPU time of an inference, and *threads* the count that it was loaded with.
    On a CPU, *load_resized* loads another instance with an input of the given height, and
    *smaller_inputs* holds those that are in use. *on_not_finite* is called for each such output.
    A *site_check* takes samples of its inputs, to compare its device with the CPU. If it
    *is_remote*, that device is on another machine. *wrapper* is its codec for the device's worker
    process, if that can run it, and is used unless the node *has_lone_camera*.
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
    load_batched: Callable[[threading.Event], LoadedModel] | None = None
    is_adjustable: bool = False
    load_resized: Callable[[int, threading.Event], LoadedModel] | None = None
    smaller_inputs: list[LoadedModel] = field(default_factory=list)
    work_ns: int = 0
    threads: int = 0
    on_not_finite: Callable[[], None] | None = None
    site_check: SiteCheck | None = None
    is_remote: bool = False
    wrapper: Wrapper | None = None
    has_lone_camera: threading.Event = field(default_factory=threading.Event)
    settled = True  # it is warmed up during loading

    @property
    def instances(self) -> Sequence[LoadedModel]:
        return (self, *self.others)

    @property
    def uses_worker_codec(self) -> bool:
        return self.wrapper is not None and not self.has_lone_camera.is_set()

    @property
    def lanes(self) -> int:
        """Returns how many batches in flight keep its device busy.

        A single inference at a time is supplied by the host stage. Several need one more lane for
        preprocessing and decoding.
        """
        return self.parallel + 1 if self.parallel > 1 else self.parallel

    @property
    def pace_ns(self) -> int:
        """Returns the interval between results at full concurrency."""
        return self.costs_ns[0] // self.parallel

    @cached_property
    def max_batch(self) -> int:
        return len(self.costs_ns)

    @property
    def has_wrong_results(self) -> bool:
        return self.site_check is not None and self.site_check.tally.verdict == "wrong"

    def mark_interim(self) -> None:
        """Tells all that hold this object to expect a successor, since a device builds it again."""
        object.__setattr__(self, "is_interim", True)

    def revive(self) -> None:
        if isinstance(self.session, RenewableSession):
            self.session.renew()
        self.session.warm((1,), rounds=1)

    def unload(self, *, keep: Sequence[LoadedModel] = ()) -> None:
        """Unloads its sessions on all devices, after the inferences in flight, except those that
        it shares with the instances *keep*."""
        for instance in (*self.instances, *self.smaller_inputs):
            if all(instance.session is not other.session for other in keep):
                instance.session.unload()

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
        self,
        images: Sequence[ImageRegion | ResizedImage],
        *,
        exact: bool = False,
        options: Collection[Options] = (),
    ) -> tuple[Any, Sequence[Any]]:
        """Returns the inputs of the smallest batch that holds all images, and their geometries.

        With *exact*, an image's values must not depend on the rest of the batch, so the images may
        be split into several batches. With all the *options* that :meth:`decode` will get, a
        worker can do most of both steps.
        """
        sizes = self.equal_batches if exact else self.batches
        if self.site_check is not None:
            self.site_check.offer(images[0])
        # A client's tensor may already be what the model takes.
        if options and self.uses_worker_codec and not isinstance(images[0], InputImage):
            resized = self.codec.shrink(images)
            return ImageBatch(resized, sizes, tuple(options)), [image.geometry for image in resized]

        # A file exported with a fixed batch size needs exactly that many images.
        batches = [
            self.codec.encode(part, size * self.codec.batch)
            for part, size in split_images(images, sizes)
        ]
        if len(batches) == 1:
            return batches[0]
        inputs, geometries = zip(*batches, strict=True)
        return SerialBatch(inputs), geometries

    def infer(self, inputs: Any, ready_ns: int = 0) -> Any:
        """Runs one batch.

        Emulated accelerators use *ready_ns*, the time at which it became runnable.
        """
        if isinstance(inputs, SerialBatch):
            return SerialBatch([self.infer(parts) for parts in inputs.parts])
        if isinstance(inputs, ImageBatch) and self.wrapper is not None:
            return run_in_worker(self.session, self.wrapper, inputs)
        return self.session.infer(inputs)

    def decode(self, outputs: Any, geometries: Sequence[Any], options: Options) -> Sequence[Any]:
        """Returns one value per image."""
        if isinstance(outputs, SerialBatch):
            values: list[Any] = []
            for part, part_geometries in zip(outputs.parts, geometries, strict=True):
                values += self.decode(part, part_geometries, options)
            return values
        try:
            if isinstance(outputs, DecodedBatch):
                decoded_values = outputs.values_for(options)
                self.codec.warn_of_unlabelled_classes(decoded_values)
                return decoded_values
            return self.codec.decode(outputs, geometries, **dict(options))
        except InferFailed as error:
            if error.detail == NOT_FINITE and self.on_not_finite is not None:
                self.on_not_finite()
            raise


ChangeIfLoaded = Callable[[LoadedModel, Callable[[], None]], bool]
"""Makes a change to a model that cannot be unloaded meanwhile. Returns False if it is gone."""
