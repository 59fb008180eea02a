"""Uses servers of Frigate's ``zmq`` protocol as devices: a Mac, a Ryzen AI, another NVR's detector.

The server receives the model file once, then one tensor per request, and returns 20 rows of class,
score, ymin, xmin, ymax, xmax. Configure it under ``[node]``: ``devices =
["zmq:tcp://mac.local:5555"]``.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import (
    DeviceLost,
    DeviceUnavailable,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
)
from edgesdk.inference import (
    Artifact,
    BaseBackend,
    CheckedSession,
    Device,
    IOSpec,
    LoadOptions,
    Probe,
    Support,
    Tensors,
    TensorSpec,
)
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.model_file import ModelFile, check_size, model_files
from edgesdk.support.listen import is_loopback_url

# A response is float32 [_ROWS, _COLUMNS].
_ROWS = 20
_COLUMNS = 6
_FLOAT32_BYTES = 4
_MAX_RESPONSE_BYTES = 1 << 16
_MAX_SCORE = 1.01
_MAX_CLASS = 100_000

_UPLOAD_TIMEOUT_S = 30.0  # Frigate's own timeout for sending and loading the file
_QUERY_TIMEOUT_S = 5.0
_INFERENCE_TIMEOUT_S = 1.0

# The protocol's model type, by the card's [decode] kind.
_MODEL_TYPES = {
    "ssd-nms": "ssd",
    "tflite-postprocess": "ssd",
    "yolo-v8": "yologeneric",
    "yolox": "yolox",
}


class _Reply(msgspec.Struct):
    """Holds a server's JSON response to a query for a model, or to its upload."""

    model_available: bool = False
    model_saved: bool = False
    model_loaded: bool = False


@cache
def backend() -> ZmqServers:
    """Returns the one backend of this process."""
    return ZmqServers()


class ZmqServers(BaseBackend):
    """Runs detectors on servers of Frigate's protocol. Thread-safe."""

    name = "zmq"
    suffixes = (".onnx",)
    runs_variants_of = ("onnxruntime",)
    comes_later = True

    def probe(self) -> Probe:
        try:
            import zmq
        except ImportError as error:
            return Probe(False, "", "package", str(error), "pip install pyzmq")
        version = zmq.pyzmq_version()
        probe = Probe(True, version, versions={"pyzmq": version})
        if declared_devices(self.name):
            return probe
        step = 'configure one: devices = ["zmq:tcp://HOST:5555"] under [node]'
        return replace(probe, detail="no detection server is configured", next_step=step)

    def devices(self) -> list[Device]:
        devices = []
        for address in declared_devices(self.name):
            is_here = address.startswith("ipc://") or is_loopback_url(address)
            devices.append(Device(address, "other", address, is_remote=not is_here))
        return devices

    def supports(self, model: ModelFile, device: str) -> Support:
        if model.decode not in _MODEL_TYPES:
            return Support("no", f"the protocol does not support models of kind {model.decode!r}")
        return super().supports(model, device)

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> ZmqSession:
        self.require(device)
        return ZmqSession(artifact, device)


class ZmqSession(CheckedSession):
    """Runs a model on a server. Raises DeviceLost if the server times out or restarts."""

    def __init__(self, artifact: Artifact, address: str) -> None:
        model = artifact.model
        _check_model(model)
        self._model_type = _MODEL_TYPES[model.decode]
        self._address = address
        self._socket: Any = None

        ((name, shape),) = model.inputs.items()
        dtype = model.dtypes.get(name, "float32")
        name = name or "image"
        check_size(model.path.name, name, shape, _FLOAT32_BYTES)
        try:
            self._load_on_server(model)
        except BaseException:
            self._release()
            raise

        output_shapes = {
            "boxes": (1, _ROWS, 4),
            "classes": (1, _ROWS),
            "scores": (1, _ROWS),
            "count": (1,),
        }
        super().__init__(
            IOSpec(
                inputs=(TensorSpec(name, shape, dtype),),
                outputs=tuple(
                    TensorSpec(role, output_shape, "float32", role=role)
                    for role, output_shape in output_shapes.items()
                ),
                batches=(1,),
                backend=artifact.backend,
                backend_version=artifact.backend_version,
                device=address,
                executed_on=address,
                precision="unknown",
                threads=0,
                decoded=True,
            )
        )

    def _load_on_server(self, model: ModelFile) -> None:
        """Sends the model's file, unless the server has it."""
        # The name includes the digest, so that two versions of one file are different models.
        name = f"{model.path.stem}-{model.sha256[:12]}.onnx"
        reply = self._request_json({"model_request": True, "model_name": name})
        if not reply.model_available:
            data = Path(model.path).read_bytes()
            reply = self._request_json({"model_data": True, "model_name": name}, data)
        if not reply.model_loaded:
            raise ModelInvalid(f"{self._address} rejected {model.path}: see its log")

    def _request_json(self, header: dict[str, Any], *frames: bytes) -> _Reply:
        timeout_s = _UPLOAD_TIMEOUT_S if frames else _QUERY_TIMEOUT_S
        response = self._request(header, *frames, timeout_s=timeout_s)
        try:
            return msgspec.json.decode(response[0], type=_Reply)
        except msgspec.DecodeError:
            raise DeviceUnavailable(
                f"{self._address} responds, but not with Frigate's zmq protocol",
                backend="zmq",
                device=self._address,
            ) from None

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        ((_, array),) = inputs.items()
        header = {"shape": array.shape, "dtype": array.dtype.name, "model_type": self._model_type}
        response = self._request(header, array.data.cast("B"), timeout_s=_INFERENCE_TIMEOUT_S)
        payload = response[-1]
        if len(payload) != _ROWS * _COLUMNS * _FLOAT32_BYTES:
            raise InferFailed(
                f"{self._address} returned {len(payload)} bytes instead of {_ROWS} rows",
                backend="zmq",
                device=self._address,
            )

        rows = np.frombuffer(payload, np.float32).reshape(1, _ROWS, _COLUMNS)
        classes = rows[..., 0]
        scores = rows[..., 1]
        boxes = rows[..., 2:]
        if not np.isfinite(rows).all() or not _are_valid(classes, scores, boxes):
            raise InferFailed(
                f"{self._address} returned rows that are not valid boxes", backend="zmq"
            )
        return {
            "boxes": boxes.copy(),
            "classes": classes.copy(),
            "scores": scores.copy(),
            "count": np.array([np.count_nonzero(scores)], np.float32),
        }

    def _request(self, header: dict[str, Any], *frames: Any, timeout_s: float) -> list[bytes]:
        """Sends one request and returns the frames of its response.

        After a timeout the socket is replaced, or a late response would be matched to the next
        request.
        """
        if self._socket is None:
            self._connect()
        self._socket.send_multipart([msgspec.json.encode(header), *frames])
        if self._socket.poll(1000 * timeout_s):
            response: list[bytes] = self._socket.recv_multipart()
            return response

        self._release()
        raise DeviceLost(
            f"{self._address} did not respond within {timeout_s:g} s",
            backend="zmq",
            device=self._address,
        )

    def _connect(self) -> None:
        import zmq

        self._socket = zmq.Context.instance().socket(zmq.REQ)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.setsockopt(zmq.MAXMSGSIZE, _MAX_RESPONSE_BYTES)
        try:
            self._socket.connect(self._address)
        except zmq.ZMQError as error:
            raise DeviceUnavailable(
                f"{self._address!r} is not a ZeroMQ address: {error}; example: "
                "tcp://mac.local:5555",
                backend="zmq",
                device=self._address,
            ) from None

    def _release(self) -> None:
        with contextlib.suppress(AttributeError):  # there may be no socket
            self._socket.close()
        self._socket = None


def _check_model(model: ModelFile) -> None:
    """Raises ModelUnsupported if the protocol cannot run *model*."""
    if model.decode not in _MODEL_TYPES:
        raise ModelUnsupported(
            "Frigate's protocol does not support models of kind "
            f"{model.decode or 'unknown'!r}; supported: {', '.join(_MODEL_TYPES)}"
        )
    if len(model.inputs) != 1:
        raise ModelUnsupported(f"{model.path.name} has several inputs; the protocol sends one")
    if len(model_files(model.path)) > 1:
        raise ModelUnsupported(
            f"{model.path.name} has its weights in other files, and the protocol sends one; "
            "export it with external_data=False"
        )


def _are_valid(classes: NDArray[Any], scores: NDArray[Any], boxes: NDArray[Any]) -> bool:
    """Returns whether the finite columns of a response describe detections."""
    if scores.min() < 0 or scores.max() > _MAX_SCORE:
        return False
    if classes.min() < 0 or classes.max() >= _MAX_CLASS or (classes % 1).any():
        return False
    if (boxes[..., :2] > boxes[..., 2:]).any():
        return False
    # Boxes may extend beyond the image, but by no more than its size: from -1 to 2.
    return bool(np.abs(boxes - 0.5).max() <= 1.5)
