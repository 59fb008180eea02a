"""Stores that a release wrote (see write_stores.py) open with nothing missing.

Nothing here depends on today's date: spans, certificates and retention are judged at the time that
the archive records.
"""

import functools
import hashlib
import json
import os
import sqlite3
import tarfile
import time
import zipfile
from contextlib import closing
from datetime import datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import av
import httpx
import msgspec
import pytest
from cryptography import x509

from edgesdk import load_application
from edgesdk.capture import parse_source
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.network.trust import CameraTrust, with_trust_file
from edgesdk.capture.recording.mounts import MountGuard
from edgesdk.capture.recording.stored_geometry import recorded_rotation
from edgesdk.capture.v4l2.ports import CameraPort
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials, subject_of
from edgesdk.cluster.roster import Roster
from edgesdk.config import Config, NodeConfig, load_config
from edgesdk.deployment.records import decode_params
from edgesdk.deployment.store import DeploymentStore
from edgesdk.fleet.control.budget import Account
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.portal.server import run_portal
from edgesdk.fleet.providers.kubernetes.pod_authority import PodAuthority
from edgesdk.graph import compile_applications
from edgesdk.history.audit.tally import TallyStore
from edgesdk.history.corrections.marks import event_id, mark_id, marks_of
from edgesdk.history.corrections.report import read_report
from edgesdk.history.corrections.updates import confirm_update, undo_update
from edgesdk.history.counts.copies import read_copies, read_sharing
from edgesdk.history.counts.silences import read_silences
from edgesdk.history.places.estimator import OccupancyEstimator, definitions_of
from edgesdk.history.places.store import PlaceStore
from edgesdk.history.retention.housekeeping import Housekeeper
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.backlog import restore_backlog
from edgesdk.history.store.frame_annotations import read_verdicts
from edgesdk.history.store.location import read_note, recorded_applications
from edgesdk.history.store.ownership import CameraFolders, RetentionSettings, owner_id, read_mark
from edgesdk.history.store.values import ValueReader
from edgesdk.history.store.vectors import read_vectors
from edgesdk.integrations.home_assistant.identity import DeviceIdentity
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.integrations.pool.setup import write_config
from edgesdk.models import ModelRegistry
from edgesdk.models.choices import read_choices
from edgesdk.models.registry import pin_of
from edgesdk.node.web.node_accounts import existing_accounts
from edgesdk.runtime.accounting.ledger import Journal
from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.runtime.accounting.totals import TotalsStore
from edgesdk.runtime.management.assignment import recall
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.runtime.pipeline.ladders import read_ladders, write_ladders
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, merge_heads, read_heads, write_heads
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.pipeline.tracking import NO_TOTALS_KEY, RESTART_KEY
from edgesdk.runtime.programs import ProgramStore
from edgesdk.sinks import SinkSet
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.outbox import DiskOutbox, Outbox, OutboxLimits
from edgesdk.site.edits.entries import decode_entry
from edgesdk.site.edits.entry_store import EntryStore
from edgesdk.site.edits.node_lists import spares_of
from edgesdk.site.presence.register import NodeRegister
from edgesdk.site.sharing.owner_log import OwnerLog
from edgesdk.support.durations import DiskSpace
from edgesdk.support.time_units import HOUR
from tests.conftest import records_of
from tests.waiting import PATIENCE

ARCHIVES = sorted(Path(__file__).with_name("stores").glob("*.tar.gz"))
NO_RETENTION = RetentionSettings({}, None, DiskSpace())


def release_of(archive: Path) -> str:
    return archive.name.partition(".")[0]


def except_releases(*releases: str) -> pytest.MarkDecorator:
    """Marks the test of a store that the archives of *releases* lack."""
    archives = [archive for archive in ARCHIVES if release_of(archive) not in releases]
    return pytest.mark.parametrize("written", archives, ids=release_of, indirect=True)


since_7956fbe8 = except_releases("9540f5f")
since_c324fc69 = except_releases("9540f5f", "7956fbe8")
since_0cce74c7 = except_releases("9540f5f", "7956fbe8", "c324fc69")
since_0169e1ae = except_releases("9540f5f", "7956fbe8", "c324fc69", "0cce74c7")
since_a9a91872 = except_releases("9540f5f", "7956fbe8", "c324fc69", "0cce74c7", "0169e1ae")
since_55d0af1f = except_releases(
    "9540f5f", "7956fbe8", "c324fc69", "0cce74c7", "0169e1ae", "a9a91872"
)
since_88d0594e = except_releases(
    "9540f5f", "7956fbe8", "c324fc69", "0cce74c7", "0169e1ae", "a9a91872", "55d0af1f"
)
since_864fb3d2 = except_releases(
    "9540f5f", "7956fbe8", "c324fc69", "0cce74c7", "0169e1ae", "a9a91872", "55d0af1f", "88d0594e"
)
since_e86a0c78 = except_releases(
    *("9540f5f", "7956fbe8", "c324fc69", "0cce74c7", "0169e1ae", "a9a91872", "55d0af1f"),
    *("88d0594e", "864fb3d2"),
)


@functools.cache
def files_of(archive: Path) -> dict[tarfile.TarInfo, bytes]:
    with tarfile.open(archive) as members:
        return {member: members.extractfile(member).read() for member in members if member.isfile()}


@pytest.fixture(params=ARCHIVES, ids=release_of)
def written(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Unpacks a release's stores into the working folder; returns what that release read."""
    monkeypatch.chdir(tmp_path)
    # By hand: extractall's handling of owners depends on the version.
    files = files_of(request.param)
    for folder in sorted({os.path.dirname(member.name) for member in files} - {""}):
        os.makedirs(folder)
    for member, data in files.items():
        with open(member.name, "wb") as file:
            file.write(data)
        os.chmod(member.name, member.mode)
    return json.loads(Path("expected.json").read_text())


def within(now: Any, was: Any) -> Any:
    """Returns *now* as JSON data, without the fields that were added since *was*."""
    now = msgspec.json.decode(msgspec.json.encode(now))
    if isinstance(now, dict) and isinstance(was, dict):
        return {key: within(now[key], was[key]) for key in was if key in now}
    if isinstance(now, list) and isinstance(was, list) and len(now) == len(was):
        return [within(one, before) for one, before in zip(now, was, strict=True)]
    return now


def whole_days(arguments: list[str]) -> list[str]:
    """Drops the times of day, which the releases that stored these arguments ignored."""
    return [argument.partition("T")[0] for argument in arguments]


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
    now = msgspec.convert(was["now"], datetime)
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
        assert client.post("tags", json={"are_separate": True}, headers=token).is_success
        assert_whole(client.get("users", headers=token).json(), was["users"])
        assert client.post("login", json={"name": "root", "password": was["password"]}).is_success
        assert_whole(client.get("cameras").json()["cameras"], was["cameras"])
        assert_whole(client.get("cameras?q=sud").json()["cameras"], was["cameras"][:1])
        assert_whole(client.get("jobs").json(), was["jobs"])
        results = client.get("jobs/1/results.jsonl").text.splitlines()
        assert_whole([json.loads(line) for line in results], was["results"])
        with zipfile.ZipFile(BytesIO(client.get("jobs/1/pictures.zip").content)) as images:
            served = {name: images.read(name) for name in images.namelist()}
    if "images" in was:
        digests = {name: hashlib.sha256(image).hexdigest() for name, image in served.items()}
        assert_whole(digests, was["images"])
        return
    # A job of 9540f5f: each image is under its released name, and under its record's path.
    job = Path("portal/jobs/1")
    stored = {str(file.relative_to(job)): file.read_bytes() for file in job.rglob("*.jpg")}
    assert stored
    assert {name: served.pop(name) for name in stored} == stored
    assert sorted(served.values()) == sorted(stored.values())


@since_7956fbe8
def test_portal_keeps_edits_deletions_owners_and_tiles(written, monkeypatch) -> None:
    was = written["portal"]
    monkeypatch.setattr(time, "time", lambda: was["now"])
    with closing(sqlite3.connect("portal/portal.sqlite")) as database:
        assert database.execute("PRAGMA user_version").fetchone()[0] >= 5
    token = {"Authorization": f"Bearer {was['token']}"}
    with (
        run_portal(Path("portal").resolve(), "127.0.0.1:0") as (_, url),
        httpx.Client(base_url=f"{url.rstrip('/')}/api", timeout=PATIENCE, headers=token) as client,
    ):
        assert_whole(client.get("owners").json(), was["owners"])
        assert_whole(client.get("portal").json()["tiles"], was["tiles"])
        assert client.get("jobs/3").status_code == 404
        assert "Tent" in client.get("jobs/2/results.csv").text  # its camera was deleted
        longer_list = was["list"] + "9,Gate,file:gate.mp4,0,0,b\n"
        assert client.post("imports?source=town&store=1", content=longer_list).is_success
        names = {one["id"]: one["name"] for one in client.get("cameras").json()["cameras"]}
    # The import keeps the edited name, and does not reuse the id of the deleted camera.
    assert names == {1: "Süd 門", 2: "Back yard", 4: "Gate"}


@since_7956fbe8
def test_a_node_still_owns_its_recordings_with_their_retention(written) -> None:
    was, owner = written["ownership"], owner_id(Path("agent"))
    assert owner == was["owner"]
    folder = CameraFolders(Path("history"), owner, "cam1", NO_RETENTION).claim("door")
    assert folder == Path("history/door")
    assert_whole(read_mark(folder), was["mark"])
    assert read_mark(folder).keep_ns == 7 * 86_400 * 10**9


@since_7956fbe8
def test_retention_remembers_a_clock_jump(written) -> None:
    folders = CameraFolders(Path("history"), "owner", "cam1", NO_RETENTION)
    record = Housekeeper(folders, Path("state"))._clock.record
    assert record.ahead_ns == 3600 * 10**9
    was = written["history_clock"]["record"]
    for key in ("jumped_ns", "settling_ns", "waited_ns"):  # the jump's day begins again
        was.pop(key, None)
    assert_whole(record, was)


@since_7956fbe8
def test_an_application_finds_its_travel_times(written, in_process) -> None:
    assert in_process("models", "add", "cells.toml")[0] == 0
    app = load_application("applications.py:visitors")
    plan = compile_applications([(app, "door")], ModelRegistry().resolve)
    identities = NodeIdentities()
    identities.connect(StageGraph(plan, "door"), Path("state"))
    (directory,) = identities.directories.values()
    assert_whole(directory.travel.export(), written["travel_times"]["counts"])


@since_7956fbe8
@pytest.mark.parametrize("folder", ["programs", "deployed"])
def test_a_stored_program_loads_and_can_be_sent_to_a_peer(written, folder: str) -> None:
    was, store = written["programs"], ProgramStore(Path("state", folder))
    assert load_application(store.address(was["address"])).name == "pixels"
    assert hashlib.sha256(store.read(was["sha256"], 0)).hexdigest() == was["sha256"]


@since_7956fbe8
def test_a_deployment_keeps_its_signature_and_its_rollout(written) -> None:
    was = written["programs"]
    now = msgspec.convert(was["now"], datetime)
    node = Credentials.load("state/pool/node.bundle", now=now)
    store = DeploymentStore(Path("state"), node)
    assert_whole(store.entries, was["entries"])
    entry = store.entries["pixels"]
    record = entry.signed.verify(node, now)
    assert_whole(record, was["record"])
    assert record.release_for("cam1") == entry.running != record.release_for("cam2")


@since_7956fbe8
def test_roster(written) -> None:
    now = msgspec.convert(written["pool"]["now"], datetime)
    roster = Roster(Path("state"), Credentials.load("state/pool/node.bundle", now=now))
    assert_whole(roster.members(), written["roster"]["members"])


@since_7956fbe8
def test_web_accounts_keep_passwords_sessions_and_invitations(written, monkeypatch) -> None:
    was = written["web_accounts"]
    monkeypatch.setattr(time, "time", lambda: was["now"])  # sessions expire
    accounts = existing_accounts(Path("state"))
    sessions = (
        was["session"],
        accounts.sign_in("admin", was["password"], ""),
        accounts.accept(was["invitation"], "another long password"),
    )
    assert [accounts.session_row(one)["name"] for one in sessions] == ["admin", "admin", "guard"]
    assert_whole(accounts.advertised(), was["advertised"])


@since_7956fbe8
def test_home_assistant_device_id(written) -> None:
    identity = DeviceIdentity("cam1", Path("state"))
    assert identity.suffix
    assert {"id": identity.id, "since": identity.claim()} == written["home_assistant"]


@since_7956fbe8
def test_certificates_of_pods_can_be_renewed(written) -> None:
    authority = PodAuthority(Path("manager/cluster"))
    assert (authority.names(), authority.unfinished) == ({"running", "launching"}, {"launching"})
    pod = Credentials.parse(written["kubernetes"]["bundle"].encode(), Path("running.bundle"))
    last_day = pod.certificate.not_valid_after_utc - timedelta(days=1)
    renewed = x509.load_pem_x509_certificate(authority.renewal("running", last_day))
    pod.check(renewed, last_day + timedelta(days=2))
    assert renewed.public_key() == pod.certificate.public_key()


@since_7956fbe8
def test_handovers_between_pods(written) -> None:
    journal = HandoverJournal(Path("manager/handovers"))
    assert_whole(journal.open, written["kubernetes"]["handovers"])


@since_c324fc69
def test_configured_parameters_give_the_same_operators(written, in_process) -> None:
    was = written["parameters"]
    assert in_process("models", "add", "cells.toml")[0] == 0
    entry = load_config("watch.toml").apps["watch"]
    assert_whole(entry.params, was["params"])
    app = load_application(entry.app).with_params(**entry.params)
    plan = compile_applications([(app, "door")], ModelRegistry().resolve)
    assert [operator.id for operator in plan.operators] == was["operators"]


@since_c324fc69
def test_a_history_keeps_its_parameters_zones_and_lines(written, in_process) -> None:
    was = written["parameters"]
    applications = recorded_applications(Config(node=NodeConfig(state="watch/state")), "door")
    assert [(entry.app, entry.params) for _, entry in applications] == [
        ("edgesdk.programs:watch", was["params"])
    ]
    code, out, err = in_process("query", was["sql"], "--history", "watch/history", "--json")
    assert code == 0, err
    assert any(row["inside"] for row in was["rows"])
    assert_whole([json.loads(line) for line in out.splitlines()], was["rows"])


@since_c324fc69
def test_model_choices_of_the_cache_and_of_the_history(written) -> None:
    was = written["parameters"]["choices"]
    assert_whole(ModelRegistry("watch").choices(), was)
    assert_whole(read_choices(Path("watch/history/model-choices.json")).chosen, was)


@since_c324fc69
def test_a_deployment_keeps_its_models_and_parameters(written, in_process) -> None:
    was = written["programs"]
    node = Credentials.load("state/pool/node.bundle", now=msgspec.convert(was["now"], datetime))
    release = DeploymentStore(Path("state"), node).entries["pixels"].running
    assert release.program_address() == was["address"]
    assert_whole(decode_params(release.params), was["params"])
    assert_whole(release.model_pins(), was["model_pins"])
    assert in_process("models", "add", "cells.toml")[0] == 0
    assert release.models[0].cards == (pin_of(ModelRegistry().resolve("cells")),)


@since_c324fc69
def test_a_clients_certificate_is_still_a_clients(written) -> None:
    now = msgspec.convert(written["pool"]["now"], datetime)
    bundle = Path("state/pool/authority/door.bundle").read_bytes()
    certificate = x509.load_pem_x509_certificate(bundle)
    assert subject_of(certificate).role == "client"
    Credentials.load("state/pool/node.bundle", now=now).check(certificate, now)


@since_0cce74c7
def test_a_standby_still_runs_the_editors_camera_and_program(written) -> None:
    was = written["shared_cameras"]
    now = msgspec.convert(was["now"], datetime)
    node = Credentials.load("shared/authority/standby.bundle", now=now)
    store = EntryStore(Path("shared/standby/state"), node)
    store.applied.signed.check_signature(node, now)
    index = store.applied.signed.index()
    assert_whole(index, was["index"])
    assert_whole(decode_entry(store.applied.blobs, index.cameras["door"].entry), was["entry"])

    config = store.merged_into(Config(node=NodeConfig(programs=True)))
    assert not store.warnings
    assert_whole(config.cameras["door"], was["entry"]["camera"])
    assert config.notifications["phone"].covers("door")
    assert load_application(config.apps["walkers"].app).name == "walkers"


@since_0cce74c7
def test_earlier_owners_of_a_shared_camera(written) -> None:
    periods = OwnerLog(Path("shared/standby/state")).periods()
    assert_whole(periods, written["shared_cameras"]["owners"])


@since_0cce74c7
def test_totals(written) -> None:
    store = TotalsStore(Path("shared/standby/state"))
    store.open()
    store.close(PATIENCE)
    assert_whole(store.totals(), written["shared_cameras"]["totals"])


@since_0cce74c7
@pytest.mark.parametrize("node", ["editor", "standby"])
def test_counts_and_crossings(written, in_process, node: str) -> None:
    was = written["shared_cameras"]
    where = ("--history", f"shared/{node}/history", "--json")
    code, out, err = in_process("counts", *whole_days(was["days"]), *where)
    assert code == 0, err
    assert_whole(json.loads(out)["counters"], was[node]["counters"])

    code, out, err = in_process("query", was["sql"], *where)
    assert code == 0, err
    assert_whole([json.loads(line) for line in out.splitlines()], was[node]["crossings"])


@since_0cce74c7
def test_silences_of_a_clients_camera(written) -> None:
    was = written["silences"]
    silences = read_silences(Path("state"), "door", was["period"])
    assert_whole(silences["watch", "gate"], was["spans"])


@since_0cce74c7
def test_web_accounts_keep_the_right_to_edit(written) -> None:
    assert existing_accounts(Path("state")).rights() == {"admin": True, "guard": False}


@since_0169e1ae
def test_copied_counts_and_forgotten_spans(written) -> None:
    was = written["copied_counts"]
    copies = {hour: msgspec.to_builtins(read_copies(hour)) for hour in was["hours"]}
    for hour, copies_before in was["hours"].items():
        for (*_, log), (*_, log_before) in zip(copies[hour], copies_before, strict=True):
            while len(log) > len(log_before):
                assert log.pop() == []  # the attributes and values, which earlier releases lack
    assert_whole(copies, was["hours"])
    assert_whole(read_sharing(Path("shared/standby/history/door")), was["sharing"])


@since_0169e1ae
def test_a_takeover_keeps_the_site_and_its_revisions(written) -> None:
    was = written["takeover"]
    store = EntryStore(Path("shared/standby/state"), Credentials.read("state/pool/node.bundle"))
    assert store.site_id == was["site"] != store.cluster
    assert store.has_seen(was["revision"])


@since_0169e1ae
def test_notified_problems(written) -> None:
    log = ProblemLog(Path("state"))
    assert_whole(log.entries(), written["problems"]["entries"])
    assert log.is_open("phone", "door")
    assert not log.is_open("phone", "node:cam2")


@since_a9a91872
def test_a_renamed_camera_keeps_its_former_names(written) -> None:
    sharing = read_sharing(Path("renamed"))
    assert sharing.former_names == ("door",)
    assert_whole(sharing, written["renamed_camera"]["sharing"])


@since_a9a91872
def test_unsent_notifications_keep_their_receipts_and_attempts(written) -> None:
    unsent = [one._asdict() for one in BacklogFile(Path("state")).unsent]
    assert_whole(unsent, written["notifications"]["unsent"])


@since_a9a91872
@pytest.mark.parametrize(
    ("camera", "size"), [("raw", (63, 47)), ("rotated", (64, 96)), ("widened", (128, 64))]
)
def test_raw_and_corrected_video_keeps_its_frames_and_geometry(
    written, in_process, camera: str, size: tuple[int, int]
) -> None:
    was = written["recordings"]
    where = ("--history", Path("recordings/history").absolute(), "--camera", camera)
    words = ("run", "applications.py:corners", *was["span"], *where, "--out", "now.jsonl")
    code, _, err = in_process(*words)
    assert code == 0, err

    records = [one | {"utc_ns": one["captured"]["utc_ns"]} for one in records_of(Path("now.jsonl"))]
    assert {(record["width"], record["height"]) for record in records} == {size}
    assert_whole(records, was[camera])


@since_a9a91872
def test_a_history_keeps_its_time_zone(written) -> None:
    note = read_note(Config(node=NodeConfig(state="recordings/state")))
    assert note.time_zone == written["recordings"]["time_zone"]


@since_a9a91872
def test_marks_keep_the_ids_by_which_updates_name_them(written) -> None:
    was = written["corrections"]
    marks = marks_of(Archive(Path("yard/history")), "yard", 0, 2**62)
    assert_whole(marks, was["marks"])
    assert [[mark_id(mark), event_id(mark)] for mark in marks] == was["mark_ids"]


@since_a9a91872
def test_learned_updates_keep_their_examples_and_revisions(written) -> None:
    sent_to_peers = merge_heads(Path("yard/state"), "yard", b"{}")
    assert_whole(json.loads(sent_to_peers), written["corrections"]["heads"])


@since_a9a91872
def test_a_waiting_update_keeps_its_report_and_can_be_confirmed_and_undone(written) -> None:
    was = written["corrections"]
    state = Path("yard/state")
    report = read_report(state, "yard")
    if "learned_from" in was["report"]:
        assert report.learned_from == set(was["report"].pop("learned_from"))  # it has no order
    assert_whole(report, was["report"])

    def digests() -> list[str]:
        (model,) = read_heads(state, "yard").values()
        return [head.digest for head in model.accepted]

    confirm_update(state, "yard")
    assert digests() == was["digests"]
    undo_update(state, "yard")
    assert digests() == was["digests"][:-1]


@since_55d0af1f
def test_video_states_the_rotation_of_its_camera(written) -> None:
    for camera, degrees in {"raw": 0, "rotated": 90, "widened": 180}.items():
        file = min(Path("recordings/history", camera).rglob("*.mp4"))
        with av.open(file) as container:
            assert recorded_rotation(container) == degrees


@since_55d0af1f
def test_stored_values_state_when_the_node_started(written) -> None:
    first = written["history"]["cells"][0]
    incarnations = range(first["incarnation"], first["incarnation"] + 1)
    with closing(ValueReader(Path("history/door"))) as values:
        assert values.decision_in(RESTART_KEY, incarnations, first["utc_ns"])
        assert values.decision_in(NO_TOTALS_KEY, incarnations, first["utc_ns"])


@since_55d0af1f
def test_a_list_of_models_keeps_its_operators_and_results(written, in_process) -> None:
    was = written["model_list"]
    for card in ("cells.toml", "list/better.toml"):
        assert in_process("models", "add", card)[0] == 0
    entry = load_config("list.toml").apps["watch"]
    app = load_application(entry.app).with_params(**entry.params)
    plan = compile_applications([(app, "door")], ModelRegistry().resolve)
    assert [operator.id for operator in plan.operators] == was["operators"]

    code, out, err = in_process("query", was["sql"], "--history", "list/history", "--json")
    assert code == 0, err
    assert_whole([json.loads(line) for line in out.splitlines()], was["rows"])


@since_88d0594e
def test_a_place_keeps_its_visitors_and_the_occupancy_set_by_hand(
    written, in_process, monkeypatch
) -> None:
    was = written["places"]
    monkeypatch.setattr(time, "time_ns", lambda: int(was["now"] * 1e9))
    monkeypatch.setattr(time, "time", lambda: was["now"])
    code, out, err = in_process(
        "counts", "--config", "place.toml", *whole_days(was["days"]), "--json"
    )
    assert code == 0, err
    figures = {key: was["total"][key] for key in ("in", "out", "peak", "occupancy")}
    assert_whole(json.loads(out)["places"][0]["total"], figures)


@since_88d0594e
def test_a_node_remembers_its_peers_cameras(written) -> None:
    was = written["presence"]
    assert_whole(NodeRegister(Path("shared/editor/state"), was["cluster"]).saved, was["nodes"])


@since_88d0594e
def test_chosen_lists_keep_their_spares(written) -> None:
    assert_whole(spares_of(load_config("lists.toml")), written["chosen_lists"]["spares"])


@since_864fb3d2
def test_a_place_keeps_its_former_doors(written) -> None:
    was = written["former_doors"]
    with closing(PlaceStore(Path("former-doors.sqlite"))) as store:
        with store.transaction():
            assert_whole(list(store.former_definitions()), was["former"])
        estimator = OccupancyEstimator(store, "editor")
        estimator.define(definitions_of(load_config("moved.toml"), "editor"))
    assert_whole(estimator.counters, was["counters"])


@since_864fb3d2
def test_small_frames_keep_their_places_in_the_video(written) -> None:
    was = written["small_frames"]
    rows = Archive(Path("firmware")).frame_rows("door", 0, 2**62)
    assert_whole({field: rows[field].tolist() for field in was}, was)


@since_864fb3d2
def test_an_indexed_hour_keeps_its_search_vectors(written) -> None:
    was = written["search_vectors"]
    vectors = read_vectors(was["hour"])
    assert vectors.is_complete(Path(was["hour"], "frames").stat().st_size)
    assert_whole({field: vectors.rows[field].tolist() for field in was["columns"]}, was["columns"])


@since_864fb3d2
def test_a_history_remembers_its_mount(written) -> None:
    guard = MountGuard(Path("mounted/history"), Path("mounted/note.json"))
    assert_whole(guard.network_share, written["mount"]["share"])
    guard.check()


@since_864fb3d2
def test_results_that_wait_for_the_history(written) -> None:
    outbox = Outbox(OutboxLimits())
    assert restore_backlog(Path("backlog.json"), outbox)
    entries = [[one.id, one.route, json.loads(one.payload)] for one in outbox.peek(100, 1 << 20)]
    assert_whole(entries, written["backlog"]["entries"])


@since_e86a0c78
def test_a_camera_keeps_its_login_scheme_and_its_key(written) -> None:
    was = written["camera_logins"]
    trust = CameraTrust(with_trust_file(parse_source(was["uri"]), Path("state")).trust_file)
    assert not trust.allows_basic
    for certificate, is_new in ("other", True), ("pinned", False):
        trust.note_certificate(bytes.fromhex(was[certificate]), "")
        assert trust.has_new_key == is_new


@since_e86a0c78
def test_a_camera_stays_away_from_an_address_that_another_has(written) -> None:
    was = written["taken_address"]
    source = with_trust_file(parse_source(was["uri"]), Path("state"))
    assert MovedCameras().locate(msgspec.structs.replace(source, onvif_id=was["onvif_id"])) is None


@since_e86a0c78
def test_a_usb_camera_keeps_its_port(written) -> None:
    was = written["usb_port"]
    source = msgspec.structs.replace(parse_source(f"v4l2:{was['device']}"), trust_file=was["file"])
    port = CameraPort("door", source)
    assert (port.present_source().location, port.identity) == (was["link"], was["identity"])


@since_e86a0c78
def test_tallies(written) -> None:
    assert_whole(TallyStore(Path("state/tallies")).read("first"), written["tallies"]["first"])


@since_e86a0c78
def test_data_with_a_wrong_date_keeps_its_age(written) -> None:
    folders = CameraFolders(Path("history"), "owner", "cam1", NO_RETENTION)
    clock = Housekeeper(folders, Path("board"))._clock
    ages = written["late_clock"]["ages"]
    assert_whole([[at, clock.age_ns(at, at + HOUR)] for at, _ in ages], ages)
