"""Writes an ONNX detector whose weights alone decide which class it finds in every frame."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

CLASSES = ("person", "helmet")
LAYOUTS = {
    "one file": {},
    "beside it": {"location": "site.onnx.data"},
    "in a subfolder": {"location": "weights/all data.bin"},
    "a file per tensor": {"all_tensors_to_one_file": False},
}


def write_detector(path: Path, finds: str, layout: str = "beside it") -> Path:
    """Its output has the layout of YOLOv8, and its metadata that of Ultralytics' exporter."""
    onnx = pytest.importorskip("onnx")
    helper, from_array = onnx.helper, onnx.numpy_helper.from_array

    rows = np.zeros((1, 4 + len(CLASSES), 84), np.float32)
    rows[0, :4] = 32
    rows[0, 4 + CLASSES.index(finds), 0] = 0.9
    nodes = [
        helper.make_node("ReduceMean", ["images"], ["brightness"], keepdims=0),
        helper.make_node("Constant", [], ["gain"], value=from_array(rows * 0 + 1e-6, "gain")),
        helper.make_node("Mul", ["brightness", "gain"], ["noise"]),
        helper.make_node("Add", ["noise", "rows"], ["output0"]),
    ]
    graph = helper.make_graph(
        nodes,
        "detector",
        [helper.make_tensor_value_info("images", onnx.TensorProto.FLOAT, [1, 3, 64, 64])],
        [helper.make_tensor_value_info("output0", onnx.TensorProto.FLOAT, rows.shape)],
        [from_array(rows, "rows")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 13)], ir_version=8)
    helper.set_model_props(model, {"task": "detect", "names": str(dict(enumerate(CLASSES)))})

    options = LAYOUTS[layout]
    with ExitStack() as stack:
        # onnx appends to weight files that exist, also to those in the working directory.
        export = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(pytest.MonkeyPatch.context()).chdir(export)
        (export / options.get("location", "")).parent.mkdir(exist_ok=True)
        is_external = bool(options)
        onnx.save(
            model,
            export / path.name,
            save_as_external_data=is_external,
            convert_attribute=True,
            **options,
        )
        shutil.copytree(export, path.parent, dirs_exist_ok=True)
    return path
