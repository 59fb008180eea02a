"""Models on the outputs of another one: the shared part runs once a frame."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import av
import numpy as np
import onnx
import onnx.utils
import pytest
from onnx import helper

import edgesdk as edge
from edgesdk.errors import CardError
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.testing.models import onnx_cnn, onnx_file, weights
from tests.conftest import Cards, records_of
from tests.waiting import PATIENCE

FRAMES = 20
FAST = f"synthetic:?width=128&height=96&fps=20&frames={FRAMES}&seed=3&pace=fast"
NEVER = 1 << 62

BACKBONE = """
schema = 1
name = "backbone"
task = "raw"
[[variants]]
file = "backbone.onnx"
backend = "onnxruntime"
[[inputs]]
name = "image"
layout = "NCHW"
shape = [-1, 3, 32, 32]
scale = 255
"""
HEAD = """
schema = 1
name = "{name}"
task = "classify"
labels = ["yes", "no"]
backbone = "backbone.toml"
[[variants]]
file = "{name}.onnx"
backend = "onnxruntime"
[[inputs]]
name = "maps"
output = "features"
shape = [-1, 16, 8, 8]
"""


def head_model(seed: int) -> bytes:
    nodes = [
        helper.make_node("GlobalAveragePool", ["maps"], ["pooled"]),
        helper.make_node("Flatten", ["pooled"], ["flat"]),
        helper.make_node("Gemm", ["flat", "matrix"], ["scores"]),
    ]
    shapes: Any = {"maps": ("float32", ["n", 16, 8, 8])}
    return onnx_file(
        nodes, shapes, {"scores": ("float32", ["n", 2])}, {"matrix": weights(16, 2, seed=seed)}
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("heads")
    (folder / "backbone.onnx").write_bytes(onnx_cnn())
    (folder / "backbone.toml").write_text(BACKBONE)
    for seed, name in enumerate(("helmet", "vest")):
        (folder / f"{name}.onnx").write_bytes(head_model(seed))
        (folder / f"{name}.toml").write_text(HEAD.format(name=name))
    return folder


def has(folder: Path, name: str, detector: str = "") -> edge.Application[Any]:
    card = str(folder / f"{name}.toml")

    @edge.app(name=name, deadline="60s")
    def has(camera: edge.Camera) -> object:
        images = camera.detect(detector, score=0.5).track() if detector else camera
        return images.classify(card, top=2)

    return has


def run(*apps: edge.Application[Any], **options: Any) -> tuple[list[Any], dict[str, int]]:
    found: list[dict[str, Any]] = []
    with Node(apps, {"yard": FAST}, on_result=found.append, **options) as node:
        assert node.wait(PATIENCE)
    assert {record["state"] for record in found} == {"ok"}
    return found, node.summary().inferences


@pytest.mark.slow
def test_a_shared_backbone_runs_once_and_each_application_keeps_its_results(
    folder: Path,
) -> None:
    """The pictures are equal, so numpy can do a head's part."""
    backbone = str(folder / "backbone.toml")

    @edge.app(name="raw", deadline="60s")
    def raw(camera: edge.Camera) -> object:
        return camera.infer(backbone)

    found, inferences = run(raw, has(folder, "helmet"), has(folder, "vest"))
    assert inferences == {"backbone": FRAMES, "helmet": FRAMES, "vest": FRAMES}
    records = {app: [r for r in found if r["app"] == app] for app in ("raw", "helmet", "vest")}
    alone, _ = run(has(folder, "vest"))
    assert [r["outputs"] for r in records["vest"]] == [r["outputs"] for r in alone]
    assert [p["card"] for p in records["vest"][0]["provenance"]] == ["backbone", "vest"]
    for features, said in zip(records["raw"], records["helmet"], strict=True):
        array = features["outputs"]["output"]["arrays"]["features"]
        pooled = np.reshape(array["data"], (16, 64)).mean(axis=1)
        scores = pooled @ weights(16, 2, seed=0)
        powers = np.exp(scores - scores.max())
        items = said["outputs"]["output"]["items"]
        by_id = {item["label_id"]: item["score"] for item in items}
        assert [by_id[0], by_id[1]] == pytest.approx(list(powers / powers.sum()), abs=1e-3)


@pytest.mark.slow
def test_heads_look_at_crops_too_and_share_them(folder: Path, cards: Cards) -> None:
    helmet, vest = (str(folder / f"{name}.toml") for name in ("helmet", "vest"))

    @edge.app(deadline="60s")
    def cascade(camera: edge.Camera) -> object:
        found = camera.detect(cards.cells, score=0.3)
        return found.classify(helmet, name="helmet").classify(vest, name="vest")

    found, inferences = run(cascade)
    things = [item for record in found for item in record["outputs"]["output"]["items"]]
    assert things
    assert inferences["backbone"] == inferences["helmet"] == inferences["vest"] == len(things)
    assert {item["helmet"]["label"] for item in things} <= {"yes", "no"}


@pytest.mark.slow
@pytest.mark.parametrize("on_crops", [False, True])
def test_recordings_are_answered_from_the_stored_outputs_of_heads(
    folder: Path, tmp_path: Path, cards: Cards, on_crops: bool
) -> None:
    detector = cards.cells if on_crops else ""
    film = tmp_path / "film.mp4"
    with av.open(str(film), "w") as output:
        stream = output.add_stream("libx264", rate=10, options={"g": "10", "preset": "veryfast"})
        stream.codec_context.width = 128
        stream.codec_context.height = 96
        stream.codec_context.pix_fmt = "yuv420p"
        for number in range(FRAMES):
            picture = np.full((96, 128, 3), 10 * number, np.uint8)
            output.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
        output.mux(stream.encode())
    history = LiveHistory(tmp_path / "past", {"yard": NEVER}, NEVER, 0)
    live: list[dict[str, Any]] = []
    cameras = {"yard": f"{film}?pace=fast"}
    with Node(
        [has(folder, "helmet", detector)], cameras, history=history, on_result=live.append
    ) as node:
        assert node.wait(PATIENCE)

    def ask(name: str) -> tuple[list[Any], dict[str, int]]:
        out = tmp_path / f"{name}.jsonl"
        archive = Archive(tmp_path / "past")
        with (
            replay_node(archive, [has(folder, name, detector)], [], 0, NEVER, out=out) as past,
            past,
        ):
            assert past.wait(PATIENCE)
        return records_of(out), past.summary().inferences

    past, inferred = ask("helmet")
    assert inferred == {}
    assert [r["outputs"] for r in past] == [r["outputs"] for r in live]
    assert [r["provenance"] for r in past] == [r["provenance"] for r in live]
    # Another head needs the features, which are too many to be kept.
    count = node.summary().inferences["helmet"]
    assert count
    assert ask("vest")[1] == {"backbone": count, "vest": count}


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ('backbone = "nowhere"', "there is no model 'nowhere'"),
        ('backbone = "helmet.toml"', "the chain of backbones is a cycle"),
        ("", "neither NHWC nor NCHW"),
    ],
)
def test_a_wrong_backbone_is_reported(folder: Path, tmp_path: Path, line: str, says: str) -> None:
    text = HEAD.format(name="helmet").replace('backbone = "backbone.toml"', line)
    (tmp_path / "helmet.toml").write_text(text)
    (tmp_path / "helmet.onnx").write_bytes(head_model(0))
    with pytest.raises(CardError, match=says):
        ModelRegistry(tmp_path / "cache").resolve(str(tmp_path / "helmet.toml"))


@pytest.mark.slow
def test_a_detector_on_a_backbone_gives_the_boxes_of_the_whole_one(
    cards: Cards, tmp_path: Path
) -> None:
    """The model ``cells``, cut in two behind its grid of brightness."""
    whole = onnx.load(Path(cards.cells).with_suffix(".onnx"))
    parts = {
        "grid": (["image"], ["mean"]),
        "boxes": (["mean"], ["boxes", "scores", "classes", "number"]),
    }
    whole.graph.value_info.append(
        helper.make_tensor_value_info("mean", onnx.TensorProto.FLOAT, ["n", 4, 4])
    )
    for name, (inputs, outputs) in parts.items():
        cut = onnx.utils.Extractor(whole).extract_model(inputs, outputs)
        (tmp_path / f"{name}.onnx").write_bytes(cut.SerializeToString())
    card = Path(cards.cells).read_text()
    inputs = card[card.index("[[inputs]]") : card.index("[outputs]")]
    (tmp_path / "grid.toml").write_text(
        'schema = 1\nname = "grid"\ntask = "raw"\n'
        f'[[variants]]\nfile = "grid.onnx"\nbackend = "onnxruntime"\n{inputs}'
    )
    head = card.replace(inputs, '[[inputs]]\nname = "mean"\nshape = [-1, 4, 4]\n')
    head = head.replace('task = "detect"', 'task = "detect"\nbackbone = "grid.toml"')
    (tmp_path / "boxes.toml").write_text(head.replace("cells.onnx", "boxes.onnx"))

    def found(model: str) -> list[Any]:
        @edge.app(name="found", deadline="60s")
        def found(camera: edge.Camera) -> object:
            return camera.crop(box=(0.1, 0.2, 0.9, 1.0)).detect(model, score=0.2)

        return [record["outputs"] for record in run(found)[0]]

    outputs = found(str(tmp_path / "boxes.toml"))
    assert outputs == found(cards.cells)
    assert any(output["output"]["items"] for output in outputs)
