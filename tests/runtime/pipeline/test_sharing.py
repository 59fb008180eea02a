"""An application's results are the same alone and beside any other applications."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import edgesdk as edge
from tests.runtime.mock_node import MockNode


class MockHeads:
    """A camera whose score head halves every score."""

    def adapted(self, camera, planned):
        return SimpleNamespace(head=True, trial=None)

    def rescoring(self, camera, planned, info, view):
        return SimpleNamespace(
            corrects_classes=False,
            correct_classes=lambda detections: detections,
            adjust_light=lambda view: view,
            options=lambda options: options,
            rescore=lambda found: replace(found, scores=found.scores / 2),
            mark_provenance=lambda provenance: provenance,
        )


SETTINGS = st.fixed_dictionaries(
    {
        "fps": st.sampled_from([5, 10]),
        "gate": st.booleans(),
        "regions": st.sampled_from([None, "tiles", "motion", "auto"]),
        "score": st.sampled_from([0.3, 0.6]),
        "track": st.booleans(),
        "exact": st.booleans(),
    }
)


def application(name, *, fps=10, gate=False, regions=None, score=0.3, track=False, exact=False):
    def build(camera):
        frames = camera.sample(fps=fps)
        frames = frames.gate() if gate else frames
        found = frames.detect("mock", classes=["person"], score=score, regions=regions)
        return {"found": found.track().count() if track else found}

    return edge.app(name=name, deadline="600s", exact=exact)(build)


def run(apps, adapted, dice=None):
    node = MockNode(apps, size=(900, 500), heads=MockHeads() if adapted else None)
    for number in range(8):
        x = 100 + 12 * min(number, 5)
        node.frame([(x, 200, x + 30, 256), (700, 100, 780, 400)])
        while dice and node.pending and dice.random() < 0.6:
            node.answer(dice.randrange(len(node.pending)))
    node.drain()
    return node


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(SETTINGS, st.lists(SETTINGS, max_size=2), st.booleans(), st.randoms(use_true_random=False))
def test_sharing_never_changes_results(first, others, adapted, dice):
    every = [first, {**first, "exact": not first["exact"]}, *others]
    apps = [application(f"app{n}", **options) for n, options in enumerate(every)]
    dice.shuffle(apps)
    together = run(apps, adapted, dice)
    for app in apps:
        assert together.outputs(app.name) == run([app], adapted).outputs(app.name) != []


def test_only_the_exact_application_is_exempt_from_the_score_head():
    node = run([application("exact", exact=True), application("adapted")], adapted=True)
    scores = {name: node.outputs(name)[0][2]["found"]["items"][0]["score"] for name in node.results}
    assert scores == {"exact": 0.8, "adapted": 0.4}


def test_without_a_score_head_both_share_one_inference():
    apps = [application("plain"), application("exact", exact=True)]
    assert run(apps, adapted=False).inferences == run(apps[::-1], adapted=False).inferences == 8
