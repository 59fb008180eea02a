"""Benchmarks models on the local backends and devices."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np

from edgesdk import __version__
from edgesdk.errors import BackendUnavailable, EdgeError, ModelInvalid
from edgesdk.inference import Backend, LoadOptions, ModelFile, Tensors, discover, open_session
from edgesdk.inference.host import cores, processor, resident_bytes
from edgesdk.inference.session import samples
from edgesdk.models import Codec, ModelCard, ModelRegistry, Variant

_MODEL_SUFFIXES = (".onnx", ".tflite", ".xml", ".pb", ".ort")
_FRAME_SHAPE = (1080, 1920, 3)
_WARM_UP_CALLS = 2
_MIN_TIMED_CALLS = 5


class ModelTiming(msgspec.Struct, frozen=True, kw_only=True):
    """Timing of ``infer`` for whole batches on one device.

    memory_mb: the growth of resident memory from loading the model and running it once.
    """

    model: str
    file: str
    sha256: str
    backend: str
    backend_version: str
    device: str
    executed_on: str
    precision: str
    evidence: Literal["real", "stand-in"]
    threads: int
    batch: int
    rounds: int
    p50_ms: float
    p99_ms: float
    items_per_second: float
    load_ms: float
    memory_mb: float


class CodecRow(msgspec.Struct, frozen=True, kw_only=True):
    """Preprocessing time for a 1080p frame, and postprocessing time for the model's outputs."""

    model: str
    encode_p50_ms: float
    decode_p50_ms: float


class BenchFailure(msgspec.Struct, frozen=True, kw_only=True):
    """A model and device that could not be measured, with the reason."""

    model: str
    backend: str
    device: str
    error: str
    message: str


class BenchDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``bench --json``. *load_average* shows whether the machine was busy."""

    schema: Literal[1] = 1
    command: Literal["bench"] = "bench"
    edgesdk: str
    processor: str
    cores: int
    load_average: float
    models: list[ModelTiming]
    codecs: list[CodecRow]
    failures: list[BenchFailure]


@dataclass(frozen=True)
class BenchModel:
    """A model file to benchmark, with its card if it has one."""

    name: str
    file: ModelFile
    card: ModelCard | None = None
    variant: Variant | None = None


def benchmark(
    models: Sequence[str],
    backends: Sequence[str],
    devices: Sequence[str],
    options: LoadOptions,
    seconds: float,
    progress: Callable[[str], object] = lambda step: None,
) -> BenchDocument:
    """Measures *models* on *backends* and *devices*, each batch size for *seconds*.

    An empty sequence means all that are installed. Raises ModelError and BackendUnavailable.
    """
    bench_models = _find_models(models)
    targets = list(_available_devices(backends, devices))
    if bench_models and not targets:
        requested = ", ".join([*backends, *devices]) or "backends"
        raise BackendUnavailable(
            f"{requested}: not available on this machine; run edgesdk doctor for the reason",
            reason="package",
        )

    load_average = os.getloadavg()[0]
    all_timings: list[ModelTiming] = []
    codecs: dict[str, CodecRow] = {}
    failures: list[BenchFailure] = []
    for model in bench_models:
        for backend, device in targets:
            if not backend.supports(model.file, device):
                continue
            progress(f"{model.name} on {backend.name}:{device}")
            try:
                timings, codec_timing = _measure(model, backend, device, options, seconds)
            except EdgeError as error:
                failures.append(
                    BenchFailure(
                        model=model.name,
                        backend=backend.name,
                        device=device,
                        error=type(error).__name__,
                        message=str(error),
                    )
                )
                continue
            all_timings += timings
            if codec_timing is not None:
                codecs.setdefault(model.name, codec_timing)

    return BenchDocument(
        edgesdk=__version__,
        processor=processor(),
        cores=cores(),
        load_average=round(load_average, 2),
        models=all_timings,
        codecs=list(codecs.values()),
        failures=failures,
    )


def _find_models(references: Sequence[str]) -> list[BenchModel]:
    """Resolves file paths and model references. With none, returns every installed model."""
    registry = ModelRegistry()
    cards = []
    if not references:
        cards = [entry.card for entry in registry.list() if entry.present and entry.card]
    bench_models = []
    for reference in references:
        path = Path(reference)
        if path.suffix not in _MODEL_SUFFIXES:
            cards.append(registry.resolve(reference))
        elif path.is_file():
            bench_models.append(BenchModel(path.name, ModelFile.of(path)))
        else:
            raise ModelInvalid(f"there is no model file at {path}")

    for card in cards:
        variants = [variant for variant in card.variants if card.is_present(variant)]
        if not variants:
            card.check_file(card.variants[0])  # Raises, with download instructions.
        for variant in variants:
            bench_models.append(BenchModel(card.name, card.model_file(variant), card, variant))
    return bench_models


def _available_devices(
    names: Sequence[str], devices: Sequence[str]
) -> Iterator[tuple[Backend, str]]:
    """Yields the available backends with their devices, limited to the backends *names* and to
    *devices*. An empty sequence selects all."""
    for entry in discover():
        is_selected = not names or entry.name in names
        if entry.backend is not None and is_selected and entry.probe().available:
            for device in entry.backend.devices():
                if not devices or device.name in devices:
                    yield entry.backend, device.name


def _measure(
    model: BenchModel, backend: Backend, device: str, options: LoadOptions, seconds: float
) -> tuple[list[ModelTiming], CodecRow | None]:
    """Measures one model on one device, each batch size for *seconds*. Raises EdgeError."""
    bytes_before = resident_bytes()
    start_ns = time.perf_counter_ns()
    session = open_session(backend, model.file, device, options)
    try:
        load_ns = time.perf_counter_ns() - start_ns
        spec = session.describe()
        ramp = np.linspace(0, 255, _FRAME_SHAPE[1], dtype=np.uint8)
        image = np.broadcast_to(ramp[None, :, None], _FRAME_SHAPE).copy(), "BGR", None
        codec = Codec(model.card, model.variant, spec) if model.card and model.variant else None

        def inputs(batch: int) -> Tensors:
            if codec is not None:
                return codec.encode([image] * (batch * codec.batch))[0]
            rows = samples(spec.inputs, batch)
            return {name: np.concatenate([row[name] for row in rows]) for name in rows[0]}

        outputs = session.infer(inputs(1))
        memory_bytes = max(0, resident_bytes() - bytes_before)

        timings = []
        for batch in spec.batches:
            durations_ns = _time_calls(partial(session.infer, inputs(batch)), seconds)
            timings.append(
                ModelTiming(
                    model=model.name,
                    file=model.file.path.name,
                    sha256=model.file.sha256,
                    backend=backend.name,
                    backend_version=spec.backend_version,
                    device=device,
                    executed_on=spec.executed_on,
                    precision=spec.precision,
                    evidence=spec.evidence,
                    threads=spec.threads,
                    batch=batch,
                    rounds=len(durations_ns),
                    p50_ms=_ms(np.quantile(durations_ns, 0.5)),
                    p99_ms=_ms(np.quantile(durations_ns, 0.99)),
                    items_per_second=round(batch * len(durations_ns) * 1e9 / sum(durations_ns), 2),
                    load_ms=_ms(load_ns),
                    memory_mb=round(memory_bytes / 2**20, 1),
                )
            )

        if codec is None:
            return timings, None
        _, geometries = codec.encode([image])
        encode_ns = _time_calls(partial(codec.encode, [image]), seconds / 2)
        decode_ns = _time_calls(partial(codec.decode, outputs, geometries), seconds / 2)
        return timings, CodecRow(
            model=model.name,
            encode_p50_ms=_ms(np.quantile(encode_ns, 0.5)),
            decode_p50_ms=_ms(np.quantile(decode_ns, 0.5)),
        )
    finally:
        session.unload()


def _time_calls(call: Callable[[], object], seconds: float) -> list[int]:
    """Returns the duration of each call in nanoseconds, for *seconds* and at least five calls. Two
    warm-up calls are discarded.
    """
    durations_ns: list[int] = []
    end_s = time.monotonic() + seconds
    while len(durations_ns) < _WARM_UP_CALLS + _MIN_TIMED_CALLS or time.monotonic() < end_s:
        start_ns = time.perf_counter_ns()
        call()
        durations_ns.append(time.perf_counter_ns() - start_ns)
    return durations_ns[_WARM_UP_CALLS:]


def _ms(nanoseconds: Any) -> float:
    return round(float(nanoseconds) / 1e6, 3)
