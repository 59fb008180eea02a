"""``edgesdk models eval``: dataset formats, known figures, and a plain loop for comparison."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cv2
import httpx
import numpy as np
import pytest

from edgesdk.cluster.offload.codec import OutgoingPlanes, group_codec
from edgesdk.config import Config, NodeConfig, ServeConfig
from edgesdk.core.yuv import YuvImage
from edgesdk.integrations.servers import IntegrationServers
from edgesdk.models import load_card
from edgesdk.models.card import CATALOGUE
from edgesdk.models.validation.dataset import read_dataset
from edgesdk.runtime import Node
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.support.listen import free_port
from tests.conftest import Cards
from tests.waiting import wait_for

Run = Callable[..., tuple[int, str, str]]
# The model finds the bright cell of each image, misses the dark one, and knows no dog.
BRIGHT, DARK, DOG = (0, 20, 10, 20, 10), (0, 45, 0, 4, 4), (1, 0, 0, 9, 9)
OBJECTS = {"a": [BRIGHT], "b": [BRIGHT, DARK, DOG], "c": [BRIGHT]}


def write_images(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    image = np.zeros((40, 80, 3), np.uint8)
    image[10:20, 20:40] = 255
    for name in OBJECTS:
        cv2.imwrite(str(folder / f"{name}.png"), image)


def coco(root: Path) -> Path:
    write_images(root / "val2017")
    rows = [(name, row) for name, found in OBJECTS.items() for row in found]
    document = {
        "images": [{"id": n, "file_name": f"{n}.png", "width": 80, "height": 40} for n in OBJECTS],
        "annotations": [{"image_id": n, "category_id": c, "bbox": box} for n, (c, *box) in rows],
        "categories": [{"id": 0, "name": "Bright"}, {"id": 1, "name": "dog"}],
    }
    (root / "annotations").mkdir()
    (root / "annotations" / "instances_val2017.json").write_text(json.dumps(document))
    return root


def write_labels(folder: Path, *, polygons: bool = False) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, found in OBJECTS.items():
        lines = []
        for number, x, y, w, h in found:
            corners = [x, y, x + w, y, x + w, y + h]
            values = np.reshape(corners if polygons else [x + w / 2, y + h / 2, w, h], (-1, 2))
            lines.append(" ".join(map(str, [number, *(values / (80, 40)).ravel()])))
        (folder / f"{name}.txt").write_text("\r\n".join(lines))


def ultralytics(root: Path) -> Path:
    write_images(root / "images" / "val")
    write_labels(root / "labels" / "val", polygons=True)
    text = "path: /elsewhere\nval: images/val # all\nnames:\n  0: bright\n  1: dog\n"
    (root / "set.yaml").write_text(text)
    return root / "set.yaml"


def roboflow(root: Path) -> Path:
    write_images(root / "valid" / "images")
    write_labels(root / "valid" / "labels")
    (root / "data.yaml").write_text("val: ../valid/images\nnc: 2\nnames: ['bright', 'dog']\n")
    return root


def flat(root: Path) -> Path:
    write_images(root)
    write_labels(root)
    (root / "classes.txt").write_text("bright\ndog\n")
    return root


def evaluated(in_process: Run, *words: object) -> list[dict[str, Any]]:
    code, out, errors = in_process("models", "eval", *words, "--json")
    assert code == 0, errors
    return json.loads(out)["results"]


@pytest.mark.slow
@pytest.mark.parametrize("layout", [coco, ultralytics, roboflow, flat])
def test_every_layout_gives_the_known_figures(
    layout: Callable[[Path], Path], tmp_path: Path, cards: Cards, in_process: Run
) -> None:
    (result,) = evaluated(in_process, cards.cells, layout(tmp_path / "set"))
    bright, dog = result["classes"]
    assert (bright["objects"], bright["recall"]) == (4, 0.75)
    assert bright["ap"] == result["map_known"] == pytest.approx(76 / 101, abs=1e-4)
    assert (dog["known"], dog["ap"]) == (False, 0)
    assert result["map"] == pytest.approx(38 / 101, abs=1e-4)
    assert result["milliseconds"] > 0


@pytest.mark.slow
def test_the_report_and_the_plot(tmp_path: Path, cards: Cards, in_process: Run) -> None:
    words = "models", "eval", cards.cells, coco(tmp_path / "set"), "--plot", "pr.svg"
    code, out, _ = in_process(*words, "--score", "1")
    assert code == 0
    assert "lacks 1 of the 2 classes" in out
    assert "recall@1" in out
    assert "Bright 0.75" in (tmp_path / "pr.svg").read_text()


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("a.txt", "0 20 10 20 10", "a.txt:1"),
        ("a.txt", "0 0.5 nan 0.1 0.1", "a.txt:1"),
        ("a.txt", "7 0.5 0.5 0.1 0.1", "class 7"),
        ("a.png", "", "a.png: not an image"),
        ("classes.txt", "cat\ndog", "none of the dataset's classes"),
        ("data.yaml", "names: [", "not valid YAML"),
        ("data.yaml", "- 1", "expected class names"),
        ("labels.json", '{"images": []}', "not a COCO annotation file"),
    ],
)
def test_a_faulty_dataset_is_a_clear_error(
    tmp_path: Path, cards: Cards, in_process: Run, file: str, content: str, message: str
) -> None:
    (flat(tmp_path / "set") / file).write_text(content)
    code, _, errors = in_process("models", "eval", cards.cells, tmp_path / "set")
    assert (code, message in errors) == (2, True), errors


@pytest.fixture
def yolox(tmp_path: Path) -> tuple[Path, Path]:
    """The catalogue's card with another export of the same network, and the COCO annotations."""
    model, labelled = (os.environ.get(f"EDGESDK_TEST_{name}") for name in ("YOLOX", "COCO"))
    if not model or not labelled:
        pytest.skip("EDGESDK_TEST_YOLOX and EDGESDK_TEST_COCO are not set")
    (tmp_path / "yolox_nano.onnx").symlink_to(model)
    lines = (CATALOGUE / "yolox-nano.toml").read_text().splitlines(keepends=True)
    card = tmp_path / "yolox.toml"
    card.write_text("".join(line for line in lines if not line.startswith(("sha256", "source"))))
    return card, read_dataset(Path(labelled), None, {}).source


def coco_map(annotations: Path, detect: Callable[[Path], list[tuple[str, float, Any]]]) -> float:
    """Scores *detect*, which returns label, score and corners, with the evaluator's defaults."""
    from faster_coco_eval import COCO, COCOeval_faster

    truth = COCO(str(annotations))
    ids = {category["name"]: number for number, category in truth.cats.items()}
    rows = [
        {"image_id": number, "category_id": ids[label], "score": s, "bbox": [x, y, r - x, b - y]}
        for number, image in truth.imgs.items()
        for label, s, (x, y, r, b) in detect(annotations.parent / "val2017" / image["file_name"])
    ]
    evaluator = COCOeval_faster(truth, truth.loadRes(rows), "bbox")
    evaluator.run()
    return float(evaluator.stats[0])


@pytest.mark.slow
def test_eval_and_serve_agree_with_a_plain_onnx_runtime_loop(
    yolox: tuple[Path, Path], tmp_path: Path, in_process: Run
) -> None:
    import onnxruntime

    card, annotations = yolox
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(str(card.with_name("yolox_nano.onnx")), options)
    names = [line.split(" ", 1)[1] for line in (CATALOGUE / "coco.txt").read_text().splitlines()]
    cells = [(x, y, s) for s in (8, 16, 32) for y in range(416 // s) for x in range(416 // s)]
    grid, stride = np.hsplit(np.array(cells), [2])

    def plain(file: Path) -> list[tuple[str, float, Any]]:
        image = cv2.imread(str(file))
        ratio = 416 / max(image.shape)
        small = cv2.resize(image, (int(image.shape[1] * ratio), int(image.shape[0] * ratio)))
        padded = np.full((416, 416, 3), 114, np.float32)
        padded[: small.shape[0], : small.shape[1]] = small
        (out,) = session.run(None, {"images": padded.transpose(2, 0, 1)[None]})[0]
        centres, sizes = (out[:, :2] + grid) * stride / ratio, np.exp(out[:, 2:4]) * stride / ratio
        boxes = np.hstack([centres - sizes / 2, sizes])
        scores, classes = out[:, 4] * out[:, 5:].max(1), out[:, 5:].argmax(1).astype(np.int32)
        kept = cv2.dnn.NMSBoxesBatched(boxes, scores, classes, 0.001, 0.45)
        corners = np.hstack([boxes[:, :2], boxes[:, :2] + sizes])
        return [(names[classes[i]], float(scores[i]), corners[i].tolist()) for i in kept]

    expected = coco_map(annotations, plain)
    assert expected > 0.25
    (result,) = evaluated(in_process, card, annotations, "--backend=onnxruntime", "--threads=1")
    assert result["map"] == pytest.approx(expected, abs=0.01)

    address = f"127.0.0.1:{free_port()}"
    config = Config(node=NodeConfig(threads=1, backends=("onnxruntime",)))
    with Node([], {}, config=config, standing=True) as node, httpx.Client(trust_env=False) as http:
        servers = IntegrationServers(node, ServeConfig(http=address, model=str(card)))

        def served(file: Path) -> list[tuple[str, float, Any]]:
            answer: dict[str, Any] = {}

            def ask() -> bool:
                form = {"data": {"min_confidence": "0.01"}, "files": {"image": file.read_bytes()}}
                answer.update(http.post(f"http://{address}/v1/vision/detection", **form).json())
                return answer["success"]

            wait_for(ask)
            sides = "x_min", "y_min", "x_max", "y_max"
            found = answer["predictions"]
            return [(p["label"], p["confidence"], [p[side] for side in sides]) for p in found]

        try:
            over_http = coco_map(annotations, served)
        finally:
            servers.close()
    print(f"plain loop {expected:.4f}, eval {result['map']:.4f}, serve {over_http:.4f}")
    assert over_http == pytest.approx(expected, abs=0.02)


def map_of_video_frames(
    yolox: tuple[Path, Path], prepare: Callable[[Any, KnownModel], Any], shifts: int = 1
) -> float:
    """Scores the images as 4:2:0 frames, which *prepare* turns into the codec's images.

    The result is the mean over *shifts* crops that start one pixel further in each time, because
    with so few images, any change of the pixels moves a single score by about 0.004.
    """
    import av
    import onnxruntime

    path, annotations = yolox
    model = KnownModel.of(load_card(path))
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(str(path.with_name("yolox_nano.onnx")), options)

    def detect(file: Path, shift: int) -> list[tuple[str, float, Any]]:
        photo = cv2.imread(str(file))[shift:, shift:]
        height, width = (side // 2 * 2 for side in photo.shape[:2])
        frame = av.VideoFrame.from_ndarray(photo[:height, :width].copy(), "bgr24")
        feeds, geometries = model.codec.encode(prepare(frame.reformat(format="yuv420p"), model))
        outputs = {"output": session.run(None, feeds)[0]}
        (objects,) = model.codec.decode(outputs, geometries, score=0.01)
        boxes = (objects.boxes + shift).tolist()
        return list(zip(objects.labels, objects.scores.tolist(), boxes, strict=True))

    return float(np.mean([coco_map(annotations, partial(detect, shift=n)) for n in range(shifts)]))


def as_planes(frame: Any, model: KnownModel) -> list[Any]:
    planes = frame.to_ndarray().ravel()
    return [(YuvImage.from_buffer(planes, frame.width, frame.height, frame.width), "BGR", None)]


@pytest.mark.slow
def test_resizing_yuv_planes_keeps_the_average_precision(yolox: tuple[Path, Path]) -> None:
    """The other side converts the same whole frames with FFmpeg first."""
    whole = map_of_video_frames(
        yolox, lambda frame, model: [(frame.to_ndarray(format="bgr24"), "BGR", None)]
    )
    planar = map_of_video_frames(yolox, as_planes)
    print(f"mAP from converted frames {whole:.4f}, from planes {planar:.4f}")
    assert whole > 0.2
    assert planar == pytest.approx(whole, abs=0.005)


@pytest.mark.slow
def test_offloading_keeps_the_average_precision(yolox: tuple[Path, Path]) -> None:
    def as_a_peer_gets_it(frame: Any, model: KnownModel) -> Any:
        codec, group = group_codec(model), SimpleNamespace(id=1, model=1, variant=0)
        images = codec.detach(as_planes(frame, model), for_jpeg=True)
        assert isinstance(images[0], OutgoingPlanes)
        return codec.decode(*codec.encode(group, images, (), exact=False))[0]

    local, offloaded = (
        map_of_video_frames(yolox, way, 4) for way in (as_planes, as_a_peer_gets_it)
    )
    print(f"mAP of local frames {local:.4f}, of offloaded ones {offloaded:.4f}")
    assert local > 0.2
    assert offloaded == pytest.approx(local, abs=0.005)
