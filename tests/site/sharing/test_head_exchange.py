"""Score heads follow a shared camera: the merging of two copies, and whole nodes."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from edgesdk.errors import PeerError
from edgesdk.models.corrections.false_objects import FalseObject
from edgesdk.models.score_head import Corrections, ScoreHead
from edgesdk.runtime.pipeline import score_heads
from edgesdk.runtime.pipeline.score_heads import (
    AdaptedModel,
    ScoreHeads,
    heads_stamp,
    merge_heads,
    read_heads,
    write_heads,
)
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for

CARD = "c" * 64


def head(number):
    """Returns a head, which has corrections unless *number* is 1."""
    plain = ScoreHead(seen_ns=number, mean=(0.0,) * 400, spread=(1.0,) * 400, weights={})
    flame = FalseObject(
        mark="m", event="e", label="person", box=(0, 0, 1, 1), grids=(bytes(108),), tolerance=0.2
    )
    return plain if number == 1 else replace(plain, corrections=Corrections(false_objects=(flame,)))


def model(state, card=CARD):
    return read_heads(state, "door").get(card, AdaptedModel(name="m"))


def stack(state, card=CARD):
    return [one.seen_ns for one in model(state, card).all_heads]


def update(state, number, card=CARD):
    write_heads(state, "door", card, model(state, card).accept(head(number)))


def undo(state, card=CARD):
    write_heads(state, "door", card, model(state, card).undo())


def meet(first, second):
    merge_heads(second, "door", merge_heads(first, "door", merge_heads(second, "door", b"{}")))


@pytest.fixture
def pair(tmp_path):
    """Two state folders with the same head of release 0.6."""
    released = {CARD: AdaptedModel(name="m").accept(head(1))}
    (tmp_path / "a/heads").mkdir(parents=True)
    (tmp_path / "a/heads/door.json").write_bytes(msgspec.json.encode(released))
    meet(tmp_path / "b", tmp_path / "a")
    assert stack(tmp_path / "b") == [1]
    return tmp_path / "a", tmp_path / "b"


def test_an_undo_outlasts_a_later_update_of_an_absent_node_until_it_is_learned_again(pair):
    a, b = pair
    undo(b)
    update(a, 2)
    update(a, 3)
    meet(a, b)
    assert stack(a) == stack(b) == [2, 3]
    update(b, 1)
    meet(a, b)
    assert stack(a) == [2, 3, 1]
    undo(a)
    undo(a)
    update(a, 3)
    meet(a, b)
    assert stack(b) == [2, 3]


def test_an_undo_during_learning_stands(pair):
    a, _ = pair
    before = model(a)
    undo(a)
    write_heads(a, "door", CARD, before.accept(head(2)))
    assert stack(a) == [2]


@pytest.mark.parametrize("seed", range(3))
def test_copies_converge_whatever_the_clocks(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    mock_time = SimpleNamespace(time_ns=lambda: rng.choice([0, 10**18, 4 * 10**18]))
    monkeypatch.setattr(score_heads, "time", mock_time)
    states = [tmp_path / name for name in "abc"]
    undone = set()
    for number in range(12):
        update(rng.choice(states), number)
        meet(*rng.sample(states, 2))
        if rng.random() < 0.4:
            state = rng.choice(states)
            undone.update(stack(state)[-1:])
            undo(state)

    for first, second in itertools.permutations(states, 2):
        meet(first, second)
    a, b, c = states
    assert stack(a) == stack(b) == stack(c)
    assert undone.isdisjoint(stack(a))

    mock_time.time_ns = lambda: 0
    update(a, 99)
    stamp = heads_stamp(a, "door")
    meet(a, b)
    assert (stack(b)[-1], heads_stamp(a, "door")) == (99, stamp)


def test_concurrent_writers_lose_nothing(tmp_path):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: update(tmp_path, number, str(number)), range(16)))
    assert len(read_heads(tmp_path, "door")) == 16


def test_a_damaged_head_is_neither_applied_nor_taken(pair, caplog):
    a, b = pair
    damaged = replace(head(2), weights={"person": (1.0,)})
    file = write_heads(a, "door", CARD, model(a).accept(damaged))
    assert ScoreHeads(a).adapted("door", SimpleNamespace(card_digest=CARD)) is None
    merge_heads(b, "door", file.read_bytes())
    meet(a, b)
    assert stack(a) == stack(b) == [1]
    assert "damaged" in caplog.text


def test_the_size_is_bounded(pair, monkeypatch):
    a, b = pair
    update(a, 2)
    monkeypatch.setattr(score_heads, "MAX_HEADS_BYTES", 5000)
    with pytest.raises(ValueError, match="exceed"):
        merge_heads(b, "door", (a / "heads/door.json").read_bytes())
    assert stack(b) == [1]


@pytest.mark.slow
def test_heads_follow_a_moved_camera_and_reach_no_other_node(nodes):
    a, b, c = (nodes.folder / name for name in "abc")
    nodes.write("a", nodes.door(nodes=["b"]), is_editor=True)
    nodes.write("b")
    nodes.write("c", nodes.door().replace(', nodes = ["a", "b"]', ""))
    for name in "abc":
        nodes.start(name)
    nodes.wait_for_total("b", 1)
    (card,) = nodes.running["b"].node.model_manager.models
    update(b, 1, card)
    wait_for(lambda: stack(a, card) == [1], "the editor's copy")

    offer = {"camera": "door", "heads": (b / "heads/door.json").read_bytes()}
    assert nodes.ask("c", "b", "camera.heads", offer) is None
    assert nodes.ask("b", "c", "camera.heads", offer) is None
    assert stack(c, card) == []
    for heads in (b"[", b"\xff", msgspec.json.encode({CARD: {"name": "../card.toml"}})):
        with pytest.raises(PeerError, match="malformed"):
            nodes.ask("a", "b", "camera.heads", {"camera": "door", "heads": heads})

    nodes.running["b"].close()
    nodes.write("a", nodes.door(nodes=["c"]), is_editor=True)
    nodes.running["a"].reload()
    results = nodes.folder / "c.jsonl"
    wait_for(lambda: f"+{head(1).digest}" in results.read_text(), "the head in the provenance")
    undo(c, card)

    nodes.write("a", nodes.door(nodes=["b", "c"]), is_editor=True)
    nodes.running["a"].reload()
    nodes.start("b")
    wait_for(lambda: not any(stack(state, card) for state in (a, b, c)), "the undo")
