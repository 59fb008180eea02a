"""Other people's exports: a bare file becomes a card that finds the right thing, on each runtime.

Every model here sees one thing of class 1 in the middle of its 64 x 64 input, 16 wide and 32 high,
whatever the picture; or nothing. The layouts are those of the exporters that the ids name.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from edgesdk.inference import LoadOptions, ModelFile, get_backend, open_session
from edgesdk.models import Codec, load_card
from edgesdk.models.drafting.card_draft import write_draft
from edgesdk.models.drafting.output_format import OutputFormatDetector
from edgesdk.models.metadata import facts_of
from edgesdk.values import Classification, Detections, RawOutputs
from tests.models.conftest import build_onnx

FRAME = np.full((100, 200, 3), 90, np.uint8)
LETTERBOXED = [75, 0, 125, 100]  # 3.125 pixels of the frame a step, 16 rows of padding
STRETCHED = [75, 25, 125, 75]
ULTRALYTICS = {"author": "Ultralytics", "stride": "32", "imgsz": "[64, 64]", "task": "detect"}
NAMES = {"names": "{0: 'person', 1: \"driver's cab\"}"}
CELLS = 84  # 64 / 8 squared, and so on


def column(*values: float, boxes: int = CELLS) -> np.ndarray:
    """``[1, columns, boxes]``, all zero but for one box in the first half."""
    out = np.zeros((1, len(values), boxes), np.float32)
    out[0, :, boxes // 3] = values
    return out


def rows(*values: float, boxes: int) -> np.ndarray:
    return column(*values, boxes=boxes).transpose(0, 2, 1)


def classes(n: int) -> list[float]:
    return [0.9 if i == 1 else 0.0 for i in range(n)]


CENTRE, CORNERS = (32, 32, 16, 32), (24, 16, 40, 48)
UNIT = [v / 64 for v in CORNERS]
NO_LABELS: Mapping[str, str] = {}
YOLO = ULTRALYTICS | NAMES


def by_stride(box: list[float], fill: float, each: int, objectness: bool) -> dict[str, np.ndarray]:
    """Boxes and scores of each stride apart, *each* a cell; *box* in the middle, at stride 16."""
    outputs = {}
    for side, stride in ((8, 8), (4, 16), (2, 32)):
        boxes, scores = np.full((side**2 * each, 4), fill), np.zeros((side**2 * each, 2))
        if stride == 16:
            boxes[10 * each], scores[10 * each] = box, (0, 0.9)
        outputs |= {f"bbox_{stride}": boxes[None], f"cls_{stride}": scores[None]}
        outputs[f"kps_{stride}"] = np.ones((1, side**2 * each, 10))
        if objectness:
            outputs[f"obj_{stride}"] = np.full((1, side**2 * each, 1), 0.9)
    return outputs


DETECTORS: dict[str, tuple[dict[str, Any], Mapping[str, str], list[int]]] = {
    "yolo v8, v9, 11, 12": ({"output0": column(*CENTRE, 0, 0.9)}, YOLO, LETTERBOXED),
    "yolo v8, transposed": ({"o": rows(*CENTRE, 0, 0.9, boxes=CELLS)}, YOLO, LETTERBOXED),
    "yolo v8 without metadata": ({"o": column(*CENTRE, *classes(20))}, NO_LABELS, LETTERBOXED),
    "yolo v8 as many columns as boxes": (
        {"o": column(*CENTRE, *classes(80))},
        ULTRALYTICS,
        LETTERBOXED,
    ),
    "yolo v8, boxes in [0, 1]": (
        {"o": column(*(v / 64 for v in CENTRE), 0, 0.9)},
        YOLO,
        LETTERBOXED,
    ),
    "yolo v8 that segments": (
        {"output0": column(*CENTRE, 0, 0.9, *[3.0] * 32), "output1": np.ones((1, 32, 16, 16))},
        YOLO | {"task": "segment"},
        LETTERBOXED,
    ),
    "yolo v5": (
        {"output": rows(*CENTRE, 0.9, 0.1, 0.95, boxes=3 * CELLS)},
        {"stride": "32", "names": "['person', 'cab']", "imgsz": "(64, 64)"},
        LETTERBOXED,
    ),
    "yolo v5, transposed": ({"o": column(*CENTRE, 0.9, 0, 1, boxes=3 * CELLS)}, YOLO, LETTERBOXED),
    "yolo v7 without metadata": (
        {"output": rows(*CENTRE, 0.9, *classes(80), boxes=3 * CELLS)},
        NO_LABELS,
        LETTERBOXED,
    ),
    "yolo v7, end2end": ({"output": np.array([[0, *CORNERS, 1, 0.9]])}, NO_LABELS, LETTERBOXED),
    "yolo v5 that segments, as its own repository exports it": (
        {
            "output0": rows(*CENTRE, 0.9, 0.1, 0.95, *[-3.0] * 32, boxes=3 * CELLS),
            "output1": np.ones((1, 32, 16, 16)),
        },
        {"stride": "32", "names": "['person', 'cab']", "imgsz": "(64, 64)"},
        LETTERBOXED,
    ),
    "yolo v8 for poses without metadata": (
        {"output0": column(*CENTRE, 0, 0.9, *[30.0, 20.0, 1.0] * 17)},
        NO_LABELS,
        LETTERBOXED,
    ),
    "yolo v8, turned by 90 degrees": (
        {"output0": column(32, 32, 32, 16, 0, 0.9, np.pi / 2)},
        YOLO | {"task": "obb"},
        LETTERBOXED,
    ),
    "yolo v8 with nms, turned by 90 degrees": (
        {"output0": rows(32, 32, 32, 16, 0.9, 1, np.pi / 2, boxes=300)},
        YOLO | {"task": "obb"},
        LETTERBOXED,
    ),
    "YOLO-NAS, flat": ({"output": np.array([[0, *CORNERS, 0.9, 1]])}, NO_LABELS, LETTERBOXED),
    "yolo v10, 26": ({"output0": rows(*CORNERS, 0.9, 1, boxes=300)}, YOLO, LETTERBOXED),
    "yolo with nms": ({"output0": rows(*CORNERS, 0.9, 1, boxes=300)}, ULTRALYTICS, LETTERBOXED),
    "yolo v5 and v7 with the maps that the boxes were made of": (
        {
            "output": rows(*CENTRE, 0.9, 0.1, 0.95, boxes=3 * CELLS),
            **{str(side): np.ones((1, 3, side, side, 7)) for side in (8, 4, 2)},
        },
        {"names": "['person', 'cab']"},
        LETTERBOXED,
    ),
    "yolo v6": ({"outputs": rows(*CENTRE, 1, *classes(5), boxes=CELLS)}, NO_LABELS, LETTERBOXED),
    "yolox, decoded": (
        {"output": rows(*CENTRE, 1, *classes(5), boxes=CELLS)},
        NO_LABELS,
        [75, 50, 125, 100],  # letterboxed from the top left
    ),
    "PaddleDetection": (
        {
            "multiclass_nms3_0.tmp_0": np.array([[1, 0.9, *CORNERS], [0, 0.01, 0, 0, 1, 1]]),
            "multiclass_nms3_0.tmp_2": np.array([2]),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "torchvision with masks": (
        {
            "boxes": np.array([CORNERS]),
            "labels": np.array([1]),
            "scores": np.array([0.9]),
            "masks": np.zeros((1, 1, 64, 64)),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "torchvision": (
        {"boxes": np.array([CORNERS]), "labels": np.array([1]), "scores": np.array([0.9])},
        NO_LABELS,
        STRETCHED,
    ),
    "TensorRT's EfficientNMS": (
        {
            "num_dets": np.array([[1]]),
            "det_boxes": rows(*CORNERS, boxes=9)[:, 3:],
            "det_scores": np.array([[0.9, 0, 0, 0, 0, 0]]),
            "det_classes": np.array([[1, 0, 0, 0, 0, 0]]),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "TensorFlow's detection API": (
        {
            "detection_boxes": np.array([[[UNIT[1], UNIT[0], UNIT[3], UNIT[2]], [0, 0, 0, 0]]]),
            "detection_scores": np.array([[0.9, 0]]),
            "detection_classes": np.array([[1.0, 1.0]]),
            "num_detections": np.array([1.0]),
            "raw_detection_boxes": np.zeros((1, 9, 4)),
            "raw_detection_scores": np.zeros((1, 9, 3)),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "OpenVINO's Training Extensions": (
        {"boxes": np.array([[*CORNERS, 0.9]]), "labels": np.array([1])},
        NO_LABELS,
        STRETCHED,
    ),
    "MMDeploy with masks": (
        {
            "dets": np.array([[[*CORNERS, 0.9]]]),
            "labels": np.array([[1]]),
            "masks": np.zeros((1, 1, 28, 28)),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "Mask R-CNN whose outputs have numbers for names": (
        {
            "6568": np.array([CORNERS]),
            "6570": np.array([1]),
            "6572": np.array([0.9]),
            "6887": np.zeros((1, 1, 64, 64)),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "a TensorFlow model whose outputs have no names": (
        {
            "Identity": np.array([[[UNIT[1], UNIT[0], UNIT[3], UNIT[2]], [0, 0, 0, 0.1]]]),
            "Identity_1": np.array([[1.0, 1.0]]),
            "Identity_2": np.array([[0.9, 0.1]]),
            "Identity_3": np.array([2.0]),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "EfficientDet": (
        {"detections": np.array([[[0, 16, 24, 48, 40, 0.9, 1], [0, 1, 2, 3, 4, 0.1, 2]]])},
        NO_LABELS,
        LETTERBOXED,
    ),
    "DetectionOutput": (
        {"detection_out": np.array([[[[0, 1, 0.9, *UNIT], [-1, 0, 0, 0, 0, 0, 0]]]])},
        NO_LABELS,
        STRETCHED,
    ),
    "YuNet": (
        by_stride([0, 0, 0, np.log(2)], -0.5, 1, objectness=True),
        {"names": "['mask', 'face']"},
        STRETCHED,
    ),
    "SCRFD": (
        by_stride([0.5, 1, 0.5, 1], 0.1, 2, objectness=False),
        {"names": "['mask', 'face']"},
        STRETCHED,
    ),
    "YOLO-NAS": (
        {"boxes": np.tile(np.array(CORNERS), (1, 84, 1)), "s": rows(*classes(5), boxes=84)},
        NO_LABELS,
        STRETCHED,
    ),
    "boxes as corner and size": (
        {
            "boxes": np.where(
                np.arange(84)[:, None] == 28,
                [*CORNERS[:2], CORNERS[2] - CORNERS[0], CORNERS[3] - CORNERS[1]],
                np.resize([[0, 0, 60, 60], [50, 50, 10, 10]], (84, 4)),
            )[None],
            "s": rows(*classes(5), boxes=84),
        },
        NO_LABELS,
        STRETCHED,
    ),
    "UltraFace, whose first class is no face": (
        {
            "boxes": np.tile(np.array(UNIT), (1, 84, 1)),
            "scores": np.where(np.arange(84)[:, None] == 28, [0.1, 0.9], [0.98, 0.02])[None],
        },
        NO_LABELS,
        STRETCHED,
    ),
    "DETR's heads": (
        {
            "pred_boxes": np.tile(np.array(CENTRE) / 64, (1, 10, 1)),
            "logits": rows(*(9.0 if i == 1 else -9.0 for i in range(7)), boxes=10) - 5,
        },
        NO_LABELS,
        STRETCHED,
    ),
}


def run(model: Path, backend: str, frame: Any = FRAME) -> tuple[Any, str]:
    """What the drafted card finds in *frame*, and the text of the card."""
    card_path = model.with_name(f"{model.stem}.card.toml")
    if not card_path.exists():
        write_draft(model)
        # normalisation is a person's to say; these models do not look at the picture
    card = load_card(card_path)
    variant = card.variants[0]
    assert set(variant.backends) == {"onnxruntime", "openvino"}
    session = open_session(get_backend(backend), card.model_file(variant), "CPU", LoadOptions(1))
    try:
        codec = Codec(card, variant, session.describe())
        feeds, geometries = codec.encode([(frame, "BGR", None)])
        return codec.decode(session.infer(feeds), geometries)[0], card_path.read_text()
    finally:
        session.unload()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "half"),
    [
        *((name, False) for name in DETECTORS),
        # with all axes open, where the file says the size
        *((name, True) for name, (_, metadata, _) in DETECTORS.items() if "imgsz" in metadata),
    ],
)
def test_a_detector_finds_the_object_at_its_position(tmp_path: Path, name: str, half: bool) -> None:
    outputs, metadata, box = DETECTORS[name]
    model = build_onnx(tmp_path / "m.onnx", outputs, metadata=metadata, half=half, dynamic=half)
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        assert isinstance(found, Detections), card
        assert found.label_ids.tolist() == [1], card
        np.testing.assert_allclose(found.boxes, [box], atol=0.2, err_msg=card)
        np.testing.assert_allclose(found.scores, [0.9], atol=0.11, err_msg=card)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, (_, stated, _) in DETECTORS.items() if not stated])
def test_a_scale_that_the_file_does_not_state_is_listed_once(tmp_path: Path, name: str) -> None:
    _, draft = write_draft(build_onnx(tmp_path / "m.onnx", DETECTORS[name][0]))
    assert sum("scale" in doubt.partition("(")[0] for doubt in draft.doubtful) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "shape", "seen"),
    [
        ("FLOAT", [3, 16, 24], [30, 20, 10]),
        ("FLOAT", [16, 24, 3], [30, 20, 10]),
        ("FLOAT", [1, 4, 16, 24], [30, 20, 10, 255]),
        ("UINT8", [1, 16, 24, 4], [30, 20, 10, 255]),
        ("FLOAT", [1, 16, 24], [22]),
        ("DOUBLE", [1, 3, 16, 24], [30, 20, 10]),
        ("INT32", [1, 16, 24, 3], [30, 20, 10]),
    ],
)
def test_an_image_reaches_a_model_with_any_input_form(
    tmp_path: Path, kind: str, shape: list[int], seen: list[int]
) -> None:
    import onnx
    from onnx import TensorProto, helper

    axes = [i for i, n in enumerate(shape) if n in (16, 24)]
    graph = helper.make_graph(
        [
            helper.make_node("Cast", ["image"], ["real"], to=TensorProto.FLOAT),
            helper.make_node("ReduceMean", ["real"], ["mean"], axes=axes),
        ],
        "means",
        [helper.make_tensor_value_info("image", getattr(TensorProto, kind), shape)],
        [helper.make_tensor_value_info("mean", TensorProto.FLOAT, None)],
    )
    opset = [helper.make_opsetid("", 13)]
    onnx.save(helper.make_model(graph, opset_imports=opset, ir_version=8), tmp_path / "m.onnx")
    frame = np.full((50, 90, 3), (10, 20, 30), np.uint8)
    path, _ = write_draft(tmp_path / "m.onnx")
    text = path.read_text().replace('"classify"', '"raw"', 1)
    text = re.sub(r"\n(mean|scale) = .*", "", text.partition("\n[outputs]")[0])
    path.write_text(text)
    for backend in ("onnxruntime", "openvino"):
        found, card = run(tmp_path / "m.onnx", backend, frame)
        assert isinstance(found, RawOutputs), card
        assert np.allclose(found.arrays["mean"].ravel(), seen, atol=0.6), card


@pytest.mark.slow
def test_eighty_classes_without_names_are_those_of_coco(tmp_path: Path) -> None:
    outputs = {"output": rows(*CENTRE, 0.9, *classes(80), boxes=3 * CELLS)}
    found, _ = run(build_onnx(tmp_path / "m.onnx", outputs), "onnxruntime")
    assert found.labels == ("bicycle",)


@pytest.mark.slow
def test_a_detector_may_have_no_batch(tmp_path: Path) -> None:
    outputs = {"output0": column(*CENTRE, 0, 0.9)[0]}
    model = build_onnx(tmp_path / "m.onnx", outputs, shape=(3, 64, 64), metadata=YOLO)
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        np.testing.assert_allclose(found.boxes, [LETTERBOXED], atol=0.2, err_msg=card)


@pytest.mark.slow
@pytest.mark.parametrize(
    "outputs",
    [
        {"output0": np.zeros((1, 6, CELLS))},
        {"output0": np.zeros((1, 300, 6))},
        {"output0": np.zeros((0, 7))},
        {"boxes": np.zeros((0, 4)), "labels": np.zeros(0, np.int64), "scores": np.zeros(0)},
        {
            "boxes": np.zeros((1, 0, 4)),
            "labels": np.zeros((1, 0), np.int64),
            "scores": np.zeros((1, 0)),
        },
        {"boxes": np.zeros((0, 5)), "labels": np.zeros(0, np.int64)},
        {"detection_out": np.array([[[[-1.0, 0, 0, 0, 0, 0, 0]]]])},
        {"detection_out": np.zeros((1, 1, 0, 7))},
    ],
    ids=lambda outputs: " ".join(str(list(a.shape)) for a in outputs.values()),
)
def test_nothing_found_is_an_empty_list(tmp_path: Path, outputs: dict[str, np.ndarray]) -> None:
    model = build_onnx(tmp_path / "m.onnx", outputs, metadata=YOLO if "output0" in outputs else {})
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        assert isinstance(found, Detections), card
        assert len(found) == 0


@pytest.mark.slow
def test_an_open_dimension_gets_the_usual_size(tmp_path: Path) -> None:
    """Hugging Face's exporter leaves even the channels open."""
    import onnx

    for outputs, side in (({"logits": SCORES[None]}, 224), ({"o": np.array([[0] * 7])}, 640)):
        model = build_onnx(tmp_path / f"{side}.onnx", outputs, dynamic=True)
        proto = onnx.load(model)
        proto.graph.input[0].type.tensor_type.shape.dim[1].dim_param = "num_channels"
        onnx.save(proto, model)
        path, draft = write_draft(model)
        assert load_card(path).document.inputs[0].shape == (1, 3, side, side)
        assert draft.missing_keys == ()
        assert "inputs.shape" in " ".join(draft.doubtful)


@pytest.mark.slow
def test_a_second_input_gets_the_size_of_the_image(tmp_path: Path) -> None:
    """RT-DETR and D-FINE scale their boxes by ``orig_target_sizes``."""
    outputs = {
        "labels": np.array([[1, 0]]),
        "boxes": np.array([[UNIT, [0, 0, 0.1, 0.1]]]),
        "scores": np.array([[0.9, 0.01]]),
    }
    model = build_onnx(tmp_path / "m.onnx", outputs, scaled_by="orig_target_sizes")
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        assert "constant = [64, 64]" in card
        np.testing.assert_allclose(found.boxes, [STRETCHED], atol=0.1)


SCORES = np.array([0.1, 0.7, 0.2])


def test_a_classifier_that_is_sure_is_not_taken_for_a_box(tmp_path: Path) -> None:
    for n in (6, 7):
        for sure in range(n):
            scores = {"p": np.eye(n)[sure : sure + 1]}
            facts = facts_of({})
            found = OutputFormatDetector(scores, facts, (64, 64), tried=True, batched=True).detect()
            assert found.task == "classify", (n, sure)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(1, 3), (1, 3, 1, 1), (1, 1, 1, 3), (1, 3, 1), (3,), (3, 1, 1)])
def test_a_classifier_runs_whatever_shape_its_scores_have(
    tmp_path: Path, shape: tuple[int, ...]
) -> None:
    names = {"names": "{0: 'cat', 1: 'dog', 2: 'cow'}"}
    model = build_onnx(tmp_path / "m.onnx", {"prob": SCORES.reshape(shape)}, metadata=names)
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        assert isinstance(found, Classification), card
        assert found.labels == ("dog", "cow", "cat")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outputs", "names"),
    [
        ({"age": np.full((1, 1, 1, 1), 0.3), "prob": SCORES.reshape(1, 3, 1, 1)}, ()),
        ({"best": np.array([1]), "scores": SCORES.reshape(1, 3)}, ()),
        ({"features": np.ones((1, 9)), "logits": SCORES.reshape(1, 3)}, ("cat", "dog", "cow")),
    ],
)
def test_a_classifier_may_give_more_than_its_scores(
    tmp_path: Path, outputs: dict[str, np.ndarray], names: tuple[str, ...]
) -> None:
    metadata = {"names": str(list(names))} if names else {}
    found, card = run(build_onnx(tmp_path / "m.onnx", outputs, metadata=metadata), "onnxruntime")
    assert isinstance(found, Classification), card
    assert found.label_ids == (1, 2, 0)


@pytest.mark.parametrize(
    ("value", "labels", "scores"),
    [
        (0.9, ["fire"], {"fire": 0.9}),
        (-2.0, ["fire"], {"fire": 0.119}),
        (0.9, ["no", "yes"], {"yes": 0.9, "no": 0.1}),
    ],
)
def test_a_single_score_is_that_of_one_label_or_of_the_second_of_two(
    tmp_path: Path, value: float, labels: list[str], scores: dict[str, float]
) -> None:
    build_onnx(tmp_path / "m.onnx", {"p": np.array([[value]])})
    (tmp_path / "m.card.toml").write_text(
        f'schema = 1\nname = "m"\ntask = "classify"\nlabels = {labels}\n[[variants]]\n'
        'file = "m.onnx"\nbackend = ["onnxruntime", "openvino"]\n'
        "[[inputs]]\nshape = [1, 3, 64, 64]\n"
    )
    found, _ = run(tmp_path / "m.onnx", "onnxruntime")
    assert dict(zip(found.labels, found.scores, strict=True)) == pytest.approx(scores, abs=1e-3)


@pytest.mark.slow
def test_heads_of_one_classifier_are_distinguished(tmp_path: Path) -> None:
    outputs = {"type": SCORES.reshape(1, 3, 1, 1), "color": np.array([[[[0.8]], [[0.2]]]])}
    model = build_onnx(tmp_path / "m.onnx", outputs)
    run(model, "openvino")
    path = tmp_path / "m.card.toml"
    text = path.read_text().replace("[[variants]]", '[labels]\ntype = ["car", "bus", "van"]\n'
                                    'color = ["white", "red"]\n\n[[variants]]', 1)  # fmt: skip
    path.write_text(text)
    for backend in ("onnxruntime", "openvino"):
        found, card = run(model, backend)
        assert {head: one.labels[0] for head, one in found.heads.items()} == {
            "type": "bus",
            "color": "white",
        }, card


@pytest.mark.slow
def test_an_ir_of_version_10_with_half_inputs_runs(tmp_path: Path) -> None:
    """Its file says FP16, and the runtime takes float32."""
    import openvino as ov

    source = build_onnx(tmp_path / "source.onnx", {"p": SCORES.reshape(1, 3)}, half=True)
    ov.save_model(ov.Core().read_model(source), tmp_path / "m.xml", compress_to_fp16=False)
    text = (tmp_path / "m.xml").read_text()
    assert 'version="11"' in text
    (tmp_path / "m.xml").write_text(text.replace('version="11"', 'version="10"', 1))
    for dtype in ("float16", "float32"):
        (tmp_path / "c.toml").write_text(
            'schema = 1\nname = "c"\ntask = "classify"\n[[variants]]\nfile = "m.xml"\n'
            f'backend = "openvino"\n[[inputs]]\nshape = [1, 3, 64, 64]\ndtype = "{dtype}"\n'
        )
        card = load_card(tmp_path / "c.toml")
        session = open_session(get_backend("openvino"), card.model_file(card.variants[0]))
        codec = Codec(card, card.variants[0], session.describe())
        feeds, geometries = codec.encode([(FRAME, "BGR", None)])
        (found,) = codec.decode(session.infer(feeds), geometries)
        session.unload()
        assert isinstance(found, Classification)
        assert found.label_ids[0] == 1


@pytest.mark.slow
def test_a_quantised_model_is_not_called_fp32(tmp_path: Path) -> None:
    import onnx
    from onnx import TensorProto, helper, numpy_helper

    rng = np.random.default_rng(1)
    weights = rng.integers(-99, 99, (8, 3, 3, 3)).astype(np.int8)
    nodes = [
        helper.make_node("QuantizeLinear", ["image", "s", "z"], ["q"]),
        helper.make_node("DequantizeLinear", ["q", "s", "z"], ["x"]),
        helper.make_node("DequantizeLinear", ["w8", "s", "zw"], ["w"]),
        helper.make_node("Conv", ["x", "w"], ["features"]),
    ]
    constants = {
        "s": np.array(0.01, np.float32), "z": np.array(0, np.uint8), "w8": weights,
        "zw": np.array(0, np.int8),
    }  # fmt: skip
    graph = helper.make_graph(
        nodes,
        "quantised",
        [helper.make_tensor_value_info("image", TensorProto.FLOAT, [1, 3, 64, 64])],
        [helper.make_tensor_value_info("features", TensorProto.FLOAT, [1, 8, 62, 62])],
        [numpy_helper.from_array(value, name) for name, value in constants.items()],
    )
    opset = [helper.make_opsetid("", 17)]
    onnx.save(helper.make_model(graph, opset_imports=opset, ir_version=8), tmp_path / "m.onnx")
    path, _ = write_draft(tmp_path / "m.onnx")
    assert 'precision = "int8"' in path.read_text()
    for name in ("onnxruntime", "openvino"):
        session = open_session(get_backend(name), ModelFile.of(tmp_path / "m.onnx"))
        assert session.describe().precision == "int8", name
        session.unload()
