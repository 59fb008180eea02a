"""Cards for other people's files, and cards against files, on the real runtimes."""

from __future__ import annotations

import io
import json
import random
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from edgesdk.errors import CardError, EdgeError, ModelInvalid, ModelNotFound
from edgesdk.inference import ModelFile, get_backend, open_session
from edgesdk.models import Codec, ModelCard, load_card
from edgesdk.models.card_schema import OutputTensor, YoloV8
from edgesdk.models.drafting.card_draft import draft_card, write_draft
from edgesdk.models.metadata import facts_of
from edgesdk.models.validation.verify import check
from edgesdk.testing import models

COCO = [f"thing {i}" for i in range(80)]
Backends = Callable[[ModelCard], dict[str, list]]
Make = Callable[..., Path]


def yolo_output() -> np.ndarray:
    out = np.zeros((1, 84, 105), np.float32)
    out[0, 0] = np.linspace(0, 64, 105)
    out[0, :4, 3] = [32, 32, 16, 32]
    out[0, 4 + 17, 3] = 0.9
    return out


@pytest.fixture
def ultralytics_onnx(onnx_of_constants: Make) -> Make:
    """Makes a YOLO v8 that always sees thing 17, with the metadata of Ultralytics' exporter."""

    def make(path: Path) -> Path:
        return add_metadata(onnx_of_constants(path, {"output0": yolo_output()}, [1, 3, 64, 64]))

    return make


def add_metadata(path: Path) -> Path:
    import onnx

    model = onnx.load(path)
    names = "{" + ", ".join(f"{i}: '{n}'" for i, n in enumerate(COCO)) + "}"
    for key, value in (
        ("names", names),
        ("stride", "32"),
        ("imgsz", "[64, 64]"),
        ("task", "detect"),
        ("author", "Ultralytics"),
    ):
        entry = model.metadata_props.add()
        entry.key, entry.value = key, value
    onnx.save(model, path)
    return path


def ir_of_detections(path: Path, *, info: bool = True) -> Path:
    """An IR that ends in [1, 1, n, 7], with ModelAPI's rt_info."""
    import openvino as ov
    from openvino import opset13 as ops

    image = ops.parameter([1, 3, 32, 64], ov.Type.f32, name="image")
    image.output(0).set_names({"image"})
    rows = np.array([[0, 1, 0.9, 0.25, 0.25, 0.75, 0.5], [-1, 0, 0, 0, 0, 0, 0]], np.float32)
    nothing = ops.multiply(
        ops.reduce_mean(image, np.array([0, 1, 2, 3]), True), np.zeros((1, 1, 1, 1), np.float32)
    )
    out = ops.add(ops.constant(rows[None, None]), nothing)
    out.output(0).set_names({"detection_out", "alias_of_it"})
    model = ov.Model([out], [image], "detector")
    if info:
        for key, value in (
            ("model_type", "ssd"),
            ("labels", "background hard_hat"),
            ("confidence_threshold", "0.4"),
            ("reverse_input_channels", "YES"),
            ("resize_type", "fit_to_window_letterbox"),
            ("mean_values", "127.5 127.5 127.5"),
            ("scale_values", "128"),
        ):
            model.set_rt_info(value, ["model_info", key])
    ov.save_model(model, path, compress_to_fp16=False)
    return path


@pytest.fixture
def on_every_backend() -> Backends:
    """Decodes a grey frame of 200 x 100 on each backend that a card's variant names."""

    def run(card: ModelCard) -> dict[str, list]:
        found = {}
        variant = card.variants[0]
        for name in variant.backends:
            backend = get_backend(name)
            model = card.model_file(variant)
            if not backend.supports(model, backend.devices()[0].name):
                continue
            session = open_session(backend, model)
            codec = Codec(card, variant, session.describe())
            feeds, geometries = codec.encode([(np.full((100, 200, 3), 90, np.uint8), "BGR", None)])
            (value,) = codec.decode(session.infer(feeds), geometries)
            session.unload()
            found[name] = value.to_json()["items"]
        return found

    return run


@pytest.mark.slow
def test_onnx_metadata_makes_a_whole_card(
    tmp_path: Path, on_every_backend: Backends, ultralytics_onnx: Make
) -> None:
    model = ultralytics_onnx(tmp_path / "yolo 11n.onnx")
    path, draft = write_draft(model)
    assert draft.missing_keys == ()
    card = load_card(path)
    assert card.name == "yolo-11n"
    assert card.document.inputs[0].resize == "letterbox"
    found = on_every_backend(card)
    assert set(found) == {"onnxruntime", "openvino"}
    for items in found.values():
        assert [(i["label"], i["label_id"]) for i in items] == [("thing 17", 17)]
        # 64 x 64 letterboxed from 200 x 100: 3.125 frame pixels a step, 16 rows of padding
        np.testing.assert_allclose(items[0]["box"], [75, 0, 125, 100], atol=0.01)


def test_the_post_processing_op_is_bound_by_its_own_roles(
    tmp_path: Path, on_every_backend: Backends, tflite_detector: Make
) -> None:
    # exported graphs call the op's outputs StatefulPartitionedCall and sort them as they like
    model = tflite_detector(
        tmp_path / "ssd.tflite", prefix="StatefulPartitionedCall", labels="person\nbicycle\n"
    )
    path, draft = write_draft(model)
    assert draft.missing_keys == ()
    card = load_card(path)
    assert dict(card.outputs_of(card.variants[0])) == {
        "boxes": OutputTensor("StatefulPartitionedCall"),
        "classes": OutputTensor("StatefulPartitionedCall:1"),
        "scores": OutputTensor("StatefulPartitionedCall:2"),
        "count": OutputTensor("StatefulPartitionedCall:3"),
    }
    assert card.document.inputs[0].mean is None, "uint8 pixels go in as they are"
    assert card.variants[0].backends == ("litert",), "OpenVINO does not know the op"
    assert on_every_backend(card)["litert"] == [
        {"box": [0.0, 0.0, 100.0, 50.0], "score": 0.9, "label_id": 1, "label": "bicycle",
         "track_id": None},
        {"box": [100.0, 50.0, 200.0, 100.0], "score": 0.8, "label_id": 0, "label": "person",
         "track_id": None},
    ]  # fmt: skip


def test_a_card_for_the_post_processing_op_may_leave_the_outputs_to_the_file(
    tmp_path: Path, on_every_backend: Backends, tflite_detector: Make
) -> None:
    tflite_detector(tmp_path / "m.tflite", prefix="out")
    (tmp_path / "card.toml").write_text(
        'schema = 1\nname = "m"\ntask = "detect"\nlabels = { 1 = "person", 2 = "bicycle" }\n'
        '[[variants]]\nfile = "m.tflite"\nbackend = "litert"\n'
        '[[inputs]]\nshape = [1, 32, 64, 3]\ndtype = "uint8"\n'
        '[decode]\nkind = "tflite-postprocess"\nclass_offset = 1\n'
    )
    items = on_every_backend(load_card(tmp_path / "card.toml"))["litert"]
    assert [(i["label_id"], i["label"]) for i in items] == [(2, "bicycle"), (1, "person")]


@pytest.mark.parametrize(
    ("labels", "fits"),
    [
        ('["person", "bicycle"]', True),
        ('["background", "person", "bicycle"]', True),
        ('["person"]', False),
        ('["a", "b", "c", "d"]', False),
        ("{ 1 = 'bicycle' }", True),
        ("{ 17 = 'cat' }", False),
        ('["background", "person", "bicycle"]#class_offset = 1', True),
    ],
)
def test_labels_are_held_against_the_ops_classes(
    tmp_path: Path, tflite_detector: Make, labels: str, fits: bool
) -> None:
    labels, _, decode = labels.partition("#")
    tflite_detector(tmp_path / "m.tflite")
    (tmp_path / "card.toml").write_text(
        f'schema = 1\nname = "m"\ntask = "detect"\nlabels = {labels}\n'
        '[[variants]]\nfile = "m.tflite"\nbackend = "litert"\n'
        '[[inputs]]\nshape = [1, 32, 64, 3]\ndtype = "uint8"\n'
        f'[decode]\nkind = "tflite-postprocess"\n{decode}\n'
    )
    card = load_card(tmp_path / "card.toml")
    if fits:
        check(card)
    else:
        with pytest.raises(CardError, match="but the model has 3 classes"):
            check(card)


def quantised_yolo(path: Path) -> Path:
    """A YOLOv8 of int8 without metadata: one thing of class 1, in steps of 1/128."""
    import flatbuffers
    from ai_edge_litert import schema_py_generated as schema

    rows = np.zeros((1, 24, 84), np.float32)
    rows[0, [0, 1, 2, 3, 5], 28] = [0.5, 0.5, 0.25, 0.5, 0.9]
    codes, shape = np.round(rows * 128 - 128).astype(np.int8), np.array([1, 24, 84], np.int32)
    model, graph = schema.ModelT(), schema.SubGraphT()
    model.version, model.buffers, graph.tensors = 3, [schema.BufferT()], []
    for name, sides, kind, value in (
        ("image", [1, 64, 64, 3], schema.TensorType.FLOAT32, None),
        ("codes", shape.tolist(), schema.TensorType.INT8, codes),
        ("shape", [3], schema.TensorType.INT32, shape),
        ("Identity", shape.tolist(), schema.TensorType.INT8, None),
    ):
        tensor = schema.TensorT()
        tensor.name, tensor.shape, tensor.type, tensor.buffer = name, sides, kind, 0
        if value is not None:
            model.buffers.append(buffer := schema.BufferT())
            buffer.data, tensor.buffer = (
                np.frombuffer(value.tobytes(), np.uint8),
                len(graph.tensors),
            )
        if kind == schema.TensorType.INT8:
            tensor.quantization = schema.QuantizationParametersT()
            tensor.quantization.scale, tensor.quantization.zeroPoint = [1 / 128], [-128]
        graph.tensors.append(tensor)
    code, reshape = schema.OperatorCodeT(), schema.OperatorT()
    code.builtinCode = code.deprecatedBuiltinCode = schema.BuiltinOperator.RESHAPE
    code.version, reshape.opcodeIndex, reshape.inputs, reshape.outputs = 1, 0, [1, 2], [3]
    model.operatorCodes, graph.operators, model.subgraphs = [code], [reshape], [graph]
    graph.inputs, graph.outputs = [0], [3]
    builder = flatbuffers.Builder(1 << 14)
    builder.Finish(model.Pack(builder), b"TFL3")
    path.write_bytes(bytes(builder.Output()))
    return path


@pytest.mark.slow
def test_a_quantised_detector_is_recognised_by_its_real_values(
    tmp_path: Path, on_every_backend: Backends
) -> None:
    path, _ = write_draft(quantised_yolo(tmp_path / "m.tflite"))
    card = load_card(path)
    assert card.document.decode == YoloV8()
    (item,) = on_every_backend(card)["litert"]
    assert (item["label_id"], item["box"]) == (1, [75.0, 0.0, 125.0, 100.0])


@pytest.mark.slow
def test_an_ir_provides_its_model_api_metadata(tmp_path: Path, on_every_backend: Backends) -> None:
    model = ir_of_detections(tmp_path / "det.xml")
    path, draft = write_draft(model)
    assert draft.missing_keys == ()
    card = load_card(path)
    spec = card.document.inputs[0]
    assert (spec.colour, spec.resize, spec.scale) == ("RGB", "letterbox", 128)
    items = on_every_backend(card)["openvino"]
    assert [(i["label"], i["box"]) for i in items] == [("hard hat", [50.0, 25.0, 150.0, 50.0])]


def test_an_ir_without_rt_info_is_a_draft_without_labels(tmp_path: Path) -> None:
    draft = draft_card(ir_of_detections(tmp_path / "det.xml", info=False))
    assert [part.split()[0] for part in draft.doubtful] == ["labels", "inputs.mean"]
    assert 'colour = "BGR"' in draft.text


@pytest.mark.slow
def test_an_ir_is_normalised_like_its_source_unless_model_optimizer_did_it(
    tmp_path: Path, onnx_of_constants: Make
) -> None:
    import openvino as ov

    scores = {"logits": np.zeros((1, 1000))}
    network = ov.Core().read_model(onnx_of_constants(tmp_path / "m.onnx", scores, [1, 3, 32, 32]))
    for name, colour in (("converted", "RGB"), ("zoo", "BGR")):
        ov.save_model(network, tmp_path / f"{name}.xml")
        text = draft_card(tmp_path / f"{name}.xml").text
        assert f'colour = "{colour}"' in text
        assert ("\nmean = " in text) == (name == "converted")
        network.set_rt_info("2022.3.0", "MO_version")


@pytest.mark.slow
def test_hugging_faces_sidecar_files_are_used(tmp_path: Path, onnx_of_constants: Make) -> None:
    folder = tmp_path / "pets-vit"
    (folder / "onnx").mkdir(parents=True)
    scores = {"logits": np.zeros((1, 3))}
    model = onnx_of_constants(folder / "onnx" / "model.onnx", scores, [1, 3, None, None])
    (folder / "config.json").write_text('{"id2label": {"0": "cat", "1": "dog", "2": "fish"}}')
    size = '"size": {"shortest_edge": 40}, "crop_size": 32, "do_center_crop": true'
    (folder / "preprocessor_config.json").write_text(
        '{"image_mean": [0.5], "image_std": [0.2], ' + size + "}"
    )
    path, draft = write_draft(model)
    card = load_card(path)
    assert draft.missing_keys == ()
    assert (card.name, list(card.labels.values())) == ("pets-vit", ["cat", "dog", "fish"])
    spec = card.document.inputs[0]
    assert (spec.mean, spec.scale, spec.shape) == (127.5, 51, (1, 3, 32, 32))
    assert (spec.resize, spec.crop_fraction) == ("crop", 0.8)


@pytest.mark.slow
def test_a_model_without_a_decoder_is_drafted_as_raw_with_a_note(
    tmp_path: Path, onnx_of_constants: Make
) -> None:
    out = {"a": np.zeros((1, 7, 9)), "b": np.zeros((1, 7, 2))}
    model = onnx_of_constants(tmp_path / "m.onnx", out, [1, 3, 32, 32])
    path, draft = write_draft(model)
    assert draft.missing_keys == ()
    (decode,) = [part for part in draft.doubtful if part.startswith("[decode]")]
    assert "'a' [1, 7, 9]" in decode
    assert 'task = "raw"' in decode
    assert "your program or operator" in decode
    assert load_card(path).task == "raw"
    with pytest.raises(CardError, match="has a card already"):
        write_draft(model)


CARD = """
schema = 1
name = "m"
task = "detect"
labels_file = "labels.txt"
[[variants]]
file = "m.onnx"
backend = ["onnxruntime", "openvino"]
[[inputs]]
name = "image"
shape = [1, 3, 64, 64]
scale = 255
[outputs]
predictions = "output0"
[decode]
kind = "yolo-v8"
"""


@pytest.fixture
def yolo(tmp_path: Path, ultralytics_onnx: Make) -> Callable[..., ModelCard]:
    ultralytics_onnx(tmp_path / "m.onnx")

    def make(labels: list[str] = COCO, change: tuple[str, str] = ("", "")) -> ModelCard:
        (tmp_path / "labels.txt").write_text("\n".join(labels))
        assert change[0] in CARD
        (tmp_path / "card.toml").write_text(CARD.replace(*change) if change[0] else CARD)
        return load_card(tmp_path / "card.toml")

    return make


def test_a_label_file_of_the_wrong_length_is_found_before_anything_runs(
    yolo: Callable[..., ModelCard],
) -> None:
    card = yolo(COCO[:-1])
    with pytest.raises(CardError, match=r"labels\.txt has 79 names, but the model has 80 classes"):
        check(card)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("output0", "output1", "output 'output1'; the file has 'output0'"),
        ('"image"', '"images"', "input 'images'; the file has 'image'"),
        ("64, 64", "32, 32", r"shape \[1, 3, 32, 32\]; the file has \[1, 3, 64, 64\]"),
    ],
)
def test_an_impossible_setting_is_an_error_of_the_card(
    yolo: Callable[..., ModelCard], old: str, new: str, expected: str
) -> None:
    card = yolo(change=(old, new))
    with pytest.raises(CardError, match=expected):
        check(card)


@pytest.mark.slow
def test_the_runtimes_types_override_the_cards(
    yolo: Callable[..., ModelCard], on_every_backend: Backends
) -> None:
    card = yolo(change=("scale = 255", 'dtype = "uint8"'))
    for items in on_every_backend(card).values():
        assert [i["label"] for i in items] == ["thing 17"]


@pytest.mark.slow
def test_labels_that_the_card_leaves_out_are_the_files(
    yolo: Callable[..., ModelCard], on_every_backend: Backends
) -> None:
    silent = yolo(change=('labels_file = "labels.txt"\n', ""))
    assert silent.labels == {}
    for items in on_every_backend(silent).values():
        assert [i["label"] for i in items] == ["thing 17"]


@pytest.mark.slow
def test_an_input_without_a_name_takes_the_files_only_one(
    yolo: Callable[..., ModelCard], on_every_backend: Backends
) -> None:
    card = yolo(change=('name = "image"\n', ""))
    for items in on_every_backend(card).values():
        assert [i["label"] for i in items] == ["thing 17"]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".onnx", ".tflite", ".xml"])
def test_damaged_files_are_named_errors_and_runtimes_write_nothing(
    tmp_path: Path,
    suffix: str,
    ultralytics_onnx: Make,
    tflite_detector: Make,
    capfd: pytest.CaptureFixture[str],
) -> None:
    makers = {".onnx": ultralytics_onnx, ".xml": ir_of_detections, ".tflite": tflite_detector}
    whole = makers[suffix](tmp_path / f"whole{suffix}").read_bytes()
    path = tmp_path / f"damaged{suffix}"
    rng = random.Random(5)
    for _ in range(5):
        path.write_bytes(whole[: rng.randrange(len(whole) * 9 // 10)])
        with pytest.raises(EdgeError, match=path.name):
            draft_card(path)
    path.write_bytes(bytes(1000))
    with pytest.raises(ModelInvalid, match=path.name):
        open_session(get_backend("openvino"), ModelFile.of(path))
    assert "text_format" not in capfd.readouterr().err


def test_an_ir_without_its_weights_is_a_named_error(tmp_path: Path) -> None:
    model = ir_of_detections(tmp_path / "det.xml")
    (tmp_path / "det.bin").unlink()
    with pytest.raises(ModelInvalid, match=r"det\.xml"):
        draft_card(model)


def test_an_empty_or_missing_file_is_a_named_error(tmp_path: Path) -> None:
    with pytest.raises(ModelNotFound, match=r"m\.onnx"):
        draft_card(tmp_path / "m.onnx")
    (tmp_path / "m.onnx").write_bytes(b"")
    with pytest.raises(ModelInvalid, match="empty"):
        draft_card(tmp_path / "m.onnx")


def test_a_file_of_no_known_kind_gets_no_draft(tmp_path: Path) -> None:
    (tmp_path / "m.weights").write_bytes(b"x")
    with pytest.raises(ModelInvalid, match=r"neither a card .* can export ONNX"):
        draft_card(tmp_path / "m.weights")
    (tmp_path / "m.onnx").write_bytes(b"version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(ModelInvalid, match="git lfs pull"):
        draft_card(tmp_path / "m.onnx")


def test_metadata_zipped_behind_a_tflite_file_is_read(tmp_path: Path) -> None:
    """As Ultralytics' exporter appends it."""
    archive = io.BytesIO()
    said = {"task": "classify", "stride": 1, "names": {str(i): f"thing {i}" for i in range(10)}}
    with zipfile.ZipFile(archive, "w") as z:
        z.writestr("metadata.json", json.dumps(said | {"args": {"half": False, "nms": None}}))
    (tmp_path / "c.tflite").write_bytes(models.tflite_cnn() + archive.getvalue())
    session = open_session(get_backend("litert"), ModelFile.of(tmp_path / "c.tflite"))
    facts = facts_of(session.describe().metadata)
    session.unload()
    assert facts.labels[9] == "thing 9"
    assert (facts.task, facts.yolo) == ("classify", True)
