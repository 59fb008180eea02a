"""A store of a newer format is refused with a clear message, and stays byte for byte as it is."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import Config, HistoryConfig, NodeConfig
from edgesdk.errors import EdgeError, SinkError
from edgesdk.fleet.control.budget import Account
from edgesdk.fleet.portal.jobs.retention import ResultAges
from edgesdk.graph.ladders import Ladder, MeasuredRung
from edgesdk.history.audit.tally import CrossingTally, TallyStore
from edgesdk.history.counts.line_versions import LINE_VERSIONS_FILE, read_line_versions
from edgesdk.history.node_history import open_history
from edgesdk.history.store.backlog import restore_backlog
from edgesdk.history.store.location import state_file
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.runtime.accounting.ledger import Journal
from edgesdk.runtime.agent import Agent
from edgesdk.runtime.management import assignment
from edgesdk.runtime.pipeline.identities import NodeIdentities, _read_travel
from edgesdk.runtime.pipeline.ladders import read_ladders, write_ladders
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, read_heads, write_heads
from edgesdk.runtime.programs import ProgramStore
from edgesdk.sinks.outbox import DiskOutbox, Outbox, OutboxLimits
from edgesdk.site.presence.register import NodeRegister
from edgesdk.support.stores import FOLDER_MARK
from tests.waiting import PATIENCE

REFUSAL = "has format version 2, but this edgesdk reads up to version 1"
LADDER = Ladder(rungs=(MeasuredRung(model="m", accuracy=1, work_ms=1),), pictures=1, things=1)


def contents(folder: Path) -> dict[Path, bytes]:
    """All files but locks and SQLite's shared index, which hold no data."""
    files = (file for file in folder.rglob("*") if not file.name.endswith((".lock", "-shm")))
    return {file: file.read_bytes() for file in files if file.is_file()}


def refused(folder: Path, *calls) -> None:
    before = contents(folder)
    for call in calls * 2:  # the first refusal must not leave a lock behind
        with pytest.raises(EdgeError, match=REFUSAL):
            call()
    assert contents(folder) == before


def newer_folder(folder: Path, file: str) -> None:
    folder.mkdir(exist_ok=True)
    (folder / FOLDER_MARK).write_text("2\n")
    (folder / file).write_text('["another layout"]')


@pytest.mark.parametrize("killed", [False, True])
def test_outbox(tmp_path: Path, killed: bool) -> None:
    written = tmp_path / "written" / "box.sqlite"
    DiskOutbox(written, OutboxLimits()).close(PATIENCE)
    with closing(sqlite3.connect(written)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (1,)
        database.executescript("ALTER TABLE records RENAME TO queue; PRAGMA user_version = 2")
        if not killed:
            database.close()
        # While it is open, the new version is in the write-ahead log only.
        folder = shutil.copytree(written.parent, tmp_path / "copy")
    refused(folder, lambda: DiskOutbox(folder / "box.sqlite", OutboxLimits()))


def test_an_outbox_that_becomes_readable_later_is_checked_then(tmp_path: Path) -> None:
    file = tmp_path / "box.sqlite"
    file.mkdir()  # cannot be opened, as on a disk that is away
    outbox = DiskOutbox(file, OutboxLimits(), on_note=lambda text: None)
    with closing(sqlite3.connect(tmp_path / "newer")) as database:
        database.execute("PRAGMA user_version = 2")
    newer = (tmp_path / "newer").read_bytes()
    with outbox._disk:
        file.rmdir()
        (tmp_path / "newer").rename(file)
    outbox.put("id", "", b"{}")
    outbox.close(PATIENCE)
    assert REFUSAL in outbox.counts().error
    assert contents(tmp_path) == {file: newer}


def test_ledger(tmp_path: Path) -> None:
    Journal(tmp_path, "node").close()
    slots = tmp_path / "node.open"
    slots.write_bytes(slots.read_bytes().replace(b"EDGEJRN1", b"EDGEJRN2"))
    refused(tmp_path, lambda: Journal(tmp_path, "node"))
    with pytest.raises(SinkError):
        Journal(tmp_path, "node")


def test_ladders_and_heads_are_marked_when_written(tmp_path: Path) -> None:
    write_ladders(tmp_path, "door", {"operator": LADDER})
    write_heads(tmp_path, "door", "digest", AdaptedModel(name="m"))
    assert [mark.read_text() for mark in tmp_path.glob(f"*/{FOLDER_MARK}")] == ["1\n"] * 2


@pytest.mark.parametrize("newer", ["ladders", "heads"])
def test_ladders(tmp_path: Path, newer: str, caplog, in_process) -> None:
    state = tmp_path / "state" / "edgesdk"
    write_ladders(state, "door", {"operator": LADDER})
    newer_folder(state / newer, "door.json")
    assert read_ladders(state) == {}
    assert REFUSAL in caplog.text
    refused(state, lambda: write_ladders(state, "door", {"operator": LADDER}))
    code, _, err = in_process("ladder", "edgesdk.programs:people", "--camera", "door")
    assert (code, REFUSAL in err) == (2, True)


def test_score_heads(tmp_path: Path, caplog) -> None:
    newer_folder(tmp_path / "heads", "door.json")
    assert read_heads(tmp_path, "door") == {}
    assert REFUSAL in caplog.text
    refused(tmp_path, lambda: write_heads(tmp_path, "yard", "digest", AdaptedModel(name="m")))


def test_a_mark_that_is_no_number_is_refused(tmp_path: Path) -> None:
    (tmp_path / "heads").mkdir()
    (tmp_path / "heads" / FOLDER_MARK).write_bytes(b"2.0\xff")
    with pytest.raises(EdgeError, match="not a format version"):
        write_heads(tmp_path, "door", "digest", AdaptedModel(name="m"))


def test_travel_times(tmp_path: Path, caplog) -> None:
    newer_folder(tmp_path, "key.json")
    before, identities = contents(tmp_path), NodeIdentities()
    travel = _read_travel(tmp_path / "key.json")
    assert (travel.export(), REFUSAL in caplog.text) == ({}, True)
    identities._files["key"] = tmp_path / "key.json"
    identities.directories["key"] = type("MockDirectory", (), {"travel": travel})
    identities.close()
    assert contents(tmp_path) == before


def test_assignment(tmp_path: Path) -> None:
    (tmp_path / "assignment.json").write_text('{"schema": 2, "streams": []}')
    node = Agent(lambda: Config(node=NodeConfig(state=str(tmp_path))))
    refused(
        tmp_path,
        lambda: assignment.recall(tmp_path),
        lambda: assignment.remember(tmp_path, {}),
        lambda: assignment.forget(tmp_path),
        lambda: node.assign(None),
    )


def test_uploaded_programs(tmp_path: Path) -> None:
    newer_folder(tmp_path, "index")
    store, digest = ProgramStore(tmp_path), "0" * 64
    refused(
        tmp_path,
        lambda: store.put({"sha256": digest, "size": 1}),
        lambda: store.address(f"program/{digest}/app.py:app"),
    )


def test_unsent_notifications(tmp_path: Path) -> None:
    (tmp_path / "notifications.json").write_text('{"schema": 2}')
    refused(tmp_path, lambda: BacklogFile(tmp_path))


def test_the_mount_of_a_history(tmp_path: Path) -> None:
    root = tmp_path / "history"
    config = Config(node=NodeConfig(state=str(tmp_path)), history=HistoryConfig(path=str(root)))
    state_file(config, root, "mount").write_text('{"schema": 2}')
    refused(tmp_path, lambda: open_history(config))


def test_results_that_wait_for_a_history(tmp_path: Path) -> None:
    (tmp_path / "backlog.json").write_text('{"schema": 2}')
    refused(tmp_path, lambda: restore_backlog(tmp_path / "backlog.json", Outbox(OutboxLimits())))


def test_tallies(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"schema": 2}')
    store = TallyStore(tmp_path)
    refused(
        tmp_path,
        lambda: store.read("a"),
        lambda: store.save("a", CrossingTally(camera="c", lines=[])),
    )


def test_line_versions(tmp_path: Path) -> None:
    (tmp_path / LINE_VERSIONS_FILE).write_text('{"schema": 2}')
    refused(tmp_path, lambda: read_line_versions(tmp_path))


def test_clock_of_the_portal(tmp_path: Path) -> None:
    (tmp_path / "clock.json").write_text('{"schema": 2}')
    refused(tmp_path, lambda: ResultAges(tmp_path / "clock.json"))


def test_spending(tmp_path: Path) -> None:
    (tmp_path / "spent.json").write_text('{"schema": 2, "eur": 3}')
    refused(tmp_path, lambda: Account(tmp_path / "spent.json", 10))


def test_cluster_authority(tmp_path: Path) -> None:
    opened = Authority.create(tmp_path)
    file = tmp_path / "cluster.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"schema": 2}))
    refused(tmp_path, lambda: Authority(tmp_path), lambda: opened.add("door"))


@pytest.mark.parametrize("command", ["serve", "join"])
@pytest.mark.parametrize(
    ("file", "text"), [("node.toml", "schema = 2\n"), ("authority/cluster.json", '{"schema": 2}')]
)
def test_pool_state(tmp_path: Path, in_process, command: str, file: str, text: str) -> None:
    pool = tmp_path / "state" / "edgesdk" / "pool"
    (pool / file).parent.mkdir(parents=True)
    (pool / file).write_text(text)
    code, _, err = in_process(command)
    assert (code, REFUSAL in err) == (2, True)
    assert contents(pool) == {pool / file: text.encode()}


def test_node_register(tmp_path: Path) -> None:
    (tmp_path / "presence-ab.json").write_text('{"schema": 2}')
    refused(tmp_path, lambda: NodeRegister(tmp_path, "ab"))
