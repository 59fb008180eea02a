"""Runs ``.tflite`` files on CPUs with LiteRT (TensorFlow Lite), one interpreter per batch size."""

from __future__ import annotations

import ast
import base64
import contextlib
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
    Tensors,
    TensorSpec,
    batched,
)
from edgesdk.inference.host import cores, processor
from edgesdk.inference.model_file import ModelFile, card_shapes, check_outputs, check_size
from edgesdk.inference.quantisation import Quantisation
from edgesdk.inference.runtimes.imports import import_runtime
from edgesdk.inference.selftest import SelfTest
from edgesdk.inference.session import CheckedSession

# The successor first; all three have the same Interpreter.
PACKAGES = (
    ("ai-edge-litert", "ai_edge_litert.interpreter"),
    ("tflite-runtime", "tflite_runtime.interpreter"),
    ("tensorflow", "tensorflow.lite.python.interpreter"),
)
_DELEGATE = "DELEGATE"  # the operator that replaces those which a delegate takes
_POST_PROCESSING = "TFLite_Detection_PostProcess"
_POST_PROCESSING_ROLES = ("boxes", "classes", "scores", "count")  # of its outputs, in order
# Limits on the metadata that is read from a model's zip.
_MAX_METADATA_FILES = 64
_MAX_METADATA_BYTES = 8 << 20
_STDERR_FD = 2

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
    # Patterns that extract the names of unsupported operators from the runtime's errors.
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
        interpreter_sets = [
            open_batches(options, lambda size: Interpreter(model, threads_each, size))
            for _ in range(options.parallel)
        ]
        single_batch = interpreter_sets[0][1]
        check_outputs(model, [spec.name for spec in single_batch.outputs])
        return LiteRtSession(interpreter_sets, model, artifact.backend_version, threads)


class Interpreter:
    """Wraps a LiteRT interpreter that is set up for one batch size. One caller at a time.

    Attributes:
        class_count: The number of classes of the model's post-processing operator, if it has one.
        delegated_operators: How many operators its *delegates* took, and the file's total; zeros
            without a delegate.
    """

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
        # Allocation applies XNNPACK, which is a delegate too.
        self.delegated_operators = _count_delegated(self._operators() if delegates else [])
        self._allocate(model, batch, has_fixed_shapes=bool(delegates))

        input_details = self._runtime.get_input_details()
        output_details = self._runtime.get_output_details()
        roles, self.class_count = self._post_processing()
        self.inputs = tuple(map(_spec, input_details))
        self.outputs = tuple(
            replace(_spec(detail), role=roles.get(detail["index"], "")) for detail in output_details
        )
        self._input_indices = [(detail["name"], detail["index"]) for detail in input_details]
        self._output_indices = [(detail["name"], detail["index"]) for detail in output_details]

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference and copies its outputs; the GIL is free in ``invoke``."""
        try:
            for name, index in self._input_indices:
                self._runtime.set_tensor(index, inputs[name])
            self._runtime.invoke()
        except (RuntimeError, ValueError) as error:
            raise LiteRt.failure(error, "CPU") from error
        return {name: self._runtime.get_tensor(index) for name, index in self._output_indices}

    def precision(self) -> str:
        """Returns the type of the activations: LiteRT computes in the type that the file gives
        them."""
        details = self._runtime.get_tensor_details()
        dtypes = {np.dtype(detail["dtype"]).name for detail in details if detail["name"]}
        is_quantised = bool(dtypes & {"int8", "uint8"})
        if "float32" in dtypes:
            return "fp32+int8" if is_quantised else "fp32"
        return "int8" if is_quantised else "unknown"

    def _allocate(self, model: ModelFile, batch: int, *, has_fixed_shapes: bool) -> None:
        """Resizes the inputs to the card's shapes at *batch*, and allocates the tensors.

        A model that *has_fixed_shapes* is compiled for them, and a resize would only appear to
        succeed.
        """
        details = self._runtime.get_input_details()
        card_input_shapes = card_shapes(model, [(detail["name"],) for detail in details])
        try:
            for detail, card_shape in zip(details, card_input_shapes, strict=True):
                file_shape = _shape_of(detail)
                shape = batched(_completed_shape(card_shape, file_shape), batch)
                item_bytes = np.dtype(detail["dtype"]).itemsize
                check_size(model.path.name, detail["name"], shape, item_bytes)
                if shape == file_shape:
                    continue
                if has_fixed_shapes:
                    raise LiteRt.misfit(model, ValueError(f"it is compiled for {list(file_shape)}"))
                self._runtime.resize_tensor_input(detail["index"], list(shape))
            self._runtime.allocate_tensors()
        except EdgeError:
            raise
        except Exception as error:
            raise _allocation_error(model, batch, error) from error

    def _operators(self) -> list[Any]:
        # A private method of the runtime, which not every version has.
        operators: list[Any] = getattr(self._runtime, "_get_ops_details", list)()
        return operators

    def _post_processing(self) -> tuple[dict[int, str], int | None]:
        """Returns the output roles of the op TFLite_Detection_PostProcess by tensor, and its class
        count.

        Output names and order vary between files, but the op's order does not.
        """
        for operator in self._operators():
            if operator["op_name"] != _POST_PROCESSING:
                continue
            output_indices = map(int, operator["outputs"])
            roles = dict(zip(output_indices, _POST_PROCESSING_ROLES, strict=False))

            scores_index = int(operator["inputs"][1])
            details = self._runtime.get_tensor_details()
            shapes = {detail["index"]: detail["shape"] for detail in details}
            return roles, int(shapes[scores_index][-1])
        return {}, None


def _count_delegated(operators: list[Any]) -> tuple[int, int]:
    """Returns how many of a file's operators were replaced by a delegate's, and their total.

    LiteRT goes on listing them: they are those between the inputs and outputs of a replacement.
    """
    own = [operator for operator in operators if operator["op_name"] != _DELEGATE]
    producers = {tensor: operator for operator in own for tensor in operator["outputs"]}
    replaced = set()
    for replacement in operators:
        pending = list(replacement["outputs"]) if replacement["op_name"] == _DELEGATE else []
        while pending:
            producer = producers.get(pending.pop())
            if producer is not None and producer["index"] not in replaced:
                replaced.add(producer["index"])
                pending += set(producer["inputs"]) - set(replacement["inputs"])
    return len(replaced), len(own)


def delegated_interpreter(model: ModelFile, delegate: object) -> Interpreter:
    """Returns an interpreter for single images that hands *model* to *delegate*."""
    interpreter = Interpreter(model, threads=1, batch=1, delegates=(delegate,))
    check_outputs(model, [spec.name for spec in interpreter.outputs])
    return interpreter


def delegated_session(
    interpreter: Interpreter,
    model: ModelFile,
    backend: str,
    device: str,
    executed_on: str,
    evidence: str,
) -> LiteRtSession:
    """Returns the session of a :func:`delegated_interpreter`, with these fields in its IOSpec."""
    fields = {"backend": backend, "device": device, "executed_on": executed_on}
    return LiteRtSession(
        [{1: interpreter}], model, runtime().version, threads=1, evidence=evidence, **fields
    )


def _completed_shape(
    card_shape: tuple[int, ...] | None, file_shape: tuple[int, ...]
) -> tuple[int, ...]:
    """Returns the card's shape, with the file's sizes where the card has none."""
    if card_shape is None:
        return file_shape
    if len(card_shape) != len(file_shape):
        return card_shape
    return tuple(
        file_size if card_size < 0 else card_size
        for card_size, file_size in zip(card_shape, file_shape, strict=True)
    )


def _allocation_error(model: ModelFile, batch: int, error: Exception) -> EdgeError:
    """Converts the runtime's *error* from resizing the inputs or allocating the tensors."""
    refusal: EdgeError | None = LiteRt.refusal(model.path, "CPU", error)
    if refusal is not None:
        return refusal
    if batch == 1 and model.inputs:  # the card's own shapes do not fit the file
        return LiteRt.misfit(model, error)
    return PrepareFailed(
        f"LiteRT cannot set up {model.path.name}: {LiteRt.brief(error)}",
        backend=LiteRt.name,
        device="CPU",
        detail=str(error),
    )


class LiteRtSession(CheckedSession):
    """Runs a model in LiteRT's interpreters.

    Each of *interpreter_sets* has one interpreter per batch size, and serves one inference at a
    time. *device_fields* replace the IOSpec fields that describe the device, if it is not the CPU.
    """

    def __init__(
        self,
        interpreter_sets: list[dict[int, Interpreter]],
        model: ModelFile,
        version: str,
        threads: int,
        **device_fields: Any,
    ) -> None:
        self._idle_sets = interpreter_sets
        by_batch = interpreter_sets[0]
        single_batch = by_batch[1]
        metadata = _metadata(model)
        if single_batch.class_count is not None:
            metadata["num_classes"] = str(single_batch.class_count)

        spec = IOSpec(
            single_batch.inputs,
            single_batch.outputs,
            tuple(sorted(by_batch)),
            LiteRt.name,
            version,
            "CPU",
            executed_on="CPU",
            precision=single_batch.precision(),
            threads=threads,
            metadata=metadata,
        )
        super().__init__(replace(spec, **device_fields), len(interpreter_sets))

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        interpreters = self._idle_sets.pop()
        try:
            return interpreters[batch].run(inputs)
        finally:
            self._idle_sets.append(interpreters)

    def _release(self) -> None:
        self._idle_sets = []


def _shape_of(detail: dict[str, Any]) -> tuple[int, ...]:
    return tuple(int(size) for size in detail["shape"])


def _spec(detail: dict[str, Any]) -> TensorSpec:
    scale, zero_point = detail["quantization"]  # (0, 0) where there is none
    quantisation = Quantisation(float(scale), int(zero_point)) if scale > 0 else None
    dtype = np.dtype(detail["dtype"]).name
    return TensorSpec(detail["name"], _shape_of(detail), dtype, quantisation)


def _metadata(model: ModelFile) -> dict[str, str]:
    """Reads the zip that exporters append to a model: ``labels``, one per line, or Ultralytics'
    dict.
    """
    metadata: dict[str, str] = {}
    try:
        with zipfile.ZipFile(model.path) as archive:
            for info in archive.infolist()[:_MAX_METADATA_FILES]:
                if info.file_size > _MAX_METADATA_BYTES:
                    continue
                text = archive.read(info).decode("utf-8", "replace")
                if text.lstrip().startswith("{"):
                    metadata.update({str(key): str(value) for key, value in _dict_of(text).items()})
                elif info.filename.lower().endswith((".txt", ".names", ".labels")):
                    metadata.setdefault("labels", text)
    except (
        zipfile.BadZipFile,
        zlib.error,
        ValueError,
        SyntaxError,
        OSError,
        RuntimeError,
        EOFError,
    ):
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
            _runtime_cache = _find_runtime(preferred)
        return _runtime_cache


def _find_runtime(preferred: str) -> Runtime:
    """Tries the package *preferred* first, and then the others in order."""
    failures = []
    reason: Reason = "package"
    for package, module_name in sorted(PACKAGES, key=lambda candidate: candidate[0] != preferred):
        try:
            with warnings.catch_warnings():
                # Its warning about future Python support is not relevant to users.
                warnings.simplefilter("ignore", FutureWarning)
                module = import_runtime(module_name)
        except ImportError as error:
            missing_package = (error.name or "").split(".")[0]
            if missing_package != module_name.split(".")[0]:  # it is installed, but broken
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

    package_names = ", ".join(package for package, _ in PACKAGES)
    detail = "; ".join(failures) or f"none of {package_names} is installed"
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
    # XNNPACK prints a banner once per process; trigger it while output is suppressed.
    with _no_stderr():
        interpreter.allocate_tensors()
    interpreter.set_tensor(interpreter.get_input_details()[0]["index"], values)
    interpreter.invoke()
    result: NDArray[Any] = interpreter.get_tensor(interpreter.get_output_details()[0]["index"])
    return result


@contextlib.contextmanager
def _no_stderr() -> Iterator[None]:
    """Temporarily discards native code's output on standard error."""
    saved_stderr = os.dup(_STDERR_FD)
    null_device = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null_device, _STDERR_FD)
    try:
        yield
    finally:
        os.dup2(saved_stderr, _STDERR_FD)
        os.close(saved_stderr)
        os.close(null_device)
