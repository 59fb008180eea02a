"""A mock of TensorRT that runs models with ONNX Runtime on the CPU, at the addresses it is given.

It follows tensorrt_bindings/tensorrt.so of tensorrt-cu12-bindings 10.3.0, against which
``test_tensorrt.py`` checks its names. As observed with TensorRT for RTX 1.7, only the first logger
of a process is used, and a network's output whose size depends on data has the size -1.
"""

from __future__ import annotations

import ctypes
import re
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any

import device_faults
import numpy as np
import onnx
import onnxruntime as ort

__version__ = "10.3.0 stand-in"

_STEPS = 4
_loggers: list[Any] = []


class ILogger:
    class Severity(Enum):
        INTERNAL_ERROR = 0
        ERROR = 1
        WARNING = 2


class IProgressMonitor:
    pass


class BuilderFlag(Enum):
    GPU_FALLBACK = 0
    TF32 = 1
    FP16 = 2


class DeviceType(Enum):
    GPU = 0
    DLA = 1


class TensorIOMode(IntEnum):
    INPUT = 1
    OUTPUT = 2


def _session(model: bytes) -> Any:
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 4
    return ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def _resolved(session: Any, inputs: dict[str, Any], output: Any) -> tuple[int, ...]:
    """Returns the shape of *output* for the shapes *inputs*, with -1 for an unknown size."""
    sizes = {}  # of named dimensions, such as the batch
    for given in session.get_inputs():
        sizes |= dict(zip(given.shape, inputs[given.name], strict=True))
    return tuple(size if isinstance(size, int) else sizes.get(size, -1) for size in output.shape)


def nptype(trt_type: Any) -> Any:
    return trt_type


class ITensor:
    def __init__(self, name: str, shape: tuple[int, ...]) -> None:
        self.name, self.shape = name, shape


class INetworkDefinition:
    def __init__(self) -> None:
        self._inputs: list[ITensor] = []
        self._data = b""
        self._session: Any = None

    @property
    def num_inputs(self) -> int:
        return len(self._inputs)

    def get_input(self, index: int) -> ITensor:
        return self._inputs[index]

    @property
    def num_outputs(self) -> int:
        return len(self._session.get_outputs())

    def get_output(self, index: int) -> ITensor:
        found = self._session.get_outputs()[index]
        return ITensor(
            found.name, _resolved(self._session, {i.name: i.shape for i in self._inputs}, found)
        )


class ParserError:
    def __init__(self, text: str, operator: str = "") -> None:
        self._text, self._operator = text, operator

    def desc(self) -> str:
        return self._text

    def node_operator(self) -> str:
        return self._operator


class OnnxParser:
    def __init__(self, network: INetworkDefinition, logger: ILogger) -> None:
        self._network = network
        self._errors: list[ParserError] = []

    def parse_from_file(self, model: str) -> bool:
        return self.parse(Path(model).read_bytes())

    def parse(self, model: bytes) -> bool:
        try:
            self._network._session = _session(model)
            found = onnx.load_from_string(model)
        except Exception as error:
            lacks = re.search(r"(\w+)\(-?\d+\) is not a registered function/op", str(error))
            text = f"Plugin not found: {error}" if lacks else str(error)
            self._errors.append(ParserError(text, lacks[1] if lacks else ""))
            return False
        for given in found.graph.input:
            sizes = given.type.tensor_type.shape.dim
            shape = tuple(d.dim_value if d.HasField("dim_value") else -1 for d in sizes)
            self._network._inputs.append(ITensor(given.name, shape))
        self._network._data = model
        return True

    @property
    def num_errors(self) -> int:
        return len(self._errors)

    def get_error(self, index: int) -> ParserError:
        return self._errors[index]


class IOptimizationProfile:
    def __init__(self) -> None:
        self._shapes: dict[str, Any] = {}

    def set_shape(self, input: str, min: Any, opt: Any, max: Any) -> None:
        self._shapes[input] = [tuple(min), tuple(opt), tuple(max)]


class IBuilderConfig:
    def __init__(self) -> None:
        self.progress_monitor: Any = None
        self.default_device_type, self.DLA_core = DeviceType.GPU, -1
        self._flags = {BuilderFlag.TF32}
        self._profile = IOptimizationProfile()

    def set_flag(self, flag: BuilderFlag) -> None:
        self._flags.add(flag)

    def clear_flag(self, flag: BuilderFlag) -> None:
        self._flags.discard(flag)

    def add_optimization_profile(self, profile: IOptimizationProfile) -> int:
        self._profile = profile
        return 0


class Builder:
    def __init__(self, logger: ILogger) -> None:
        _loggers.append(logger)

    def create_network(self, flags: int = 0) -> INetworkDefinition:
        return INetworkDefinition()

    def create_builder_config(self) -> IBuilderConfig:
        return IBuilderConfig()

    def create_optimization_profile(self) -> IOptimizationProfile:
        return IOptimizationProfile()

    def build_serialized_network(self, network: Any, config: IBuilderConfig) -> bytes | None:
        is_strongly_typed = not hasattr(BuilderFlag, "FP16")  # as from release 11 on
        is_float16 = not is_strongly_typed and BuilderFlag.FP16 in config._flags
        if not device_faults.build(is_float16):
            return None
        monitor = config.progress_monitor
        monitor.phase_start("Building", None, _STEPS)
        for step in range(_STEPS):
            if not monitor.step_complete("Building", step):
                return None
        monitor.phase_finish("Building")
        if config.default_device_type is DeviceType.DLA:
            assert is_float16 or is_strongly_typed
            assert BuilderFlag.GPU_FALLBACK in config._flags
        shapes = {i.name: config._profile._shapes.get(i.name, [i.shape]) for i in network._inputs}
        return repr((shapes, is_float16)).encode() + b"\n" + network._data


class Runtime:
    def __init__(self, logger: Any) -> None:
        _loggers.append(logger)
        self.num_DLA_cores, self.DLA_core = 2, -1

    def deserialize_cuda_engine(self, serialized_engine: bytes) -> ICudaEngine | None:
        try:
            return ICudaEngine(serialized_engine)
        except Exception:
            _loggers[0].log(ILogger.Severity.ERROR, "Version tag does not match.")
            return None


class ICudaEngine:
    def __init__(self, data: bytes) -> None:
        shapes, _, model = data.partition(b"\n")
        self._shapes, self._is_float16 = eval(shapes)
        self._session = _session(model)
        self._tensors = {
            t.name: t for t in self._session.get_inputs() + self._session.get_outputs()
        }

    @property
    def num_io_tensors(self) -> int:
        return len(self._tensors)

    def get_tensor_name(self, index: int) -> str:
        return list(self._tensors)[index]

    def get_tensor_mode(self, name: str) -> TensorIOMode:
        return TensorIOMode.INPUT if name in self._shapes else TensorIOMode.OUTPUT

    def get_tensor_shape(self, name: str) -> tuple[int, ...]:
        if len(self._shapes.get(name, ())) == 1:
            return self._shapes[name][0]
        return tuple(d if isinstance(d, int) else -1 for d in self._tensors[name].shape)

    def get_tensor_dtype(self, name: str) -> Any:
        return np.dtype(self._tensors[name].type[7:-1].replace("float", "float32")).type

    def get_tensor_profile_shape(self, name: str, profile_index: int) -> list[tuple[int, ...]]:
        return self._shapes[name]

    def create_execution_context(self) -> IExecutionContext:
        return IExecutionContext(self)


class IExecutionContext:
    def __init__(self, engine: ICudaEngine) -> None:
        self._engine = engine
        self._given: dict[str, tuple[int, ...]] = {}
        self._addresses: dict[str, int] = {}

    def set_input_shape(self, name: str, shape: tuple[int, ...]) -> bool:
        self._given[name] = tuple(shape)
        return True

    def set_tensor_address(self, name: str, memory: int) -> bool:
        self._addresses[name] = memory
        return True

    def get_tensor_shape(self, name: str) -> tuple[int, ...]:
        if name in self._given:
            return self._given[name]
        return _resolved(self._engine._session, self._given, self._engine._tensors[name])

    def _array(self, name: str, shape: tuple[int, ...]) -> Any:
        dtype = np.dtype(self._engine.get_tensor_dtype(name))
        size = int(np.prod(shape)) * dtype.itemsize
        memory = (ctypes.c_uint8 * size).from_address(self._addresses[name])
        return np.frombuffer(memory, dtype).reshape(shape)

    def execute_async_v3(self, stream_handle: int) -> bool:
        names = [o.name for o in self._engine._session.get_outputs()]
        given = {name: self._array(name, shape) for name, shape in self._given.items()}
        for name, found in zip(names, self._engine._session.run(names, given), strict=True):
            np.copyto(
                self._array(name, found.shape),
                device_faults.computed(found, self._engine._is_float16),
            )
        return True
