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
_HEADER_OFFSETS = {0: 32, 1: 28, 2: 44, 3: 56}
# How Protocol Buffers mark the field number 1, as a nested message and as an integer.
_MESSAGE_FIELD_1 = b"\x0a"
_INTEGER_FIELD_1 = b"\x08"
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
_MAX_BOXES = 100
_BOX_FIELDS = ("y_min", "x_min", "y_max", "x_max", "score", "class_id")
_SCORE_COLUMN = _BOX_FIELDS.index("score")
_CLASS_COLUMN = _BOX_FIELDS.index("class_id")
# Outputs of these format orders hold records of boxes, and take a buffer of bytes.
_RECORD_ORDERS = ("HAILO_NMS_BY_SCORE", "HAILO_NMS_WITH_BYTE_MASK")

_TIMEOUT_MS = 1000
# After some errors HailoRT stops the model's pipeline for good, and only a new one helps.
_MAX_CONSECUTIVE_FAILURES = 3
_MIN_VERSION = (4, 18)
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
        "install HailoRT from hailo.ai (on a Raspberry Pi, after dkms: apt install hailo-all, or "
        "hailo-h10-all for a Hailo-10H), and create the virtual environment with "
        "--system-site-packages"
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
        if _parse_version(probe.version) < _MIN_VERSION:
            detail = f"HailoRT {probe.version} lacks the asynchronous Python API"
            step = "install HailoRT 4.18 or newer, and its driver"
            return replace(probe, available=False, reason="version", detail=detail, next_step=step)

        conflicting_numpy = probe.versions.get("NumPy")  # reported only if there is a conflict
        if conflicting_numpy:
            return replace(probe, warning=_numpy_advice(probe.version, conflicting_numpy))
        return probe

    def supports(self, model: ModelFile, device: str) -> Support:
        support = super().supports(model, device)
        try:
            return self._architecture_support(model.path, device) if support else support
        except ModelInvalid as error:
            return Support("no", str(error))

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        support = self._architecture_support(artifact.model.path, device)
        if not support:
            raise ModelUnsupported(support.reason)
        return super().load(artifact, device, options)

    def _architecture_support(self, path: Path, device: str) -> Support:
        """Checks that the file is compiled for the accelerator, unless either is unknown."""
        architecture = self._architecture_of(device)
        compatible_architectures = architectures_of(path) if path.is_file() else ()
        is_unknown = not compatible_architectures or not architecture
        if is_unknown or architecture in compatible_architectures:
            return Support("yes")
        return Support(
            "no",
            f"{path.name} is compiled for {_product_name(compatible_architectures[0])}, and "
            f"{device} is a {_product_name(architecture)}",
        )

    def _architecture_of(self, device: str) -> str:
        """Returns the architecture of *device*, such as ``HAILO8L``; empty if it is not present."""
        for candidate in self.devices():
            if candidate.name == device:
                return candidate.full_name.split(" ")[0]
        return ""


def architectures_of(path: Path) -> tuple[str, ...]:
    """Returns the accelerators that can run the HEF at *path*, its compilation target first.

    Empty if the header's architecture number is unknown. Raises ModelInvalid.
    """
    with path.open("rb") as file:
        head = file.read(96)
    version = int.from_bytes(head[4:8], "big")
    if head[:4] != _MAGIC or version not in _HEADER_OFFSETS or len(head) < 12:
        raise ModelInvalid(f"{path} is not a HEF file that HailoRT 4 or 5 can read")

    # A Protocol Buffers message: field 1 is the header, whose field 1 is the architecture (omitted
    # if 0). So its bytes are the header's tag and length, and the architecture's tag and value.
    message = head[_HEADER_OFFSETS[version] :]
    has_architecture = message[:1] == _MESSAGE_FIELD_1 and message[2:3] == _INTEGER_FIELD_1
    number = message[3] if has_architecture else 0
    return _ARCHITECTURES.get(number, ())


def _product_name(architecture: str) -> str:
    return architecture.replace("HAILO", "Hailo-")


def _parse_version(version: str) -> tuple[int, ...]:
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

    predates_numpy_2 = _parse_version(str(hailo_platform.__version__)) < _FIRST_FOR_NUMPY_2
    if not predates_numpy_2 or _parse_version(np.__version__) < (2,):
        return False

    bindings = sys.modules.get("hailo_platform.pyhailort._pyhailort")
    bindings_file = getattr(bindings, "__file__", None)
    return not bindings_file or b"NumpyVersion" not in Path(bindings_file).read_bytes()


def versions() -> dict[str, str]:
    """Returns the versions of HailoRT and of its driver, where one is loaded; and of NumPy, if it
    conflicts with them.
    """
    import hailo_platform

    by_package = {"HailoRT": str(hailo_platform.__version__)}
    for version_file in sorted(Path("/sys/module").glob("hailo*/version")):
        by_package["driver"] = version_file.read_text().strip()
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
def _open_device(device: str) -> Any:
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
        handle = _open_device(device)
    except HailoRTException as error:
        text = f"cannot open the Hailo device {device}; is another program using it? {error}"
        raise DeviceUnavailable(text, backend="hailo", device=device) from None
    try:
        return HailoSession(handle.create_infer_model(str(path)), artifact, device)
    except HailoRTException as error:
        raise _load_error(path, error) from None


def _load_error(path: Path, error: Exception) -> EdgeError:
    if "HEF" in str(error):
        return ModelInvalid(f"HailoRT rejected {path}: {error}")
    return PrepareFailed(f"HailoRT cannot set up {path.name}: {error}", backend="hailo")


class HailoSession(CheckedSession):
    """Runs a HEF model. Images are passed as bytes unless the card specifies otherwise; outputs are
    float32.

    If the file has built-in NMS, as the Model Zoo's files do, the outputs are its boxes.
    """

    def __init__(self, model: Any, artifact: Artifact, device: str) -> None:
        inputs = _configure_inputs(model, artifact.model)
        self._nms_output = next((stream.name for stream in model.outputs if stream.is_nms), None)
        outputs = _configure_outputs(model, artifact.model, has_nms=self._nms_output is not None)
        self._buffer_formats = {
            stream.name: (tuple(stream.shape), _buffer_dtype(stream)) for stream in model.outputs
        }
        self._has_run = False
        self._consecutive_failures = 0
        self._model: Any = model.configure()

        version = artifact.backend_version
        super().__init__(
            IOSpec(
                inputs,
                outputs,
                (1,),
                Hailo.name,
                version,
                device,
                executed_on=f"Hailo {device}",
                precision="int8",
                threads=0,
                evidence=evidence(version),
                decoded=self._nms_output is not None,
            )
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        from hailo_platform import HailoRTException

        output_buffers = {
            name: np.zeros(shape, dtype) for name, (shape, dtype) in self._buffer_formats.items()
        }
        # The bindings refuse a read-only array, even as an input.
        input_buffers = {
            name: np.require(array[0], requirements=["C", "W"]) for name, array in inputs.items()
        }
        errors: list[Exception | None] = []
        done = threading.Event()

        def on_completion(completion_info: Any) -> None:  # HailoRT passes it by this name
            errors.append(completion_info.exception)
            done.set()

        try:
            self._model.wait_for_async_ready(_TIMEOUT_MS)
            try:
                bindings = self._model.create_bindings(
                    input_buffers=input_buffers, output_buffers=output_buffers
                )
                # Not run(): a job that fails after its start reports only to the callback.
                job = self._model.run_async([bindings], on_completion)
            except HailoRTException as error:
                self._check_numpy(error)
                raise
            job.wait(_TIMEOUT_MS)
        except HailoRTException as error:
            raise self._count_failure(error) from None

        if not done.wait(_TIMEOUT_MS / 1000):
            raise self._count_failure("the job did not complete")
        if errors[0] is not None:
            raise self._count_failure(errors[0])
        self._has_run = True
        self._consecutive_failures = 0

        if self._nms_output is not None:
            return _best_boxes(bindings.output(self._nms_output).get_buffer())
        return {name: array[np.newaxis] for name, array in output_buffers.items()}

    def _check_numpy(self, error: Exception) -> None:
        """Raises BackendUnavailable if NumPy's version explains why HailoRT refused the buffers."""
        if not self._has_run and _numpy_conflict():
            advice = _numpy_advice(self._spec.backend_version, np.__version__)
            text = f"HailoRT refused the buffers ({error}). {advice}"
            raise BackendUnavailable(text, reason="abi", backend=Hailo.name) from None

    def _count_failure(self, reason: object) -> EdgeError:
        """Returns the error to raise: InferFailed, or DeviceLost after several in a row."""
        self._consecutive_failures += 1
        is_lost = self._consecutive_failures >= _MAX_CONSECUTIVE_FAILURES
        error_type = DeviceLost if is_lost else InferFailed
        device = self._spec.device
        return error_type(f"Hailo {device} failed: {reason}", backend=Hailo.name, device=device)

    def _release(self) -> None:
        self._model = None


def _configure_inputs(model: Any, card: ModelFile) -> tuple[TensorSpec, ...]:
    """Gives the inputs of *model* the card's types, and returns their specs. Raises CardError."""
    from hailo_platform import FormatType

    card_input_shapes = card_shapes(card, [(stream.name,) for stream in model.inputs])
    specs = []
    for stream, card_shape in zip(model.inputs, card_input_shapes, strict=True):
        name_in_card = stream.name if stream.name in card.inputs else ""  # it may be unnamed
        dtype = card.dtypes.get(name_in_card, "uint8")
        stream.set_format_type(getattr(FormatType, dtype.upper(), FormatType.UINT8))

        spec = TensorSpec(stream.name, (1, *stream.shape), dtype)
        if card_shape is not None and card_shape != spec.shape:
            raise CardError(
                f"the card of {card.path.name} gives input {stream.name!r} the shape "
                f"{list(card_shape)}; the file has {list(spec.shape)}"
            )
        specs.append(spec)
    return tuple(specs)


def _configure_outputs(model: Any, card: ModelFile, *, has_nms: bool) -> tuple[TensorSpec, ...]:
    """Makes the outputs of *model* float32, and returns the specs of the session's outputs."""
    from hailo_platform import FormatType

    for stream in model.outputs:
        stream.set_format_type(FormatType.FLOAT32)

    if has_nms:
        shapes = {
            "boxes": (1, _MAX_BOXES, 4),
            "classes": (1, _MAX_BOXES),
            "scores": (1, _MAX_BOXES),
            "count": (1,),
        }
        return tuple(
            TensorSpec(role, shape, "float32", role=role) for role, shape in shapes.items()
        )

    specs = [TensorSpec(stream.name, (1, *stream.shape), "float32") for stream in model.outputs]
    check_outputs(card, [spec.name for spec in specs])
    return tuple(specs)


def _buffer_dtype(stream: Any) -> str:
    return "uint8" if stream.is_nms and stream.format.order.name in _RECORD_ORDERS else "float32"


def _best_boxes(nms_result: list[Any]) -> Tensors:
    """Returns the highest-scoring boxes, padded with zeros, as the session's four outputs.

    *nms_result* has one array for each class, with rows of ymin, xmin, ymax, xmax and score. From a
    file that sorts by score, it has one record for each box instead.
    """
    parts: list[NDArray[Any]] = []  # with the columns of _BOX_FIELDS
    for class_id, item in enumerate(nms_result):
        if isinstance(item, np.ndarray):
            parts.append(np.column_stack([np.reshape(item, (-1, 5)), np.full(len(item), class_id)]))
        else:
            parts.append(np.array([[getattr(item, field) for field in _BOX_FIELDS]]))

    rows = np.concatenate(parts) if parts else np.empty((0, len(_BOX_FIELDS)))
    best_rows = rows[np.argsort(-rows[:, _SCORE_COLUMN], kind="stable")[:_MAX_BOXES]]
    padded = np.zeros((1, _MAX_BOXES, len(_BOX_FIELDS)), np.float32)
    padded[0, : len(best_rows)] = best_rows
    return {
        "boxes": padded[..., :4].copy(),
        "classes": padded[..., _CLASS_COLUMN].copy(),
        "scores": padded[..., _SCORE_COLUMN].copy(),
        "count": np.array([len(best_rows)], np.float32),
    }
