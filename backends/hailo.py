"""Runs ``.hef`` files on Hailo-8, 8L and 10H accelerators with HailoRT.

Each file is compiled for one accelerator type. HailoRT 4 supports Hailo-8 and 8L, and HailoRT 5
supports Hailo-10H. In both, the driver and the library must have the same version. The adapter uses
the API that is common to HailoRT 4.18 to 5.2.
"""

from __future__ import annotations

import re
import sys
import threading
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import (
    BackendUnavailable,
    CardError,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
)
from edgesdk.inference import (
    Artifact,
    CheckedSession,
    IOSpec,
    LoadOptions,
    ModelFile,
    Probe,
    Session,
    Support,
    Tensors,
    TensorSpec,
)
from edgesdk.inference.model_file import card_shapes, check_outputs
from edgesdk.inference.worker import WorkerBackend, evidence

_MAGIC = b"\x01HEF"
# The offset of the header message, by format version.
_HEADER_BYTES = {0: 32, 1: 28, 2: 44, 3: 56}
# By the header's architecture number: the accelerator that a file is compiled for, followed by the
# others that HailoRT accepts for it.
_ARCHITECTURES = {
    0: ("HAILO8",),
    1: ("HAILO8",),
    2: ("HAILO8",),
    3: ("HAILO8L", "HAILO8"),
    4: ("HAILO15M", "HAILO15H", "HAILO10H"),
    5: ("HAILO10H", "HAILO15H"),
    6: ("HAILO15L",),
    103: ("HAILO10H", "HAILO15H"),
}
# The number of highest-scoring boxes kept from a model with built-in NMS.
_BOXES = 100
_FIELDS = ("y_min", "x_min", "y_max", "x_max", "score", "class_id")
_ANSWER_MS = 1000
# After some errors HailoRT stops the model's pipeline for good, and only a new one helps.
_FAILURES = 3
# Outputs of these format orders hold records of boxes, and take a buffer of bytes.
_RECORDS = ("HAILO_NMS_BY_SCORE", "HAILO_NMS_WITH_BYTE_MASK")
_OLDEST = (4, 18)
_FIRST_FOR_NUMPY_2 = (5, 1, 1)


@cache
def backend() -> Hailo:
    """Returns the one backend of this process."""
    return Hailo()


class Hailo(WorkerBackend):
    """Runs models on Hailo accelerators. Thread-safe. A device is named by its bus address."""

    name = "hailo"
    suffixes = (".hef",)
    chip = "Hailo accelerator"
    package = "hailo_platform"
    install = (
        "install HailoRT from hailo.ai (on a Raspberry Pi: apt install hailo-all), and create "
        "the virtual environment with --system-site-packages"
    )
    variant_from = (
        "take the .hef for this accelerator from Hailo's Model Zoo, or compile the model with "
        "Hailo's Dataflow Compiler, and add it as a variant for the backend hailo"
    )

    def probe(self) -> Probe:
        probe = super().probe()
        driver = probe.versions.get("driver", "")
        if driver and driver.split("-")[0] != probe.version.split("-")[0]:
            detail = (
                f"HailoRT is version {probe.version}, but its driver is {driver}: the versions "
                "must match"
            )
            step = (
                f"install driver version {probe.version}, or the HailoRT version that matches the "
                "driver"
            )
            return replace(probe, available=False, reason="version", detail=detail, next_step=step)
        if not probe.available:
            return probe
        if _numbers(probe.version) < _OLDEST:
            detail = f"HailoRT {probe.version} lacks the asynchronous Python API"
            step = "install HailoRT 4.18 or newer, and its driver"
            return replace(probe, available=False, reason="version", detail=detail, next_step=step)
        # Reported only where there is a conflict.
        numpy = probe.versions.get("NumPy")
        return replace(probe, warning=_numpy_advice(probe.version, numpy)) if numpy else probe

    def supports(self, model: ModelFile, device: str) -> Support:
        support = super().supports(model, device)
        try:
            return self._fits(model.path, device) if support else support
        except ModelInvalid as error:
            return Support("no", str(error))

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        fits = self._fits(artifact.model.path, device)
        if not fits:
            raise ModelUnsupported(fits.reason)
        return super().load(artifact, device, options)

    def _fits(self, path: Path, device: str) -> Support:
        """Checks whether the file is compiled for the accelerator."""
        installed = next(
            (d.full_name.split(" ")[0] for d in self.devices() if d.name == device), ""
        )
        compatible = architectures_of(path) if path.is_file() else ()
        if not compatible or not installed or installed in compatible:
            return Support("yes")
        return Support(
            "no",
            f"{path.name} is compiled for {_product_name(compatible[0])}, and {device} is a "
            f"{_product_name(installed)}",
        )


def architectures_of(path: Path) -> tuple[str, ...]:
    """Returns the accelerators that can run the HEF at *path*, its compilation target first.

    Empty if the header's architecture number is unknown. Raises ModelInvalid.
    """
    with path.open("rb") as file:
        head = file.read(96)
    version = int.from_bytes(head[4:8], "big")
    if head[:4] != _MAGIC or version not in _HEADER_BYTES or len(head) < 12:
        raise ModelInvalid(f"{path} is not a HEF file that HailoRT 4 or 5 can read")
    # A Protocol Buffers message: field 1 is the header, whose field 1 is the architecture (omitted
    # if 0).
    header_fields = head[_HEADER_BYTES[version] :]
    number = (
        header_fields[3] if header_fields[:1] == b"\x0a" and header_fields[2:3] == b"\x08" else 0
    )
    return _ARCHITECTURES.get(number, ())


def _product_name(architecture: str) -> str:
    return architecture.replace("HAILO", "Hailo-")


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:3])


def _numpy_advice(hailort: str, numpy: str) -> str:
    return (
        f"Hailo's build of HailoRT {hailort} needs NumPy 1, and reads every buffer as empty with "
        f"NumPy {numpy}: run pip install 'numpy<2' 'opencv-contrib-python-headless<4.12'"
    )


# The following functions run in a worker.


def _numpy_conflict() -> bool:
    """Returns whether HailoRT's bindings predate NumPy 2, which is installed.

    They are built with pybind11 2.10, which misreads the item size of NumPy 2's arrays. A
    distribution may rebuild them with pybind11 2.12 or newer, which asks for ``NumpyVersion``.
    """
    import hailo_platform  # type: ignore[import-not-found]

    old = _numbers(str(hailo_platform.__version__)) < _FIRST_FOR_NUMPY_2
    if not old or _numbers(np.__version__) < (2,):
        return False
    bindings = getattr(sys.modules.get("hailo_platform.pyhailort._pyhailort"), "__file__", None)
    return not bindings or b"NumpyVersion" not in Path(bindings).read_bytes()


def versions() -> dict[str, str]:
    """Returns the versions of HailoRT and of its driver, where one is loaded; and of NumPy, if it
    conflicts with them.
    """
    import hailo_platform

    by_package = {"HailoRT": str(hailo_platform.__version__)}
    for module in sorted(Path("/sys/module").glob("hailo*/version")):
        by_package["driver"] = module.read_text().strip()
    if _numpy_conflict():
        by_package["NumPy"] = np.__version__
    return by_package


def listed() -> list[tuple[str, str, str]]:
    """Returns name, kind and description of each accelerator."""
    from hailo_platform import Device

    device_list = []
    for name in Device.scan():
        with Device(name) as device:
            architecture = device.control.identify().device_architecture.name
        device_list.append((name, "npu", f"{architecture} at {name}"))
    return device_list


@cache
def _target(device: str) -> Any:
    """Returns this process's handle to *device*, which all of its models share."""
    from hailo_platform import HailoSchedulingAlgorithm, VDevice

    params = VDevice.create_params()
    params.scheduling_algorithm = HailoSchedulingAlgorithm.ROUND_ROBIN
    # Given its own argument device_ids, VDevice ignores params and turns the scheduler off.
    params.device_ids = [device]
    return VDevice(params)


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device* in this process."""
    from hailo_platform import HailoRTException

    path = artifact.model.path
    try:
        target = _target(device)
    except HailoRTException as error:
        text = f"cannot open the Hailo device {device}; is another program using it? {error}"
        raise DeviceUnavailable(text, backend="hailo", device=device) from None
    try:
        return HailoSession(target.create_infer_model(str(path)), artifact, device)
    except HailoRTException as error:
        raise _refusal(path, error) from None


def _refusal(path: Path, error: Exception) -> EdgeError:
    if "HEF" in str(error):
        return ModelInvalid(f"HailoRT rejected {path}: {error}")
    return PrepareFailed(f"HailoRT cannot set up {path.name}: {error}", backend="hailo")


class HailoSession(CheckedSession):
    """Runs a HEF model. Images are passed as bytes unless the card specifies otherwise; outputs are
    float32.

    If the file has built-in NMS, as the Model Zoo's files do, the outputs are its boxes.
    """

    def __init__(self, model: Any, artifact: Artifact, device: str) -> None:
        from hailo_platform import FormatType

        card = artifact.model
        shapes = card_shapes(card, [(stream.name,) for stream in model.inputs])
        inputs = []
        for stream, shape in zip(model.inputs, shapes, strict=True):
            dtype = card.dtypes.get(stream.name if stream.name in card.inputs else "", "uint8")
            stream.set_format_type(getattr(FormatType, dtype.upper(), FormatType.UINT8))
            inputs.append(TensorSpec(stream.name, (1, *stream.shape), dtype))
            if shape is not None and shape != inputs[-1].shape:
                raise CardError(
                    f"the card of {card.path.name} gives input {stream.name!r} the shape "
                    f"{list(shape)}; the file has {list(inputs[-1].shape)}"
                )
        self._nms = next((stream.name for stream in model.outputs if stream.is_nms), None)
        for stream in model.outputs:
            stream.set_format_type(FormatType.FLOAT32)
        outputs = [TensorSpec(s.name, (1, *s.shape), "float32") for s in model.outputs]
        if self._nms is not None:
            sizes = {"boxes": (1, _BOXES, 4), "classes": (1, _BOXES), "scores": (1, _BOXES)}
            sizes["count"] = (1,)
            outputs = [TensorSpec(k, v, "float32", role=k) for k, v in sizes.items()]
        else:
            check_outputs(card, [spec.name for spec in outputs])
        self._results = {s.name: (tuple(s.shape), _buffer_type(s)) for s in model.outputs}
        self._has_run, self._failures = False, 0
        self._model: Any = model.configure()
        version = artifact.backend_version
        super().__init__(
            IOSpec(
                tuple(inputs),
                tuple(outputs),
                (1,),
                Hailo.name,
                version,
                device,
                executed_on=f"Hailo {device}",
                precision="int8",
                threads=0,
                evidence=evidence(version),
                decoded=self._nms is not None,
            )
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        from hailo_platform import HailoRTException

        output_buffers = {name: np.zeros(*buffer) for name, buffer in self._results.items()}
        # The bindings refuse a read-only array, even as an input.
        input_buffers = {
            name: np.require(array[0], requirements=["C", "W"]) for name, array in inputs.items()
        }
        errors: list[Exception | None] = []
        done = threading.Event()

        def completed(completion_info: Any) -> None:  # HailoRT passes it by this name
            errors.append(completion_info.exception)
            done.set()

        try:
            self._model.wait_for_async_ready(_ANSWER_MS)
            try:
                bindings = self._model.create_bindings(
                    input_buffers=input_buffers, output_buffers=output_buffers
                )
                # Not run(): a job that fails after its start reports only to the callback.
                job = self._model.run_async([bindings], completed)
            except HailoRTException as error:
                self._check_numpy(error)
                raise
            job.wait(_ANSWER_MS)
        except HailoRTException as error:
            raise self._failure(error) from None
        if not done.wait(_ANSWER_MS / 1000):
            raise self._failure("the job did not complete")
        if errors[0] is not None:
            raise self._failure(errors[0])
        self._has_run, self._failures = True, 0
        if self._nms is not None:
            return _boxes(bindings.output(self._nms).get_buffer())
        return {name: array[np.newaxis] for name, array in output_buffers.items()}

    def _check_numpy(self, error: Exception) -> None:
        """Raises BackendUnavailable if NumPy's version explains why HailoRT refused the buffers."""
        if not self._has_run and _numpy_conflict():
            advice = _numpy_advice(self._spec.backend_version, np.__version__)
            text = f"HailoRT refused the buffers ({error}). {advice}"
            raise BackendUnavailable(text, reason="abi", backend=Hailo.name) from None

    def _failure(self, reason: object) -> EdgeError:
        self._failures += 1
        kind = DeviceLost if self._failures >= _FAILURES else InferFailed
        device = self._spec.device
        return kind(f"Hailo {device} failed: {reason}", backend=Hailo.name, device=device)

    def _release(self) -> None:
        self._model = None


def _buffer_type(stream: Any) -> str:
    return "uint8" if stream.is_nms and stream.format.order.name in _RECORDS else "float32"


def _boxes(rows_by_class: list[Any]) -> Tensors:
    """Returns the highest-scoring boxes. *rows_by_class*: rows of ymin, xmin, ymax, xmax, score for
    each class; or, from files that sort by score, objects of one box.
    """
    rows: list[NDArray[Any]] = [
        np.column_stack([np.reshape(boxes, (-1, 5)), np.full(len(boxes), number)])
        if isinstance(boxes, np.ndarray)
        else np.array([[getattr(boxes, key) for key in _FIELDS]])
        for number, boxes in enumerate(rows_by_class)
    ]
    all_rows = np.concatenate(rows) if rows else np.empty((0, 6))
    best = all_rows[np.argsort(-all_rows[:, 4], kind="stable")[:_BOXES]]
    full = np.zeros((1, _BOXES, 6), np.float32)
    full[0, : len(best)] = best
    return {
        "boxes": full[..., :4].copy(),
        "classes": full[..., 5].copy(),
        "scores": full[..., 4].copy(),
        "count": np.array([len(best)], np.float32),
    }
