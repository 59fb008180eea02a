"""Stores that a release wrote (see write_stores.py) open with nothing missing.

Nothing here depends on today's date: spans, certificates and retention are judged at the time that
the archive records.
"""

import json
import tarfile
import time
import zipfile
from datetime import datetime
from io import BytesIO
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from edgesdk.cluster.pki import Credentials
from edgesdk.cluster.pki_authority import Authority
from edgesdk.config import load_config
from edgesdk.history.verdicts import read_verdicts
from edgesdk.integrations.pool_setup import write_config
from edgesdk.portal.server import run_portal
from edgesdk.provision.budget import Account
from edgesdk.runtime.agent import recall
from edgesdk.runtime.ladders import read_ladders, write_ladders
from edgesdk.runtime.ledger import Journal
from edgesdk.runtime.score_heads import AdaptedModel, read_heads, write_heads
from edgesdk.sinks import SinkSet
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.outbox import DiskOutbox, OutboxLimits
from tests.conftest import records_of
from tests.waiting import PATIENCE

ARCHIVES = sorted(Path(__file__).with_name("stores").glob("*.tar.gz"))


@pytest.fixture(params=ARCHIVES, ids=lambda file: file.name.partition(".")[0])
def written(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Unpacks a release's stores into the working folder; returns what that release read."""
    with tarfile.open(request.param) as archive:
        for member in archive:
            if member.isfile():  # by hand: extractall's handling of owners depends on the version
                file = tmp_path / member.name
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(archive.extractfile(member).read())
                file.chmod(member.mode)
    monkeypatch.chdir(tmp_path)
    return json.loads(Path("expected.json").read_text())


def within(now: Any, was: Any) -> Any:
    """Returns *now* as JSON data, without the fields that were added since *was*."""
    now = msgspec.json.decode(msgspec.json.encode(now))
    if isinstance(now, dict) and isinstance(was, dict):
        return {key: within(now[key], was[key]) for key in was if key in now}
    if isinstance(now, list) and isinstance(was, list) and len(now) == len(was):
        return [within(one, before) for one, before in zip(now, was, strict=True)]
    return now


def assert_whole(now: Any, was: Any) -> None:
    assert was
    assert within(now, was) == was


def test_results_answer_a_query_as_before(written, in_process) -> None:
    history = written["history"]
    code, out, err = in_process("query", history["sql"], "--history", "history", "--json")
    assert code == 0, err
    assert {row["camera"] for row in history["rows"]} == {"door", "yard"}  # lines and Parquet
    assert [json.loads(line) for line in out.splitlines()] == history["rows"]


def replay(in_process, history: dict[str, Any], app: str) -> dict[str, Any]:
    """Checks a run of *app* over the recording against the release's; returns its summary."""
    where = (
        "--history",
        Path("history").absolute(),
        "--camera",
        "door",
        "--out",
        "now.jsonl",
        "--json",
    )
    code, out, err = in_process("run", f"applications.py:{app}", *history["span"], *where)
    assert code == 0, err
    records = [one | {"utc_ns": one["captured"]["utc_ns"]} for one in records_of(Path("now.jsonl"))]
    assert_whole(records, history[app])
    return json.loads(out)


def test_each_recorded_frame_has_its_number_time_and_content(written, in_process) -> None:
    replay(in_process, written["history"], "pixels")


def test_stored_model_outputs_are_used(written, in_process) -> None:
    assert in_process("models", "add", "cells.toml")[0] == 0
    summary = replay(in_process, written["history"], "cells")
    assert sum(summary["inferences"].values()) == 0


def test_annotations(written) -> None:
    verdicts = read_verdicts(Path("history").rglob("verdicts"))
    assert_whole(verdicts, [written["history"]["verdict"]])


@pytest.mark.parametrize("kind", ["webhook", "mqtt"])
def test_a_sink_finds_its_outbox_with_every_record(written, kind: str) -> None:
    outboxes = written["outboxes"]
    params = outboxes["targets"][kind]
    file = SinkSet(Path("state"))._outbox(kind, *params.values())
    assert file.name == outboxes["files"][kind]
    for _ in range(2):  # the first opening marks it
        outbox = DiskOutbox(file, OutboxLimits())
        entries = outbox.peek(100, 1 << 20)
        outbox.close(PATIENCE)
        assert [json.loads(entry.payload) for entry in entries] == outboxes["records"]
    assert {entry.route for entry in entries} == {"site/door" if kind == "mqtt" else ""}


def test_results_that_wait_for_the_manager(written) -> None:
    jobs = JobResults(Path("state/jobs"), OutboxLimits())
    batch = jobs.read("cells", 0)
    jobs.close(PATIENCE)
    assert [json.loads(record) for record in batch.records] == written["outboxes"]["records"]


def test_ledger(written) -> None:
    journal = Journal(Path("state/ledger"), "node")
    journal.close()
    assert journal.incarnations == {"door": 4}
    entries = [(e.camera, e.info.sequence, e.info.capture_utc_ns) for e in journal.unfinished]
    assert entries == [("door", 2, 22), ("yard", 1, 21)]


def test_ladders_and_score_heads_also_after_others_are_added(written) -> None:
    state, was = Path("state"), written["node_state"]
    for _ in range(2):
        ladder = read_ladders(state)["door", "operator"]
        assert_whole(ladder, was["ladder"])
        assert_whole(read_heads(state, "door"), was["heads"])
        write_ladders(state, "door", {"another": ladder})
        write_heads(state, "door", "another", AdaptedModel(name="another"))


def test_assignment_and_spending(written) -> None:
    given, was = recall(Path("state")), written["node_state"]["assignment"]
    assert given.revision == was["revision"]
    assert given.cameras["gate"].uri == was["cameras"]["gate"]["uri"]
    assert given.apps["motion"].app == was["apps"]["motion"]["app"]
    assert Account(Path("manager/account.json"), 10).committed(0) == 0.25


def test_pool_keeps_its_members_revocations_and_settings(written) -> None:
    folder, was = Path("state/pool"), written["pool"]
    now = datetime.fromisoformat(was["now"].replace("Z", "+00:00"))
    authority = Authority(folder / "authority")
    assert_whole(authority.registry, was["registry"])
    node = Credentials.load(folder / "node.bundle", now=now)
    node.check(Credentials.load(authority.add("cam3", now=now).bundle, now=now).certificate, now)
    assert node.revocations.offer(authority.revoked_der)
    (stolen,) = authority.registry.members["stolen"][0].certificates
    assert node.revocations.revoked(int(stolen.serial, 16))
    write_config(folder, **was["tables"])
    assert load_config(folder / "node.toml").cluster.listen == "0.0.0.0:7450"


def test_portal_keeps_cameras_accounts_jobs_and_results(written, monkeypatch) -> None:
    was = written["portal"]
    monkeypatch.setattr(time, "time", lambda: was["now"])  # results are deleted after 30 days
    with (
        run_portal(Path("portal").resolve(), "127.0.0.1:0") as (_, url),
        httpx.Client(base_url=f"{url.rstrip('/')}/api", timeout=PATIENCE) as client,
    ):
        token = {"Authorization": f"Bearer {was['token']}"}
        assert_whole(client.get("users", headers=token).json(), was["users"])
        assert client.post("login", json={"name": "root", "password": was["password"]}).is_success
        assert_whole(client.get("cameras").json()["cameras"], was["cameras"])
        assert_whole(client.get("cameras?q=sud").json()["cameras"], was["cameras"][:1])
        assert_whole(client.get("jobs").json(), was["jobs"])
        results = client.get("jobs/1/results.jsonl").text.splitlines()
        assert_whole([json.loads(line) for line in results], was["results"])
        with zipfile.ZipFile(BytesIO(client.get("jobs/1/pictures.zip").content)) as images:
            served = {name: images.read(name) for name in images.namelist()}
    # Each image is under its released name, and under the path that its record has.
    job = Path("portal/jobs/1")
    stored = {str(file.relative_to(job)): file.read_bytes() for file in job.rglob("*.jpg")}
    assert stored
    assert {name: served.pop(name) for name in stored} == stored
    assert sorted(served.values()) == sorted(stored.values())
