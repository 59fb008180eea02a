"""Exports a timm model to ONNX: ``python -m edgesdk.models.drafting.timm_export FOLDER FILE``.

FOLDER holds the model's ``config.json`` and ``model.safetensors``. Optimum loads timm models only
from the Hub's latest revision, which may not be the one that was downloaded. Needs the ``export``
extra.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any


def export(folder: str, file: str) -> None:
    """Writes the model to *file*, with a dynamic batch size and its class names."""
    onnx, timm, torch = map(importlib.import_module, ("onnx", "timm", "torch"))
    model = timm.create_model(f"local-dir:{folder}", pretrained=True, exportable=True).eval()
    torch.onnx.export(
        model,
        (torch.zeros(1, *model.pretrained_cfg["input_size"]),),
        file,
        input_names=["pixel_values"],
        output_names=["logits"],
        dynamic_axes={"pixel_values": {0: "batch"}, "logits": {0: "batch"}},
        opset_version=17,
        dynamo=False,  # the newer exporter needs onnxscript
    )
    if names := _class_names(model):
        exported = onnx.load(file)
        onnx.helper.set_model_props(exported, {"names": repr(names)})
        onnx.save(exported, file)


def _class_names(model: Any) -> list[str]:
    """Returns the names in the model's configuration, or else ImageNet's, as timm's tools do."""
    if names := model.pretrained_cfg.get("label_names"):
        return list(map(str, names))
    data = importlib.import_module("timm.data")
    subset = data.infer_imagenet_subset(model)
    descriptions = data.ImageNetInfo(subset).label_descriptions() if subset else []
    return list(descriptions)


if __name__ == "__main__":
    export(*sys.argv[1:])
