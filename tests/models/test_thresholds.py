"""A card's thresholds are the tracker's defaults, and change no id, digest or pin."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_fields

import edgesdk as edge
from edgesdk.cluster.models.stream import _card_without_addresses
from edgesdk.errors import CardError
from edgesdk.models import load_card
from edgesdk.models.card import CATALOGUE
from edgesdk.models.registry import pin_of
from edgesdk.programs import watch

PACKAGED = load_card(CATALOGUE / "objects-ssd.toml")


def trackers(*apps):
    plan = edge.compile_applications([(app, "door") for app in apps], lambda name: PACKAGED)
    return [operator for operator in plan.operators if operator.kind == "track"]


def thresholds(tracker):
    return tracker.params["high"], tracker.params["start"]


def tracking(name, **options):
    return edge.app(name=name)(lambda camera: camera.detect("any").track(**options))


def test_they_apply_only_if_the_user_gives_none():
    default, explicit = trackers(tracking("default"), tracking("explicit", high=0.5))
    assert (thresholds(default), thresholds(explicit)) == ((0.4, 0.5), (0.5, 0.6))
    assert default.id == explicit.id
    assert default.key != explicit.key

    default, explicit = trackers(watch, watch.renamed("explicit").with_params(score=0.5))
    assert (thresholds(default), thresholds(explicit)) == ((0.4, 0.5), (0.5, 0.6))


def test_the_weak_detections_of_watch_reach_no_other_application_and_share_its_inference():
    @edge.app
    def plain(camera):
        frames = camera.sample(fps=5).gate(hold="2s", every="10s")
        return frames.detect("any", classes=["person"], score=0.5, regions="auto")

    plan = edge.compile_applications([(watch, "door"), (plain, "door")], lambda name: PACKAGED)
    scores = [(p.kind, p.params["score"]) for p in plan.operators if "score" in p.params]
    assert scores == [("detect", 0.05), ("filter", 0.1), ("filter", 0.5)]


def test_a_built_in_card_is_pinned_as_earlier_releases_know_it():
    earlier = replace(PACKAGED, document=replace_fields(PACKAGED.document, thresholds=None))
    assert pin_of(earlier) == pin_of(PACKAGED)
    assert earlier.thresholds == PACKAGED.thresholds


def edited(tmp_path, name, text):
    lines = (CATALOGUE / f"{name}.toml").read_text().splitlines()
    file = tmp_path / "card.toml"
    file.write_text("\n".join([text, *(x for x in lines if not x.startswith("thresholds"))]))
    return load_card(file)


def test_custom_thresholds_are_pinned_and_sent(tmp_path):
    card = edited(tmp_path, "objects-ssd", "thresholds = { high = 0.2, start = 0.3 }")
    assert card.digest == PACKAGED.digest
    assert pin_of(card) != pin_of(PACKAGED)
    assert b"thresholds" in _card_without_addresses(card)[1]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("objects-ssd", "thresholds = { high = 40, start = 0.5 }", "thresholds.high"),
        ("text-angle", "thresholds = { high = 0.4, start = 0.5 }", 'only task = "detect"'),
    ],
)
def test_wrong_thresholds_are_refused(tmp_path, name, text, message):
    with pytest.raises(CardError, match=message):
        edited(tmp_path, name, text)
