"""Models from peers: whole or not at all, from holders that break off, lie, or are busy."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.balance.membership_peers import PeerRecord
from edgesdk.balance.messages import Digest
from edgesdk.cluster.models.stream import _MODEL_SUFFIXES, CHUNK_BYTES, ChunkRequest, ModelChunk
from edgesdk.cluster.models.sync import ModelServer, ModelSync, chance_to_fetch
from edgesdk.errors import Cancelled, EdgeError, ModelNotFound, PeerError, WireError
from edgesdk.inference.model_file import sha256_of
from edgesdk.models import ModelRegistry
from edgesdk.models.registry import pin_of

CARD = """
schema = 1
name = "{name}"
task = "detect"
licence = "MIT"
labels_file = "labels.txt"
[[variants]]
file = "files/{name}.pb"
backend = "openvino"
{pin}
[[inputs]]
shape = [1, 8, 8, 3]
[decode]
kind = "ssd-nms"
"""
SIZE = 3_500_000


def a_model(folder: Path, *, pinned: bool = True, seed: int = 0, label: str = "person") -> Path:
    """A card, its label file, and a model file of random bytes that nobody opens."""
    model = folder / "files" / "boxes.pb"
    model.parent.mkdir(parents=True)
    model.write_bytes(np.random.default_rng(seed).bytes(SIZE))
    (folder / "labels.txt").write_text(f"{label}\nHard Hat\n")
    pin = f'sha256 = "{sha256_of(model)}"' if pinned else ""
    card = folder / "card.toml"
    card.write_text(CARD.format(name="boxes", pin=pin))
    return card


@dataclass(eq=False)
class Node:
    """A node's registry and what it gives; *change* may bend its answers."""

    node_id: str
    registry: ModelRegistry
    address: tuple[str, int] = ("127.0.0.1", 0)
    busy: threading.Event = field(default_factory=threading.Event)
    pieces: int = 0
    change: Callable[[ModelChunk], ModelChunk] = lambda piece: piece

    def __post_init__(self) -> None:
        server = ModelServer(self.registry, busy=self.busy.is_set, pieces_a_second=1000)
        self.calls = server.calls()
        self.sync = ModelSync(self.registry, ask, MockBulkClient)
        NODES[self.node_id] = self


NODES: dict[str, Node] = {}


class MockBulkClient(AbstractContextManager):
    """Calls the node that was last created with the name *expected*."""

    size = CHUNK_BYTES

    def __init__(self, address, *, timeout, expected, cancel):
        self._holder = NODES[expected]

    def chunk_bytes(self):
        return self.size

    def transfer(self, verb, body):
        return ask(self._holder, verb, body, 0)

    def __exit__(self, *_):
        pass


def ask(holder: Any, verb: str, body: Any, seconds: float) -> Any:
    if holder.address[1] == 1:
        raise PeerError("nothing listens there", cause="not listening")
    answer = holder.calls[verb](body)
    if verb != "model":
        return answer
    piece = msgspec.msgpack.decode(answer, type=ModelChunk)
    holder.pieces += bool(piece.data)
    return msgspec.msgpack.encode(holder.change(piece))


@pytest.fixture
def node(tmp_path: Path) -> Callable[[str], Node]:
    return lambda name: Node(name, ModelRegistry(tmp_path / name))


@pytest.fixture
def holder(node: Callable[[str], Node], tmp_path: Path) -> Node:
    made = node("holder")
    made.registry.add(a_model(tmp_path / "original"))
    return made


def digest_of(holder: Node) -> str:
    return holder.registry.resolve("boxes").digest


def listed(node: Node) -> list[str]:
    return [entry.name for entry in node.registry.list() if entry.origin == "added"]


def test_a_missing_model_comes_from_a_peer_and_is_listed(node: Any, holder: Node) -> None:
    here = node("here")
    got = here.sync.fetch(digest_of(holder)[:16], [holder])
    assert got.digest == digest_of(holder)
    assert got.check_file(got.variants[0]) == got.variants[0].sha256
    assert dict(got.labels) == {0: "person", 1: "Hard Hat"}
    assert listed(here) == ["boxes"]
    pieces = holder.pieces
    assert here.sync.fetch(got.digest, [holder]).path == got.path
    assert holder.pieces == pieces, "what is here is not fetched again"


def test_small_chunks_wait_for_a_busy_holder_no_more_often_than_large_ones(
    node, holder, monkeypatch
):
    monkeypatch.setattr(MockBulkClient, "size", 10_000)
    checks = []
    holder.calls = ModelServer(holder.registry, busy=lambda: checks.append(1)).calls()
    assert node("here").sync.fetch(digest_of(holder), [holder]).digest == digest_of(holder)
    assert holder.pieces > SIZE // 10_000
    assert len(checks) == SIZE // CHUNK_BYTES + 1


def test_a_model_whose_card_pins_nothing_is_checked_by_its_digest(
    node: Any, tmp_path: Path
) -> None:
    holder = node("loose")
    digest = holder.registry.add(a_model(tmp_path / "unpinned", pinned=False)).digest
    assert node("here").sync.fetch(digest, [holder]).digest == digest


def test_a_transfer_that_breaks_off_is_made_from_another_node(
    node: Any, holder: Node, tmp_path: Path
) -> None:
    here, other = node("here"), node("other")
    other.registry.add(a_model(tmp_path / "copy"))

    def break_off(piece: ModelChunk) -> ModelChunk:
        if piece.offset >= 2 * CHUNK_BYTES:
            raise PeerError("the connection was lost", cause="refused")
        return piece

    holder.change = break_off
    with pytest.raises(ModelNotFound, match="holder: the connection was lost"):
        here.sync.fetch(digest_of(holder), [holder])
    assert listed(here) == []
    assert here.sync.fetch(digest_of(holder), [holder, other]).digest == digest_of(holder)


def test_damaged_bytes_are_noticed_and_another_node_is_asked(
    node: Any, holder: Node, tmp_path: Path
) -> None:
    def flip(piece: ModelChunk) -> ModelChunk:
        if piece.offset != CHUNK_BYTES:
            return piece
        data = piece.data[:1000] + bytes([piece.data[1000] ^ 1]) + piece.data[1001:]
        return msgspec.structs.replace(piece, data=data)

    holder.change = flip
    alone = node("alone")
    with pytest.raises(ModelNotFound, match="holder: "):
        alone.sync.fetch(digest_of(holder), [holder])
    assert listed(alone) == []
    other = node("other")
    other.registry.add(a_model(tmp_path / "copy"))
    card = alone.sync.fetch(digest_of(holder), [holder, other])
    original = sha256_of(tmp_path / "original" / "files" / "boxes.pb")
    assert [card.check_file(variant) for variant in card.variants] == [original]


def test_another_model_than_was_asked_for_is_refused(
    node: Any, holder: Node, tmp_path: Path
) -> None:
    liar, here = node("liar"), node("here")
    other = liar.registry.add(a_model(tmp_path / "other", seed=9, label="cat")).digest
    answer = liar.calls["model"]

    def claim(body: bytes) -> bytes:
        request = msgspec.msgpack.decode(body, type=ChunkRequest)
        return answer(msgspec.msgpack.encode(msgspec.structs.replace(request, reference=other)))

    liar.calls = {"model": claim}
    with pytest.raises(ModelNotFound, match=f"digest {other}, not {digest_of(holder)}"):
        here.sync.fetch(digest_of(holder), [liar])
    assert here.sync.fetch(digest_of(holder), [liar, holder]).digest == digest_of(holder)


@pytest.mark.parametrize("path", ["../evil.txt", "/etc/passwd", "more/evil.pb", "evil.py"])
def test_files_that_the_card_does_not_name_are_refused(
    node: Any, holder: Node, tmp_path: Path, path: str
) -> None:
    here = node("here")

    def rename(piece: ModelChunk) -> ModelChunk:
        # Of the same length, or the header's own length would not fit.
        wanted = path.ljust(len("labels.txt"), "x")[: len("labels.txt")].encode()
        data = piece.data.replace(b"\xaalabels.txt", b"\xaa" + wanted, 1)
        return msgspec.structs.replace(piece, data=data)

    holder.change = rename
    with pytest.raises(ModelNotFound):
        here.sync.fetch(digest_of(holder), [holder])
    assert listed(here) == []
    assert not list(tmp_path.rglob("evil*"))


def test_files_that_may_hold_code_are_not_given(node: Any, tmp_path: Path) -> None:
    holder = node("holder")
    card = a_model(tmp_path / "pickled")
    (card.parent / "files" / "boxes.pb").rename(card.parent / "files" / "boxes.pt")
    card.write_text(card.read_text().replace("boxes.pb", "boxes.pt"))
    index = holder.registry.cache / "models" / "added.json"
    index.parent.mkdir(parents=True)
    index.write_bytes(msgspec.json.encode({"schema": 1, "cards": {"boxes": str(card)}}))
    with pytest.raises(ModelNotFound, match="does not have the model"):
        node("here").sync.fetch(digest_of(holder), [holder])


def test_the_formats_of_every_backend_may_be_transferred() -> None:
    backends = [point.load()() for point in entry_points(group="edgesdk.backends")]
    suffixes = {suffix for backend in backends for suffix in backend.suffixes}
    assert ".ort" in suffixes
    assert suffixes <= _MODEL_SUFFIXES


def test_a_model_of_the_same_name_is_not_replaced(node: Any, holder: Node, tmp_path: Path) -> None:
    here = node("here")
    mine = here.registry.add(a_model(tmp_path / "mine", seed=5, label="dog"))
    assert here.sync.fetch(digest_of(holder), [holder]).digest == digest_of(holder)
    restarted = node("here")
    assert restarted.registry.resolve("boxes").digest == mine.digest
    assert restarted.sync.fetch(digest_of(holder), []).digest == digest_of(holder)
    assert node("third").sync.fetch(digest_of(holder), [restarted]).digest == digest_of(holder)


def test_a_pin_with_other_thresholds_is_kept_beside_the_local_card(node, holder, tmp_path):
    here = node("here")
    card = a_model(tmp_path / "copy")
    card.write_text("thresholds = { high = 0.9, start = 0.95 }\n" + card.read_text())
    mine = here.registry.add(card)
    pin = pin_of(holder.registry.resolve("boxes"))

    assert pin_of(here.sync.fetch(pin, [holder])) == pin
    assert next(here.registry.pinned(pin)).has_files
    assert here.registry.resolve("boxes").thresholds == mine.thresholds


def test_a_card_that_is_here_without_its_file_gets_it(
    node: Any, holder: Node, tmp_path: Path
) -> None:
    here = node("here")
    mine = here.registry.add(a_model(tmp_path / "copy"))
    model = mine.file_of(mine.variants[0])
    model.unlink()
    assert here.sync.fetch(digest_of(holder), [holder]).path == mine.path
    assert sha256_of(model) == mine.variants[0].sha256


def test_live_work_of_the_holder_goes_first(node: Any, holder: Node) -> None:
    holder.busy.set()
    here, waited = node("here"), threading.Event()

    def wait(piece: ModelChunk) -> ModelChunk:
        if not piece.data:
            waited.set()
            holder.busy.clear()
        return piece

    holder.change = wait
    assert here.sync.fetch(digest_of(holder), [holder]).digest == digest_of(holder)
    assert waited.is_set()


def test_a_transfer_can_be_cancelled(node: Any, holder: Node) -> None:
    here, cancel = node("here"), threading.Event()

    def stop(piece: ModelChunk) -> ModelChunk:
        cancel.set()
        return piece

    holder.change = stop
    with pytest.raises(Cancelled):
        here.sync.fetch(digest_of(holder), [holder], cancel=cancel)
    assert holder.pieces == 1
    assert listed(here) == []


def test_missing_peers_and_missing_holders_are_reported(node: Any, holder: Node) -> None:
    here, other, gone = node("here"), node("other"), node("gone")
    gone.address = ("127.0.0.1", 1)
    with pytest.raises(ModelNotFound, match="no known peer has it"):
        here.sync.fetch("0" * 16, [])
    with pytest.raises(ModelNotFound, match=r"gone: nothing listens.*other: .*does not have"):
        here.sync.fetch(digest_of(holder), [gone, other])


def test_two_at_once_fetch_it_once(node: Any, holder: Node) -> None:
    here, got = node("here"), []
    threads = [
        threading.Thread(target=lambda: got.append(here.sync.fetch(digest_of(holder), [holder])))
        for _ in range(3)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [card.digest for card in got] == [digest_of(holder)] * 3
    assert holder.pieces == 4


@given(body=st.binary(max_size=300) | st.integers() | st.none())
def test_any_request_is_answered_or_refused(
    body: Any, tmp_path_factory: pytest.TempPathFactory
) -> None:
    server = ModelServer(ModelRegistry(tmp_path_factory.getbasetemp() / "nothing"))
    with pytest.raises(EdgeError) as raised:
        server.calls()["model"](body)
    assert isinstance(raised.value, WireError | ModelNotFound)


def seen(holders: int, others: int, key: int) -> dict[int, PeerRecord]:
    peers = {}
    for number in range(holders + others):
        held = (key,) if number < holders else ()
        peers[number] = PeerRecord(number, 0, 0, b"", 1_000_000)
        peers[number].update(Digest(7, 0, 0, 0, 0, 1, 0.0, 0, 0.0, 1.0, 0, 0, held), 0)
    return peers


def test_where_few_could_fetch_a_model_each_does_and_of_many_only_some() -> None:
    assert chance_to_fetch(seen(1, 0, 42), 42) == 1.0
    assert chance_to_fetch(seen(8, 2, 42), 42) == 1.0
    assert chance_to_fetch(seen(1, 20, 42), 42) < 0.5
