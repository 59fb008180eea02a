"""Stores the models that Frigate uploads, and generates their model cards.

Each request names the expected decoding (``model_type``) but does not describe the output tensors.
The generated cards reproduce the results of Frigate's own detectors for that type.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from edgesdk.errors import EdgeError, ModelInvalid
from edgesdk.models.card_draft import draft_card
from edgesdk.models.download import publish

if TYPE_CHECKING:
    from edgesdk.models import ModelRegistry
    from edgesdk.models.card import ModelCard


_BACKENDS = {".onnx": ["onnxruntime", "openvino"], ".tflite": ["litert", "openvino"]}
# The thresholds of Frigate's detectors, from frigate/util/model.py.
_THIN = {"score": 0.4, "iou": 0.4, "max_detections": 20, "agnostic": True}
_THINNED = {"score": 0.4, "max_detections": 20}
MODEL_TYPES: dict[str, dict[str, Any]] = {
    "yologeneric": {"kind": "yolo-v8", **_THIN},
    "yolox": {"kind": "yolox", **_THIN},
    "yolonas": {
        "kind": "yolo-nmsfree",
        "columns": "image x1 y1 x2 y2 score class",
        **_THINNED,
    },
    "rfdetr": {
        "kind": "boxes-scores",
        "box_order": "centre",
        "normalised": True,
        "activation": "softmax",
        "background": 0,
        "class_offset": -1,
        **_THIN,
    },
    "dfine": {"kind": "ssd-nms", "box_order": "xyxy", "normalised": False, **_THINNED},
    "ssd": {"kind": "tflite-postprocess", **_THINNED},
}
"""How the outputs of each of Frigate's model types are decoded: ``[decode]`` of a model card."""


class InputForm(NamedTuple):
    """The tensor format that a client sends. scale: 255 if its floats are in [0, 1], else 1."""

    model_type: str
    height: int
    width: int
    channels_first: bool
    dtype: str
    scale: int


class ReceivedModel(msgspec.Struct):
    """An uploaded model file and its most recently used card."""

    sha256: str
    suffix: str
    card: str = ""


class FrigateModels:
    """Stores uploaded model files in the cache by SHA-256, and registers a card for each input
    format. The files persist across restarts.

    Only :meth:`store` is thread-safe.
    """

    def __init__(self, registry: ModelRegistry) -> None:
        self._registry = registry
        self._folder = registry.cache / "frigate"
        self._index = self._folder / "received.json"
        self._cards: dict[tuple[str, InputForm], ModelCard] = {}
        self._received: dict[str, ReceivedModel] = {}
        self._storing = threading.Lock()
        try:
            raw = self._index.read_bytes()[: 1 << 20]
            found = msgspec.json.decode(raw, type=dict[str, ReceivedModel])
        except (OSError, msgspec.DecodeError):
            found = {}  # Frigate uploads them again
        for name, received in found.items():
            file = self._file(received)
            with suppress(OSError):  # a missing or corrupt file is uploaded again
                if hashlib.sha256(file.read_bytes()).hexdigest() == received.sha256:
                    self._received[name] = received
                else:
                    file.unlink()

    def __contains__(self, name: str) -> bool:
        return name in self._received

    def __len__(self) -> int:
        return len(self._received)

    def names(self) -> list[str]:
        """Returns the names of the stored files, most recently used or uploaded last."""
        return list(self._received)

    def store(self, name: str, data: bytes) -> ReceivedModel:
        """Writes the model file *name* and checks that a runtime can read it. Thread-safe; may take
        seconds.

        Raises ModelInvalid if the file is corrupt or its format needs more than one file, and
        ModelError if it cannot be written.
        """
        suffix = Path(name).suffix.lower()
        if suffix not in _BACKENDS:
            raise ModelInvalid(
                f"Frigate sent {name!r}, but only single-file .onnx and .tflite models are "
                "supported; set the path of such a model in Frigate's configuration"
            )
        received = ReceivedModel(hashlib.sha256(data).hexdigest(), suffix)
        target = self._file(received)
        with self._storing:  # two detectors send the same file at the same time
            if not target.exists():
                publish(iter([data]), received.sha256, target)
                try:
                    draft_card(target)
                except ModelInvalid as error:
                    shutil.rmtree(target.parent)
                    why = str(error).replace(str(target), name)
                    raise ModelInvalid(f"Frigate's model {name} is damaged: {why}") from None
                except EdgeError:
                    pass  # such as an unsupported operator; a peer may support it
        return received

    def keep(self, name: str, received: ReceivedModel) -> None:
        """Records the result of :meth:`store` under *name*. Raises ModelError."""
        self._received.pop(name, None)
        self._received[name] = received
        self._write_index()

    def card(self, name: str, form: InputForm) -> ModelCard:
        """Returns the card of the file *name* for tensors of *form*, creating it if necessary.

        Raises ModelInvalid for an unknown model type, and CardError if the file does not match it.
        """
        found = self._cards.get((name, form))
        if found is None:
            received = self._received[name] = self._received.pop(name)  # move to the end
            path = self._write_card(name, received, form)
            found = self._cards[name, form] = self._registry.add(path)
            received.card = str(path)
            self._write_index()
        return found

    def last_card(self) -> ModelCard | None:
        """Returns the most recently used card, for preloading after a restart. Other models load on
        their first request, because the user may have tried many.
        """
        from edgesdk.models.card import load_card

        used = [received.card for received in self._received.values() if received.card]
        with suppress(EdgeError):  # the first request regenerates it
            return load_card(used[-1]) if used else None
        return None

    def _file(self, received: ReceivedModel) -> Path:
        return self._folder / received.sha256[:16] / f"model{received.suffix}"

    def _write_index(self) -> None:
        _write(self._index, msgspec.json.encode(self._received))

    def _write_card(self, name: str, received: ReceivedModel, form: InputForm) -> Path:
        decode = MODEL_TYPES.get(form.model_type)
        if decode is None:
            raise ModelInvalid(
                f"Frigate requested the unsupported model type {form.model_type!r}; supported "
                f"types: {', '.join(MODEL_TYPES)}"
            )
        size = [form.height, form.width]
        image: dict[str, Any] = {
            "shape": [1, 3, *size] if form.channels_first else [1, *size, 3],
            "dtype": form.dtype,
        }
        if form.scale != 1:
            image["scale"] = form.scale
        inputs = [image]
        if form.model_type == "dfine":
            image["name"] = "images"
            target = {"name": "orig_target_sizes", "shape": [1, 2], "dtype": "int64"}
            inputs.append({**target, "constant": size})
        stem = re.sub(r"[^A-Za-z0-9._-]+", "-", Path(name).stem).strip("-._")[:32] or "model"
        shape = f"{form.width}x{form.height}-{form.dtype}-{form.scale}"
        digest = hashlib.sha256(f"{received.sha256} {form}".encode()).hexdigest()[:8]
        path = self._file(received).parent / f"{form.model_type}-{shape}.json"
        card = {
            "schema": 1,
            "name": f"frigate-{stem}-{digest}",
            "task": "detect",
            "description": f"{name}, sent by Frigate as {form.model_type}",
            "variants": [
                {
                    "file": self._file(received).name,
                    "backend": _BACKENDS[received.suffix],
                    "sha256": received.sha256,
                }
            ],
            "inputs": inputs,
            "decode": decode,
        }
        _write(path, json.dumps(card, indent=1).encode())
        return path


def _write(path: Path, data: bytes) -> None:
    publish(iter([data]), hashlib.sha256(data).hexdigest(), path)
