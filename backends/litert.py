"""Runs ``.tflite`` files on CPUs with LiteRT (TensorFlow Lite), one interpreter per batch size."""

from __future__ import annotations

import ast
import base64
import contextlib
import importlib
import json
import math
import os
import re
import threading
import warnings
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib.metadata import PackageNotFoundError, version
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import BackendUnavailable, EdgeError, ModelInvalid, PrepareFailed, Reason
from edgesdk.inference.adapter import PackageBackend, open_batches
from edgesdk.inference.backend import (
    Artifact,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Probe,
    Quantisation,
    Tensors,
    TensorSpec,
    batched,
)
from edgesdk.inference.host import cores, processor
from edgesdk.inference.model_file import ModelFile, card_shapes, check_outputs, check_size
from edgesdk.inference.selftest import SelfTest
from edgesdk.inference.session import CheckedSession

# The successor first; all three have the same Interpreter.
PACKAGES = (
    ("ai-edge-litert", "ai_edge_litert.interpreter"),
    ("tflite-runtime", "tflite_runtime.interpreter"),
    ("tensorflow", "tensorflow.lite.python.interpreter"),
)
_POST_PROCESSING = "TFLite_Detection_PostProcess"
_MAX_TEXT = 8 << 20

# edgesdk.testing.models.tflite_relu(), compressed.
_RELU = zlib.decompress(
    base64.b64decode(
        "eNrjYGBgCHHzMd71//9/ESBbAYgNgJiBkYGBGUIxcAAxCxgyMPADcWpKempxSrZeSWpxSWZeOlgNSC8DAx+DBJAlw"
        "MAD1MMC5EHEZYDYA4h9gDgAbBYDQ25iZh7UGqB6EOAC6mIA6+OC2skDlYdhBix8JiA2gZr5AOgHZH2VUHlGqDwP2F"
        "0MYB4Pmh0VaGph7gLp4UbSIwyxVhgAM20U2w=="
    )
)


@cache
def backend() -> LiteRt:
    """Returns the one backend of this process; the runtime is imported when it is first used."""
    return LiteRt()


class LiteRt(PackageBackend):
    """Runs models in TFLite's interpreter. Thread-safe."""

    name = "litert"
    package = "ai-edge-litert"
    title = "LiteRT"
    caps = Caps(concurrent=True)
    suffixes = (".tflite",)
    lacking = (
        re.compile(r"unresolved custom op: ([\w.\-]+)"),
        re.compile(r"Didn't find op for builtin opcode '(\w+' version '\d+)'"),
        re.compile(r"Node number \d+ \((Flex\w+)\)"),
    )

    def probe(self) -> Probe:
        probe = super().probe()
        if probe.reason == "abi" and "tflite-runtime" in probe.detail:
            hint = " (tflite-runtime needs numpy 1; ai-edge-litert replaces it)"
            return replace(probe, next_step=probe.next_step + hint)
        if probe.available:
            return replace(probe, versions={runtime().package: probe.version})
        return probe

    def self_test(self) -> SelfTest:
        return SelfTest("self-test.tflite", _RELU, lambda x: np.maximum(x, 0))

    def relu(self, values: NDArray[np.float32]) -> NDArray[Any]:
        return _relu(runtime().module, values)

    @classmethod
    def lacks(cls, text: str) -> tuple[str, ...]:
        return tuple(name.replace("'", "") for name in super().lacks(text))

    def version(self) -> str:
        return runtime().version

    def devices(self) -> list[Device]:
        runtime()
        return [Device("CPU", "cpu", processor())]

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> LiteRtSession:
        self.require(device)
        model = artifact.model
        threads = options.threads or cores()
        threads_each = math.ceil(threads / options.parallel)
        places = [
            open_batches(options, lambda size: Interpreter(model, threads_each, size))
            for _ in range(options.parallel)
        ]
        check_outputs(model, [s.name for s in places[0][1].outputs])
        return LiteRtSession(places, model, artifact.backend_version, threads)


class Interpreter:
    """Holds one interpreter of the runtime's, set up for one batch size. One caller at a time."""

    def __init__(
        self, model: ModelFile, threads: int, batch: int, delegates: Sequence[Any] = ()
    ) -> None:
        try:
            self._runtime = runtime().module.Interpreter(
                model_path=os.fspath(model.path),
                num_threads=threads,
                experimental_delegates=list(delegates),
            )
        except Exception as error:
            invalid = ModelInvalid(f"LiteRT cannot read {model.path}: {LiteRt.brief(error)}")
            raise LiteRt.refusal(model.path, "CPU", error) or invalid from error
        self._resize(model, batch, fixed=bool(delegates))
        ins, outs = self._runtime.get_input_details(), self._runtime.get_output_details()
        roles, self.classes = self._post_processing()
        self.inputs = tuple(map(_spec, ins))
        self.outputs = tuple(replace(_spec(d), role=roles.get(d["index"], "")) for d in outs)
        self._inputs = [(d["name"], d["index"]) for d in ins]
        self._outputs = [(d["name"], d["index"]) for d in outs]

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference and copies its outputs; the GIL is free in ``invoke``."""
        try:
            for name, index in self._inputs:
                self._runtime.set_tensor(index, inputs[name])
            self._runtime.invoke()
        except (RuntimeError, ValueError) as error:
            raise LiteRt.failure(error, "CPU") from error
        return {name: self._runtime.get_tensor(index) for name, index in self._outputs}

    def precision(self) -> str:
        """Returns the type of the activations: LiteRT computes in the type that the file gives
        them."""
        details = self._runtime.get_tensor_details()
        kinds = {np.dtype(d["dtype"]).name for d in details if d["name"]}
        integer_types = kinds & {"int8", "uint8"}
        if "float32" in kinds:
            return "fp32+int8" if integer_types else "fp32"
        return "int8" if integer_types else "unknown"

    def _resize(self, model: ModelFile, batch: int, *, fixed: bool) -> None:
        """*fixed*: the model is compiled for its shapes, and a resize would only appear
        to succeed.
        """
        details = self._runtime.get_input_details()
        card_input_shapes = card_shapes(model, [(d["name"],) for d in details])
        try:
            for detail, card_shape in zip(details, card_input_shapes, strict=True):
                own = tuple(int(n) for n in detail["shape"])
                shape = own if card_shape is None else card_shape
                if len(shape) == len(own):
                    shape = tuple(o if s < 0 else s for s, o in zip(shape, own, strict=True))
                shape = batched(shape, batch)
                item = np.dtype(detail["dtype"]).itemsize
                check_size(model.path.name, detail["name"], shape, item)
                if own != shape and fixed:
                    raise LiteRt.misfit(model, ValueError(f"it is compiled for {list(own)}"))
                if own != shape:
                    self._runtime.resize_tensor_input(detail["index"], list(shape))
            self._runtime.allocate_tensors()
        except EdgeError:
            raise
        except Exception as error:
            refusal = LiteRt.refusal(model.path, "CPU", error)
            if refusal is not None:
                raise refusal from error
            if batch == 1 and model.inputs:
                raise LiteRt.misfit(model, error) from error
            raise PrepareFailed(
                f"LiteRT cannot set up {model.path.name}: {LiteRt.brief(error)}",
                backend=LiteRt.name,
                device="CPU",
                detail=str(error),
            ) from error

    def _post_processing(self) -> tuple[dict[int, str], int | None]:
        """Returns the output roles of the op TFLite_Detection_PostProcess by tensor, and its class
        count.

        Output names and order vary between files, but the op's order does not.
        """
        operators: list[Any] = getattr(self._runtime, "_get_ops_details", list)()
        for operator in operators:
            if operator["op_name"] == _POST_PROCESSING:
                roles = zip(
                    operator["outputs"], ("boxes", "classes", "scores", "count"), strict=False
                )
                scores = int(operator["inputs"][1])
                shapes = {d["index"]: d["shape"] for d in self._runtime.get_tensor_details()}
                return {int(i): role for i, role in roles}, int(shapes[scores][-1])
        return {}, None


class LiteRtSession(CheckedSession):
    """Runs a model with one interpreter per batch size and concurrent inference."""

    def __init__(
        self,
        places: list[dict[int, Interpreter]],
        model: ModelFile,
        version: str,
        threads: int,
        **place: Any,
    ) -> None:
        """*place* holds the IOSpec fields that describe the device, if it is not the CPU."""
        self._idle = places
        first_place = places[0][1]
        metadata = _metadata(model)
        if first_place.classes is not None:
            metadata["num_classes"] = str(first_place.classes)
        spec = IOSpec(
            first_place.inputs,
            first_place.outputs,
            tuple(sorted(places[0])),
            LiteRt.name,
            version,
            "CPU",
            executed_on="CPU",
            precision=first_place.precision(),
            threads=threads,
            metadata=metadata,
        )
        super().__init__(replace(spec, **place), len(places))

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        interpreters = self._idle.pop()
        try:
            return interpreters[batch].run(inputs)
        finally:
            self._idle.append(interpreters)

    def _release(self) -> None:
        self._idle = []


def _spec(detail: dict[str, Any]) -> TensorSpec:
    scale, zero_point = detail["quantization"]  # (0, 0) where there is none
    quantisation = Quantisation(float(scale), int(zero_point)) if scale > 0 else None
    shape = tuple(int(n) for n in detail["shape"])
    return TensorSpec(detail["name"], shape, np.dtype(detail["dtype"]).name, quantisation)


def _metadata(model: ModelFile) -> dict[str, str]:
    """Reads the zip that exporters append to a model: ``labels``, one per line, or Ultralytics'
    dict.
    """
    metadata: dict[str, str] = {}
    try:
        with zipfile.ZipFile(model.path) as archive:
            for info in archive.infolist()[:64]:
                if info.file_size > _MAX_TEXT:
                    continue
                text = archive.read(info).decode("utf-8", "replace")
                if text.lstrip().startswith("{"):
                    metadata.update({str(k): str(v) for k, v in _dict_of(text).items()})
                elif info.filename.lower().endswith((".txt", ".names", ".labels")):
                    metadata.setdefault("labels", text)
    except (zipfile.BadZipFile, ValueError, SyntaxError, OSError, RuntimeError, EOFError):
        pass  # most models have no zip
    return metadata


def _dict_of(text: str) -> dict[Any, Any]:
    """Parses a dict in JSON or Python syntax. Raises ValueError or SyntaxError."""
    try:
        values = json.loads(text)
    except ValueError:
        values = ast.literal_eval(text)
    return values if isinstance(values, dict) else {}


@dataclass(frozen=True)
class Runtime:
    """Holds the module with ``Interpreter``, and the package that provides it."""

    package: str
    version: str
    module: Any


_lock = threading.Lock()
_runtime_cache: Runtime | None = None


def runtime(preferred: str = "") -> Runtime:
    """Returns the first package whose interpreter runs a tiny model, cached per process. Raises
    BackendUnavailable.

    An import is not enough: tflite-runtime imports with numpy 2, but fails on its first model.
    """
    global _runtime_cache
    with _lock:
        if _runtime_cache is None:
            _runtime_cache = _search(preferred)
        return _runtime_cache


def _search(preferred: str) -> Runtime:
    failures = []
    reason: Reason = "package"
    for package, name in sorted(PACKAGES, key=lambda candidate: candidate[0] != preferred):
        try:
            with warnings.catch_warnings():
                # Its warning about future Python support is not relevant to users.
                warnings.simplefilter("ignore", FutureWarning)
                module = importlib.import_module(name)
        except ImportError as error:
            if (error.name or "").split(".")[0] != name.split(".")[0]:
                failures.append(f"{package}: {error}")
                reason = "library"
            continue
        except Exception as error:
            failures.append(f"{package}: {type(error).__name__}: {error}")
            reason = "library"
            continue
        try:
            PackageBackend.check(partial(_relu, module))
        except Exception as error:
            failures.append(f"{package} imports but cannot run a model: {error}")
            reason = "abi"
            continue
        return Runtime(package, version_of(package), module)
    detail = "; ".join(failures) or f"none of {', '.join(p for p, _ in PACKAGES)} is installed"
    raise BackendUnavailable(
        f"LiteRT cannot be used: {detail}; pip install ai-edge-litert",
        reason=reason,
        backend="litert",
        detail=detail,
    )


def version_of(package: str) -> str:
    """Returns the installed version of *package*, or ``unknown``."""
    try:
        return version(package)
    except PackageNotFoundError:
        return "unknown"


def _relu(module: Any, values: NDArray[np.float32]) -> NDArray[Any]:
    interpreter = module.Interpreter(model_content=_RELU)
    # XNNPACK prints a banner once per process; trigger it while output is suppressed
    with _no_stderr():
        interpreter.allocate_tensors()
    interpreter.set_tensor(interpreter.get_input_details()[0]["index"], values)
    interpreter.invoke()
    result: NDArray[Any] = interpreter.get_tensor(interpreter.get_output_details()[0]["index"])
    return result


@contextlib.contextmanager
def _no_stderr() -> Iterator[None]:
    """Temporarily discards native code's output on standard error."""
    saved_stderr, null_device = os.dup(2), os.open(os.devnull, os.O_WRONLY)
    os.dup2(null_device, 2)
    try:
        yield
    finally:
        os.dup2(saved_stderr, 2)
        os.close(saved_stderr)
        os.close(null_device)
