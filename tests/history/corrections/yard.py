"""A recorded yard with coloured boxes, and a mock of YOLOX that mistakes some of them."""

import json
from datetime import datetime, timezone

import numpy as np
import onnx
import typer
from typer.testing import CliRunner

from edgesdk.cli.history import why
from edgesdk.cli.models import app as models
from edgesdk.history.store.frame_annotations import Verdict, keep_verdict
from edgesdk.runtime.pipeline.score_heads import read_heads
from tests.history.scenes import SIZE, record
from tests.history.stored import HOUR, SECOND

LABELS = ["person", "car", "phone", "dog", "cup", "kite"]
POSTER, PERSON, CAR = range(3)  # the colour channel that shows each
_CLASS_SCORES = {
    POSTER: [0.95, 1e-5, 1e-5, 1e-3, 1e-5, 1e-5],
    PERSON: [0.95, 1e-5, 1e-5, 1e-3, 1e-5, 1e-5],
    CAR: [1e-5, 1e-5, 0.9, 1e-5, 1e-2, 1e-5],
}
_SIDE = 96
POSTER_BOX = 64, 20, 96, 90
START = 490_000 * HOUR


def mock_yolox(folder):
    """Writes a model that finds one box per colour channel, and returns its card."""
    node = onnx.helper.make_node
    constants = {
        "level": 180,
        "tiny": 1e-3,
        "sure": 0.95,
        "centres": np.arange(_SIDE)[:, None] + 0.5,
        "ones": np.ones((_SIDE, 1)),
        "classes": [list(_CLASS_SCORES.values())],
    }
    nodes = [
        node("Greater", ["images", "level"], ["is_lit"]),
        node("Cast", ["is_lit"], ["lit"], to=1),
    ]
    for name, axis in (("x", 2), ("y", 3)):
        nodes += [
            node("ReduceMax", ["lit"], [f"{name}_lit"], axes=[axis], keepdims=0),
            node("MatMul", [f"{name}_lit", "ones"], [f"{name}_count"]),
            node("MatMul", [f"{name}_lit", "centres"], [f"{name}_sum"]),
            node("Add", [f"{name}_count", "tiny"], [f"{name}_side"]),
            node("Div", [f"{name}_sum", f"{name}_side"], [name]),
        ]
    nodes += [
        node("Min", ["x_count", "sure"], ["objectness"]),
        node("Concat", ["x", "y", "x_side", "y_side", "objectness", "classes"], ["output"], axis=2),
    ]
    graph = onnx.helper.make_graph(
        nodes,
        "mock",
        [onnx.helper.make_tensor_value_info("images", 1, [1, 3, _SIDE, _SIDE])],
        [onnx.helper.make_tensor_value_info("output", 1, [1, 3, 5 + len(LABELS)])],
        [
            onnx.numpy_helper.from_array(np.array(value, np.float32), name)
            for name, value in constants.items()
        ],
    )
    model = onnx.helper.make_model(
        graph, opset_imports=[onnx.helper.make_opsetid("", 17)], ir_version=8
    )
    onnx.save(model, str(folder / "mock.onnx"))
    (folder / "mock.toml").write_text(
        f'schema = 1\nname = "mock-yolox"\ntask = "detect"\nlabels = {json.dumps(LABELS)}\n'
        '[[variants]]\nfile = "mock.onnx"\nbackend = "onnxruntime"\n'
        f'[[inputs]]\nname = "images"\nlayout = "NCHW"\nshape = [1, 3, {_SIDE}, {_SIDE}]\n'
        'colour = "BGR"\nresize = "letterbox"\n[decode]\nkind = "yolox"\ndecoded = true\n'
    )
    return folder / "mock.toml"


def box_of(kind, number):
    """Returns where an object is in the frame *number*. All but the poster cross the yard."""
    return POSTER_BOX if kind == POSTER else (3 * number, 20, 3 * number + 32, 90)


def image_of(kinds, number):
    image = np.full((SIZE[1], SIZE[0], 3), 40, np.uint8)
    for kind in kinds:
        x1, y1, x2, y2 = box_of(kind, number)
        image[y1:y2, x1:x2] = 40
        image[y1:y2, x1:x2, kind] = 255
    return image


class Yard:
    """A node's folder. Its camera has a recording of four seconds for each minute."""

    def __init__(self, folder, app="edgesdk.programs:watch"):
        self.folder = folder
        self.state = folder / "state"
        self.card = mock_yolox(folder)
        (folder / "node.toml").write_text(
            '[node]\nstate = "state"\ncache = "cache"\n[history]\npath = "history"\n'
            f'[cameras.yard]\nuri = "synthetic:"\n[apps.yard]\napp = "{app}"\n'
            f'[apps.yard.params]\nmodel = "{self.card}"\nclasses = ["person", "car"]\n'
            "lines = { gate = [[0.7, 0], [0.7, 1]] }\n"
        )

    def record(self, minute, *kinds):
        start_ns = START + 60 * minute * SECOND
        return record(
            self.folder / "history/yard", start_ns, 4, draw=lambda number: image_of(kinds, number)
        )

    def mark(self, minute, kind, verdict, label, numbers=(10, 20, 30), **fields):
        for number in numbers:
            utc_ns = START + 60 * minute * SECOND + number * SECOND // 10
            mark = Verdict(
                camera="yard",
                utc_ns=utc_ns,
                incarnation=1,
                sequence=utc_ns // 10**8,
                verdict=verdict,
                label=label,
                box=tuple((np.array(box_of(kind, number)) / (SIZE * 2)).tolist()),
                event="" if verdict == "missing" else str(minute),
                **fields,
            )
            keep_verdict(self.folder / "history", mark)

    def run(self, *options):
        """Returns what ``models adapt`` prints, and raises its errors."""
        words = ["adapt", "--camera", "yard", "--config", str(self.folder / "node.toml")]
        return (
            CliRunner()
            .invoke(models, [*words, "--from", "2025-01-01", *options], catch_exceptions=False)
            .stdout
        )

    def adapt(self, *options):
        return json.loads(self.run("--json", *options))

    def why(self, minute):
        """Returns what ``edgesdk why`` prints of the poster's place."""
        moment = datetime.fromtimestamp(START // SECOND + 60 * minute + 1, timezone.utc)
        command = typer.Typer()
        command.command()(why)
        words = [
            "yard",
            moment.isoformat(),
            "--at",
            "0.5,0.5",
            "--config",
            str(self.folder / "node.toml"),
        ]
        return CliRunner().invoke(command, words, catch_exceptions=False).stdout

    def head(self):
        return next((model.head for model in read_heads(self.state, "yard").values()), None)
