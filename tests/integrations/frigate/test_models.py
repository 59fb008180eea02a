"""Each of Frigate's model types gives the rows that Frigate's own detectors give for such a model.

The expected rows are computed here as Frigate does it (frigate/util/model.py, detectors/plugins).
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from onnx import helper

from edgesdk.cluster.detection_pool import UploadCopies
from edgesdk.config import NodeConfig
from edgesdk.errors import ModelInvalid
from edgesdk.integrations.detection import Answer
from edgesdk.integrations.frigate.cards import InputForm, usual_scale
from edgesdk.integrations.frigate.models import FrigateModels
from edgesdk.integrations.frigate.protocol import rows_of
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.preprocess import Geometry, ResizedImage
from edgesdk.runtime.models.manager import open_sessions
from edgesdk.testing.models import TfliteWriter, onnx_file
from edgesdk.values import Detections
from tests.backends import chips, edgetpu

Floats = NDArray[np.float32]
WIDTH, HEIGHT, CLASSES = 96, 64, 5
SIZE = np.array([WIDTH, HEIGHT, WIDTH, HEIGHT], np.float32)
# Centre and size in the unit square, class, score: far apart, the last one too weak.
OBJECTS = np.array(
    [[0.2, 0.3, 0.1, 0.2, 3, 0.9], [0.7, 0.6, 0.3, 0.4, 1, 0.6], [0.4, 0.9, 0.1, 0.1, 2, 0.2]],
    np.float32,
)


def corners(boxes: Floats) -> Floats:
    half = boxes[:, 2:4] / 2
    return np.concatenate([boxes[:, :2] - half, boxes[:, :2] + half], axis=1)


def yolo_rows(count: int) -> Floats:
    """Boxes in pixels and a score for each class; all but the first few rows find nothing."""
    rows = np.zeros((count, 4 + CLASSES), np.float32)
    rows[: len(OBJECTS), :4] = OBJECTS[:, :4] * SIZE
    rows[range(len(OBJECTS)), 4 + OBJECTS[:, 4].astype(int)] = OBJECTS[:, 5]
    return rows


def yologeneric() -> dict[str, NDArray[Any]]:
    return {"output0": yolo_rows(126).T[None]}


def yolox() -> dict[str, NDArray[Any]]:
    """Offsets to a grid and logarithms of sizes, at the strides 8, 16 and 32."""
    grid = []
    for stride in (8, 16, 32):
        ys, xs = np.mgrid[: HEIGHT // stride, : WIDTH // stride]
        grid.append(np.stack([xs.ravel(), ys.ravel(), np.full(xs.size, stride)], 1))
    cells = np.concatenate(grid).astype(np.float32)
    rows = yolo_rows(len(cells))
    found = np.insert(rows, 4, 1.0, axis=1)
    found[:, :2] = rows[:, :2] / cells[:, 2:] - cells[:, :2]
    found[:, 2:4] = np.log(np.maximum(rows[:, 2:4], 1e-3) / cells[:, 2:])
    return {"output": found[None]}


def yolonas() -> dict[str, NDArray[Any]]:
    """Of each box the image's number, corners in pixels, score and class."""
    kept = OBJECTS[OBJECTS[:, 5] > 0.4]
    boxes = corners(kept) * SIZE
    return {"graph2": np.column_stack([np.zeros(len(kept)), boxes, kept[:, 5], kept[:, 4]])}


def rfdetr() -> dict[str, NDArray[Any]]:
    """Centres and sizes in the unit square, and logits whose first class is the background."""
    logits = np.full((1, len(OBJECTS), 1 + CLASSES), -20.0)
    for row, (*_, kind, score) in enumerate(OBJECTS):
        logits[0, row, [0, 1 + int(kind)]] = np.log([1 - score, score])
    return {"dets": OBJECTS[None, :, :4], "labels": logits}


def dfine() -> dict[str, NDArray[Any]]:
    return {
        "labels": OBJECTS[None, :, 4].astype(np.int64),
        "boxes": (corners(OBJECTS) * SIZE)[None],
        "scores": OBJECTS[None, :, 5],
    }


def ssd() -> dict[str, NDArray[Any]]:
    return {
        "detection_boxes": corners(OBJECTS)[None][..., [1, 0, 3, 2]],
        "detection_classes": OBJECTS[None, :, 4],
        "detection_scores": OBJECTS[None, :, 5],
        "num_detections": np.array([len(OBJECTS)], np.float32),
    }


def maps(columns: int) -> list[Floats]:
    return [np.zeros((1, columns, HEIGHT // s, WIDTH // s), np.float32) for s in (8, 16, 32)]


def yologeneric_maps() -> dict[str, NDArray[Any]]:
    """YOLOv7 after its sigmoid. The objects use the anchor 36x75 of the stride 16."""
    found = maps(3 * 85)
    for *box, kind, score in OBJECTS:
        x, y, width, height = np.array(box) * SIZE
        cell = found[1][0, :85, int(y // 16), int(x // 16)]
        cell[:2] = (np.array([x, y]) / 16 % 1 + 0.5) / 2
        cell[2:5] = np.sqrt(width / 36) / 2, np.sqrt(height / 75) / 2, score
        cell[5 + int(kind)] = 1
    return {f"map{number}": one for number, one in enumerate(found)}


def yolox_maps() -> dict[str, NDArray[Any]]:
    """The rows of :func:`yolox` as one map per stride, as exported for Rockchip."""
    rows, found = yolox()["output"][0], {}
    for number, shape in enumerate(one.shape for one in maps(5 + CLASSES)):
        part, rows = np.split(rows, [shape[2] * shape[3]])
        found[f"map{number}"] = part.T.reshape(shape)
    return found


def yolonas_without_nms() -> dict[str, NDArray[Any]]:
    rows = yolo_rows(126)
    return {"0": corners(rows)[None], "1": rows[None, :, 4:]}


def ssd_of_openvino() -> dict[str, NDArray[Any]]:
    rows = np.column_stack([np.zeros(len(OBJECTS)), OBJECTS[:, 4:], corners(OBJECTS)])
    return {"detection_out": rows[None, None]}


def dfine_with_duplicates() -> dict[str, NDArray[Any]]:
    """Weaker copies of the first object, of other classes, would fill all 20 rows."""
    copies = np.tile(OBJECTS[0], (25, 1))
    copies[:, 4:] = 4, 0.8
    rows = np.concatenate([OBJECTS, copies])
    boxes = corners(rows) * SIZE
    return {
        "labels": rows[None, :, 4].astype(np.int64),
        "boxes": boxes[None],
        "scores": rows[None, :, 5],
    }


def model_file(outputs: dict[str, NDArray[Any]], *, sized: bool, channels_last: bool) -> bytes:
    """A model that gives *outputs* whatever it sees; *sized*: it wants the picture's size too."""
    shape = [1, HEIGHT, WIDTH, 3] if channels_last else [1, 3, HEIGHT, WIDTH]
    inputs = {"images": ("float32", shape)}
    if sized:
        inputs["orig_target_sizes"] = ("int64", [1, 2])
    nodes = [
        helper.make_node("ReduceMax", ["images"], ["most"], keepdims=0),
        helper.make_node("Mul", ["most", "zero"], ["nothing"]),
    ]
    constants: dict[str, NDArray[Any]] = {"zero": np.zeros((), np.float32)}
    shown = {}
    for name, value in outputs.items():
        dtype = "int64" if value.dtype == np.int64 else "float32"
        constants[f"{name}_is"] = value.astype(dtype)
        kind = helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
        nodes.append(helper.make_node("Cast", ["nothing"], [f"{name}_0"], to=kind))
        nodes.append(helper.make_node("Add", [f"{name}_is", f"{name}_0"], [name]))
        shown[name] = (dtype, list(value.shape))
    return onnx_file(nodes, inputs, shown, constants)


USUAL = (yologeneric, yolox, yolonas, rfdetr, dfine, ssd)
OTHERS = (yologeneric_maps, yolox_maps, yolonas_without_nms, ssd_of_openvino, dfine_with_duplicates)


@pytest.mark.slow
@pytest.mark.parametrize("outputs", [*USUAL, *OTHERS])
def test_a_model_type_gives_frigates_rows(
    outputs: Callable[[], dict[str, NDArray[Any]]], tmp_path: Path
) -> None:
    kind = outputs.__name__.partition("_")[0]
    file = model_file(outputs(), sized=kind == "dfine", channels_last=kind == "ssd")
    registry = ModelRegistry(tmp_path / "cache")
    models = FrigateModels(registry)
    models.keep("0123abcd", models.store("0123abcd", file))  # Frigate+ sends no suffix
    form = InputForm(kind, HEIGHT, WIDTH, kind != "ssd", "float32", usual_scale(kind))
    card = models.card("0123abcd", form)
    if outputs in (*USUAL, yologeneric_maps, ssd_of_openvino):
        assert models.expected_form(models["0123abcd"]) == form

    expected = np.zeros((20, 6), np.float32)
    x1, y1, x2, y2 = corners(OBJECTS[:2]).T
    expected[:2] = np.column_stack([OBJECTS[:2, 4], OBJECTS[:2, 5], y1, x1, y2, x2])
    assert response(registry, card, form, "onnxruntime") == pytest.approx(expected, abs=1e-5)


def test_neighbours_whose_boxes_do_not_touch_survive_the_nms_of_dfine() -> None:
    boxes = np.array([[x, 100, x + 30, 200] for x in (120, 160, 200, 202)], np.float32)
    scores = np.array([0.9, 0.85, 0.8, 0.7], np.float32)
    found = Detections(boxes, scores, np.zeros(4, np.int32), ("person",) * 4)
    rows = rows_of(Answer(found), InputForm("dfine", 320, 320, True, "float32", 255))
    assert np.frombuffer(rows, np.float32).reshape(20, 6)[:4, 1].tolist() == [*scores[:3], 0]


def response(registry: ModelRegistry, card: ModelCard, form: InputForm, backend: str) -> Floats:
    sessions = open_sessions(registry, NodeConfig(backends=(backend,)))
    model = sessions.load(card, batches=(1,))
    picture = ResizedImage(
        np.zeros((HEIGHT, WIDTH, 3), np.uint8), Geometry(WIDTH, HEIGHT, 0.0, 0.0, 1.0, 1.0)
    )
    inputs, geometries = model.encode([picture])
    (found,) = model.decode(model.infer(inputs), geometries, ())
    sessions.close()
    return np.frombuffer(rows_of(Answer(found), form), np.float32).reshape(20, 6)


# The second is of an export that was calibrated with ImageNet's normalisation.
@pytest.mark.parametrize("quantisation", [(1 / 255, -128), (0.0187, -14)])
def test_yolov9_for_the_edge_tpu_is_decoded_from_quantised_bins_and_logits(tmp_path, quantisation):
    bins = np.full((1, 126, 4, 16), -100, np.int8)
    bins[0, 13, range(4), [1, 1, 2, 3]] = 100  # cell (1, 1) of the stride 8
    logits = np.full((1, 126, CLASSES), -40, np.int8)
    logits[0, 13, 3] = 20
    writer, outputs = TfliteWriter(), []
    image = writer.tensor("image", [1, HEIGHT, WIDTH, 3], "int8", quantisation)
    for name, value in enumerate((logits.max(2, keepdims=True), bins.reshape(1, 126, 64), logits)):
        real = writer.constant(f"real{name}", value.astype(np.float32) / 10)
        outputs.append(writer.tensor(f"out{name}", value.shape, "int8", (0.1, 0)))
        writer.operator("QUANTIZE", [real], outputs[-1:])
    registry = ModelRegistry(tmp_path)
    models = FrigateModels(registry)
    received = models.store("yolov9", writer.finish([image], outputs))
    form = models.expected_form(received)
    assert form == InputForm("yologeneric", HEIGHT, WIDTH, False, "uint8", 1)
    rows = response(registry, models.card("yolov9", form, received), form, "litert")
    box = np.array([4 / HEIGHT, 4 / WIDTH, 36 / HEIGHT, 28 / WIDTH])
    assert rows[0] == pytest.approx([3, 1 / (1 + np.exp(-2)), *box], abs=1e-3)
    assert not rows[1:].any()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "backend"),
    [
        (lambda: edgetpu.inverting(), "coral"),
        (lambda: chips.hef(b"", 3), "hailo"),
        (lambda: chips.rknn(b"", "rk3588"), "rknn"),
    ],
)
def test_a_file_for_an_accelerator_of_another_node_gets_a_card(
    data: Callable[[], bytes], backend: str, tmp_path: Path
) -> None:
    models = FrigateModels(ModelRegistry(tmp_path))
    form = InputForm("yologeneric", 8, 8, False, "uint8", 1)
    (variant,) = models.card("named.onnx", form, models.store("named.onnx", data())).variants
    assert variant.backends == (backend,)


@pytest.mark.slow
def test_openvino_weights_are_read_from_the_recorded_path_at_each_upload(tmp_path: Path) -> None:
    openvino = pytest.importorskip("openvino")
    source, xml = tmp_path / "source.onnx", tmp_path / "model.xml"
    source.write_bytes(model_file(ssd_of_openvino(), sized=False, channels_last=True))
    openvino.save_model(openvino.Core().read_model(source), xml, compress_to_fp16=False)
    registry = ModelRegistry(tmp_path / "cache")
    models = FrigateModels(registry)
    with pytest.raises(ModelInvalid, match=r"without its weights.*--frigate-config"):
        models.store(xml.name, xml.read_bytes())
    models.add_weights(xml)
    first = models.store(xml.name, xml.read_bytes())
    form = models.expected_form(first)
    assert response(registry, models.card(xml.name, form, first), form, "openvino")[0, 0] == 3
    weights = xml.with_suffix(".bin")
    weights.write_bytes(weights.read_bytes().replace(OBJECTS[0, 5].tobytes(), bytes(4)))
    assert models.store(xml.name, xml.read_bytes()).sha256 != first.sha256


@pytest.mark.slow
def test_pruning_deletes_only_unused_files_of_the_pool(tmp_path: Path) -> None:
    registry = ModelRegistry(tmp_path)
    models = FrigateModels(registry)
    folders = {}
    for chip, name in enumerate(("used", "old", "annotated", "pinned")):
        models.keep(name, models.store(name, chips.hef(b"", chip)))
        models.card(name, models.expected_form(models[name]))
        folders[name] = models.file(models[name]).parent
    (folders["annotated"] / "notes.txt").write_text("mine")
    (other := tmp_path / "frigate" / "backup").mkdir()
    (other / "model.onnx").write_text("mine")
    models.prune([models["used"]], lambda card: "pinned" not in card.name)
    assert FrigateModels(registry).names() == ["used", "pinned"]
    assert not folders["old"].exists()
    assert [file.name for file in folders["annotated"].iterdir()] == ["notes.txt"]
    assert (other / "model.onnx").exists()
    assert sum(entry.origin == "added" for entry in registry.list()) == 2


@pytest.mark.slow
def test_a_peer_deletes_only_transferred_copies_that_are_no_longer_wanted(tmp_path: Path) -> None:
    models, peer = FrigateModels(ModelRegistry(tmp_path / "host")), ModelRegistry(tmp_path / "peer")
    digests = {}
    for chip, name in enumerate(("wanted", "old", "added")):
        received = models.store(name, chips.hef(b"", chip))
        card = models.card(name, models.expected_form(received), received)
        folder = tmp_path / "mine" if name == "added" else peer.cache / "models/peers" / card.digest
        shutil.copytree(card.directory, folder)
        digests[name] = peer.add(folder / card.path.name).digest
    UploadCopies(peer, lambda digest: True).prune({digests["wanted"]})
    left = {entry.card.digest for entry in peer.list() if entry.origin == "added" and entry.card}
    assert left == {digests["wanted"], digests["added"]}
    assert not (peer.cache / "models/peers" / digests["old"]).exists()
