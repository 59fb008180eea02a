"""Runs ``.rknn`` files on Rockchip NPUs (RK3562 to RK3588) with rknn-toolkit-lite2.

Each file is converted for specific SoCs. The toolkit does not report a file's inputs and outputs,
so the card specifies the input shapes and names the outputs by position: ``outputs = { boxes = "0",
scores = "1" }``.
"""

from __future__ import annotations

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import (
    BackendUnavailable,
    CardError,
    DeviceUnavailable,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
)
from edgesdk.inference import (
    Artifact,
    CheckedSession,
    Device,
    IOSpec,
    LoadOptions,
    Session,
    Tensors,
    TensorSpec,
)
from edgesdk.inference.model_file import ModelFile, check_outputs, check_size
from edgesdk.inference.worker import WorkerBackend, evidence

_MAGIC = b"RKNN"
# The number of individually addressable cores. Other SoCs select a core themselves or have only
# one.
_CORES = {"rk3588": 3, "rk3576": 2}
COMPATIBLE = Path("/proc/device-tree/compatible")  # lists names such as "rockchip,rk3588s"
_SOC_NAME_LENGTH = len("rk3588")  # a longer name is a variant of that SoC


@cache
def backend() -> Rknn:
    """Returns the one backend of this process."""
    return Rknn()


class Rknn(WorkerBackend):
    """Runs models on Rockchip's NPUs. Thread-safe. A device is a core, ``npu:0``, ..."""

    name = "rknn"
    suffixes = (".rknn",)
    chip = "Rockchip NPU"
    package = "rknnlite"
    install = (
        "pip install rknn-toolkit-lite2 (aarch64 only), and librknnrt.so of the same release into "
        "/usr/lib"
    )
    variant_from = (
        "convert the model's ONNX file for this SoC with rknn-toolkit2 on a PC, and add it as a "
        "variant for the backend rknn"
    )
    comes_later = False

    def devices(self) -> list[Device]:
        soc_name = soc()
        if not soc_name:
            return []
        cores = range(_CORES.get(soc_name, 1))
        return [Device(f"npu:{core}", "npu", f"{soc_name} core {core}") for core in cores]

    def address(self, device: str) -> str:
        return f"{soc()} {device}"


def soc() -> str:
    """Returns this board's SoC, such as ``rk3588``; empty if it has no Rockchip NPU."""
    try:
        names = COMPATIBLE.read_text(errors="replace").split("\0")
    except OSError:
        return ""

    for name in names:
        if name.startswith("rockchip,rk35"):
            return name.removeprefix("rockchip,")[:_SOC_NAME_LENGTH]
    return ""


# The following functions run in a worker.


def versions() -> dict[str, str]:
    """Returns the version of the toolkit."""
    import rknnlite.api  # type: ignore[import-not-found]

    toolkit_version = getattr(rknnlite.api, "__version__", "")
    try:
        return {"rknn-toolkit-lite2": toolkit_version or version("rknn-toolkit-lite2")}
    except PackageNotFoundError:
        raise BackendUnavailable("rknnlite is not Rockchip's package", reason="package") from None


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model in this process. *device* is the SoC and the core: ``rk3588 npu:0``."""
    from rknnlite.api import RKNNLite

    model = artifact.model
    soc_name, device = device.split(" ")
    with model.path.open("rb") as file:
        if file.read(len(_MAGIC)) != _MAGIC:
            raise ModelInvalid(f"{model.path} is not an .rknn file")

    runtime = RKNNLite()
    _check_platform(runtime, model, soc_name)
    if runtime.load_rknn(str(model.path)) != 0:
        raise ModelInvalid(f"rknn-toolkit-lite2 cannot read {model.path}")

    init_options = {}
    if soc_name in _CORES:  # only SoCs with several cores take a mask
        core = int(device.partition(":")[2])
        init_options["core_mask"] = 1 << core
    if runtime.init_runtime(**init_options) != 0:
        runtime.release()
        raise DeviceUnavailable(
            f"{model.path.name} does not start on {device}: librknnrt.so and the rknpu driver must "
            "be installed, in versions that are compatible with the file's rknn-toolkit2",
            backend=Rknn.name,
            device=device,
        )
    return RknnSession(runtime, artifact, soc_name, device)


def _check_platform(runtime: Any, model: ModelFile, soc_name: str) -> None:
    """Raises ModelUnsupported if the file names its SoCs, and *soc_name* is not among them."""
    report = runtime.list_support_target_platform(str(model.path)) or {}
    platforms = report.get("support_target_platform", ())
    if platforms and soc_name not in [name.lower()[:_SOC_NAME_LENGTH] for name in platforms]:
        raise ModelUnsupported(
            f"{model.path.name} is converted for {', '.join(platforms)}, and this is a {soc_name}"
        )


class RknnSession(CheckedSession):
    """Runs a model in one of the toolkit's ``RKNNLite`` runtimes."""

    def __init__(self, runtime: Any, artifact: Artifact, soc_name: str, device: str) -> None:
        model = artifact.model
        inputs = _inputs(model)
        self._runtime = runtime
        self._input_names = [spec.name for spec in inputs]

        # The toolkit does not report the outputs, so one inference on zeros shows them.
        output_arrays = self._infer([_zeros(spec) for spec in inputs])
        outputs = tuple(
            TensorSpec(str(number), array.shape, array.dtype.name)
            for number, array in enumerate(output_arrays)
        )
        check_outputs(model, [spec.name for spec in outputs])

        version = artifact.backend_version
        super().__init__(
            IOSpec(
                inputs,
                outputs,
                (1,),
                Rknn.name,
                version,
                device,
                executed_on=f"{soc_name} {device}",
                precision=model.precision,
                threads=0,
                evidence=evidence(version),
            )
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        output_arrays = self._infer([inputs[name] for name in self._input_names])
        return {str(number): array for number, array in enumerate(output_arrays)}

    def _infer(self, arrays: list[NDArray[Any]]) -> list[NDArray[Any]]:
        output_arrays: list[NDArray[Any]] | None = self._runtime.inference(inputs=arrays)
        if output_arrays is None:  # it logs, and raises nothing
            raise InferFailed("rknn-toolkit-lite2 returned no outputs", backend="rknn")
        return output_arrays

    def _release(self) -> None:
        self._runtime.release()


def _zeros(spec: TensorSpec) -> NDArray[Any]:
    return np.zeros([size or 1 for size in spec.shape], spec.dtype)


def _inputs(model: ModelFile) -> tuple[TensorSpec, ...]:
    if not model.inputs:
        raise CardError(f"{model.path.name} does not describe its inputs: specify them in its card")
    specs = []
    for name, shape in model.inputs.items():
        dtype = model.dtypes.get(name, "uint8")
        check_size(model.path.name, name, shape, np.dtype(dtype).itemsize)
        specs.append(TensorSpec(name or "image", tuple(shape), dtype))
    return tuple(specs)
