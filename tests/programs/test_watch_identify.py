"""The parameter ``identify`` of ``watch``, with a mock detector and a mock embedder."""

from types import SimpleNamespace

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph import compile_applications
from edgesdk.programs import watch, watching
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.testing import ScriptedDetector
from tests.runtime import mock_node


@edge.operator(version=1)
def alike(image: np.ndarray, tracks: edge.Detections) -> list:
    return [[1.0, 0.0]] * len(tracks)


@pytest.fixture(autouse=True)
def mock_embedder(monkeypatch):
    monkeypatch.setattr(watching, "_DEFAULT_EMBEDDER", alike)


def run(classes=("person", "car"), **params):
    script = [
        [("person", (x, 80, x + 60, 200)), ("car", (x, 10, x + 70, 60))] for x in range(10, 250, 8)
    ]
    detector = ScriptedDetector(script)
    app = detector.replace_in(watch).with_params(
        classes=classes,
        zones={"right": [[0.6, 0], [1, 0], [1, 1], [0.6, 1]]},
        lines={"middle": [[0.5, 1], [0.5, 0]]},
        **params,
    )
    return list(edge.run(app, detector.frames(320, 240), fps=5))


def test_it_names_only_people_and_changes_no_track_or_count():
    results = run(identify=True)
    for result, plain in zip(results, run(), strict=True):
        assert result["tracks"].boxes.tolist() == plain["tracks"].boxes.tolist()
        assert "identity" not in plain["tracks"].attributes
        for output in ("objects", "right", "middle"):
            assert result[output].fields == plain[output].fields

    items = results[-1]["tracks"].to_json()["items"]
    assert {item["label"]: bool(item["identity"]) for item in items} == {
        "person": True,
        "car": False,
    }


def test_without_people_it_needs_no_embedder():
    assert run(classes="car", identify="absent")[-1]["middle"].fields["in"] == 1


def test_a_dropped_embedding_costs_no_result(monkeypatch):
    embedder = SimpleNamespace(**vars(mock_node.CARD) | {"task": "embed", "digest": "b2" * 32})

    def compiled(pairs, resolve):
        return compile_applications(
            pairs, lambda name: embedder if name == "slow" else resolve(name)
        )

    monkeypatch.setattr(mock_node, "compile_applications", compiled)
    node = mock_node.MockNode(
        [watch.with_params(identify="slow", regions="frame")], size=(320, 240)
    )
    NodeIdentities().connect(node.pipeline.graph, None)

    drops = 0
    for x in range(10, 200, 5):
        node.frame([(x, 60, x + 50, 200)])
        while node.pending:
            is_embedding = node.pending[0].model is embedder
            drops += is_embedding
            node.answer(dropped="deadline" if is_embedding else None)
    assert drops
    assert {state for _, state, _ in node.outputs("watch")} == {"ok"}
