"""Tests a device with a tiny generated model, whose result NumPy computes on the CPU.

Runtimes that need a vendor's compiler on a PC (Coral, Hailo, Rockchip) have no such model.
"""

from __future__ import annotations

import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import (
    Cancelled,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    ModelUnsupported,
    WorkerCrashed,
)
from edgesdk.inference.backend import (
    ArtifactStore,
    Backend,
    Device,
    LoadOptions,
    Session,
    device_errors,
    load_limits,
)
from edgesdk.inference.model_file import ModelFile
from edgesdk.inference.protobuf import encode_field
from edgesdk.inference.session import samples

# As a fraction of the output's range. It admits float16 and bfloat16 arithmetic.
TOLERANCE = 0.02
FAILED_SELF_TEST = "failed its self-test"
_SIZE = 16
_CHANNELS = 8
# A driver that takes longer to compile one layer has hung. The second is for engine builders.
_COMPILE_S = 120.0
_BUILD_S = 600.0


@dataclass(frozen=True)
class SelfTest:
    """A model file with one input and one output, and the function that it computes.

    A backend that does not read ONNX can return its own from a method ``self_test()``.
    """

    name: str
    content: bytes
    answer: Callable[[NDArray[Any]], NDArray[Any]]

    @contextmanager
    def file(self) -> Iterator[ModelFile]:
        """Writes the model to a temporary file."""
        with tempfile.TemporaryDirectory(prefix="edgesdk-") as folder:
            path = Path(folder, self.name)
            path.write_bytes(self.content)
            yield ModelFile.of(path, precision="fp32")

    def difference(self, session: Session) -> float:
        """Returns the largest error of *session*, as a fraction of the output's range."""
        worst = 0.0
        for inputs in samples(session.describe().inputs, 2):
            expected = self.answer(next(iter(inputs.values())))
            output = next(iter(session.infer(inputs).values()), np.empty(0))
            if output.shape != expected.shape or not np.isfinite(output).all():
                return float("inf")
            worst = max(worst, float(np.abs(output - expected).max() / np.ptp(expected)))
        return worst


class SelfTestResult(NamedTuple):
    """The result of a self-test. *difference* is as in :meth:`SelfTest.difference`.

    The outcome is ``unavailable`` if the model did not load, and ``failed`` if it did not run,
    or if the driver crashed or hung.
    """

    file: str
    outcome: Literal["agrees", "disagrees", "failed", "unavailable"]
    detail: str = ""
    difference: float | None = None
    milliseconds: float | None = None
    precision: str = ""


_passed: weakref.WeakKeyDictionary[Backend, set[tuple[str, str]]] = weakref.WeakKeyDictionary()


def self_test_of(backend: Backend, device: str) -> SelfTest | None:
    """Returns the self-test that *backend* can compile for *device*, if there is one."""
    test: SelfTest = getattr(backend, "self_test", _convolution)()
    return test if backend.supports(ModelFile(Path(test.name)), device) else None


def run_self_test(
    backend: Backend,
    device: str,
    store: ArtifactStore | None = None,
    precision: Literal["exact", "fast"] = "fast",
    cancel: threading.Event | None = None,
) -> SelfTestResult | None:
    """Tests *device*, by default at the precision that nodes prefer. Returns None if it has no
    self-test. Raises Cancelled."""
    test = self_test_of(backend, device)
    if test is None:
        return None

    compile_s = _BUILD_S if backend.caps.prepare_cost == "minutes" else _COMPILE_S
    with test.file() as model, load_limits(cancel, compile_s):
        options = LoadOptions(threads=1, precision=precision, store=store)
        try:
            with device_errors(backend.name, device):
                artifact = backend.prepare(model, device, options, None, cancel)
                session = backend.load(artifact, device, options)
        except ModelUnsupported:  # for example, an NPU that runs quantised models only
            return None
        except Cancelled:
            raise
        except (WorkerCrashed, DeviceLost) as error:
            return SelfTestResult(test.name, "failed", str(error))
        except EdgeError as error:
            return SelfTestResult(test.name, "unavailable", str(error))
        try:
            with device_errors(backend.name, device):
                difference = test.difference(session)
                start_s = time.perf_counter()
                session.warm((1,), rounds=1)
            elapsed_ms = round((time.perf_counter() - start_s) * 1e3, 2)
        except Cancelled:
            raise
        except EdgeError as error:
            return SelfTestResult(test.name, "failed", str(error))
        finally:
            session.unload()

    used_precision = session.describe().precision
    if difference > TOLERANCE:
        detail = f"its result differs from the CPU's by {difference:.2g} of the range"
        return SelfTestResult(test.name, "disagrees", detail, None, elapsed_ms, used_precision)
    _passed.setdefault(backend, set()).add((device, precision))
    return SelfTestResult(test.name, "agrees", "", difference, elapsed_ms, used_precision)


def require_correct(
    backend: Backend,
    device: Device,
    store: ArtifactStore | None = None,
    precision: Literal["exact", "fast"] = "fast",
    cancel: threading.Event | None = None,
) -> None:
    """Raises DeviceUnavailable if a local accelerator computes the self-test wrongly or not at all.

    A device that passed is not tested again in this process. One that cannot load the self-test is
    judged by the model that is loaded next.
    """
    if device.kind in ("cpu", "other") or (device.name, precision) in _passed.get(backend, ()):
        return
    result = run_self_test(backend, device.name, store, precision, cancel)
    if result is not None and result.outcome in ("disagrees", "failed"):
        raise DeviceUnavailable(
            f"{device.name} {FAILED_SELF_TEST}: {result.detail}; see: edgesdk doctor",
            backend=backend.name,
            device=device.name,
            detail=FAILED_SELF_TEST,
        )


@cache
def _convolution() -> SelfTest:
    """Returns an ONNX model of a 3x3 convolution and a Relu, with a dynamic batch size.

    The numbers are the fields of onnx.proto, so that the ``onnx`` package is not needed.
    """
    kernel = np.sin(np.arange(_CHANNELS * 27) ** 2).astype("<f4").reshape(_CHANNELS, 3, 3, 3)

    def tensor(name: bytes, *shape: int) -> bytes:
        batch = _message((2, b"n"))  # a named dimension is dynamic
        dimensions = [batch, *(_message((1, size)) for size in shape)]
        tensor_shape = _message(*((1, dimension) for dimension in dimensions))
        float_tensor = _message((1, 1), (2, tensor_shape))
        return _message((1, name), (2, _message((1, float_tensor))))

    convolution = _message((1, b"image"), (1, b"kernel"), (2, b"sums"), (4, b"Conv"))
    relu = _message((1, b"sums"), (2, b"features"), (4, b"Relu"))
    weights = _message(*((1, n) for n in kernel.shape), (2, 1), (8, b"kernel"), (9, bytes(kernel)))
    graph_input = tensor(b"image", 3, _SIZE, _SIZE)
    graph_output = tensor(b"features", _CHANNELS, _SIZE - 2, _SIZE - 2)
    graph = _message(
        (1, convolution),
        (1, relu),
        (2, b"self-test"),
        (5, weights),
        (11, graph_input),
        (12, graph_output),
    )

    def answer(image: NDArray[Any]) -> NDArray[Any]:
        windows = np.lib.stride_tricks.sliding_window_view(image, (3, 3), axis=(2, 3))
        return np.asarray(np.maximum(np.einsum("nchwij,ocij->nohw", windows, kernel), 0))

    ir_version = 8
    opset = _message((2, 17))
    content = _message((1, ir_version), (2, b"edgesdk"), (7, graph), (8, opset))
    return SelfTest("self-test.onnx", content, answer)


def _message(*fields: tuple[int, int | bytes]) -> bytes:
    return b"".join(encode_field(number, value) for number, value in fields)
