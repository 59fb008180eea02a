"""Has the installed edgesdk write one small store of each kind, and packs them.

Run it with the Python of an installation of the release, ``e86a0c78`` or later, with its
``test`` extra::

    VENV/bin/python tests/compatibility/write_stores.py tests/compatibility/stores/RELEASE.tar.gz

``expected.json`` in the archive has what that release itself read back. The keys and passwords in
it are made for the archive and protect nothing.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from contextlib import closing
from datetime import datetime, timezone
from pathlib import Path
from typing import Any
from unittest import mock

import av
import httpx
import msgspec
import numpy as np
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificates

from edgesdk import load_application, start_node
from edgesdk.capture import parse_source
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.network.trust import trust_of, with_trust_file
from edgesdk.capture.recording.mounts import MountedFolder, MountGuard
from edgesdk.capture.v4l2 import ports
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.peer_state import Peer
from edgesdk.config import load_config
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.deployment.records import (
    NEEDS_PARAMS,
    NEEDS_PINS,
    DeploymentRecord,
    ModelPin,
    Release,
    encode_params,
    sign,
)
from edgesdk.deployment.store import DeploymentStore
from edgesdk.fleet.control.budget import Account
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.portal.server import run_portal
from edgesdk.fleet.providers.kubernetes.pod_authority import PodAuthority
from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.ladders import Ladder, MeasuredRung, SceneSummary
from edgesdk.history.audit.tally import CrossingTally, TallyStore, TrueCrossing
from edgesdk.history.corrections.marks import event_id, mark_id, marks_of
from edgesdk.history.corrections.report import read_report
from edgesdk.history.counts.copies import mark_as_shared, note_forgotten, read_copies, read_sharing
from edgesdk.history.counts.silences import SilenceStore, read_silences
from edgesdk.history.places.estimator import OccupancyEstimator, definitions_of
from edgesdk.history.places.store import PlaceStore
from edgesdk.history.retention.housekeeping import Housekeeper
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.backlog import save_backlog
from edgesdk.history.store.location import HistoryNote, leave_note
from edgesdk.history.store.ownership import CameraFolders, RetentionSettings, owner_id, read_mark
from edgesdk.history.store.values import ValueWriter
from edgesdk.history.store.vectors import RowState, append_rows, new_row, read_vectors
from edgesdk.integrations.home_assistant.identity import DeviceIdentity
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.integrations.notifications.delivery import Unsent
from edgesdk.integrations.notifications.message import Notification
from edgesdk.integrations.pool.setup import write_config
from edgesdk.models import ModelRegistry
from edgesdk.models.registry import pin_of
from edgesdk.models.score_head import ScoreHead
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.runtime import agent
from edgesdk.runtime.accounting.ledger import Journal
from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.runtime.accounting.totals import TotalsStore, saved_totals
from edgesdk.runtime.pipeline import ladders, score_heads
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.runtime.pipeline.operator_state import OperatorState, StateBundle
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.programs import ProgramStore, pack_program, upload_program
from edgesdk.sinks import SinkSet
from edgesdk.sinks.jobs import JobResults
from edgesdk.sinks.outbox import DiskOutbox, Outbox, OutboxLimits
from edgesdk.site.edits.entries import decode_entry
from edgesdk.site.edits.entry_store import EntryStore
from edgesdk.site.edits.node_lists import even_lists, save_chosen, spares_of
from edgesdk.site.presence.register import NodeRegister
from edgesdk.site.sharing.owner_log import OwnerLog
from edgesdk.support.durations import DiskSpace
from edgesdk.support.listen import free_port
from edgesdk.support.time_units import DAY, HOUR

# Last, so that edgesdk is the installed one.
sys.path.append(str(Path(__file__).resolve().parents[2]))
from tests.conftest import CELLS_CARD, SIDE, cells_model
from tests.history.corrections.yard import CAR, PERSON, POSTER, Yard
from tests.integrations.home_assistant.mock_camera import MockCamera
from tests.waiting import PATIENCE, wait_for, wait_for_analysis

EDGESDK = str(Path(sys.executable).with_name("edgesdk"))
PASSWORD = "password of the archive"
NO_RETENTION = RetentionSettings({}, None, DiskSpace())
APPLICATIONS = """import edgesdk as edge

@edge.app(deadline="30s")
def cells(camera: edge.Camera):
    tracks = camera.detect("cells", score=0.5).track()
    return {"tracks": tracks, "count": tracks.count()}

@edge.operator(version=1)
def brightness(frame) -> edge.Measurement:
    return edge.Measurement("brightness", {"bright": int((frame > 128).sum())})

@edge.app(deadline="30s")
def pixels(camera: edge.Camera):
    return camera.apply(brightness)

@edge.operator(version=1)
def embed(frame, tracks) -> list:
    return [[1.0, 0.0] for _ in tracks]

@edge.app(deadline="30s")
def visitors(camera: edge.Camera):
    return camera.detect("cells", score=0.5).track().identify(embed)

@edge.operator(version=1)
def bright_corners(frame) -> edge.Measurement:
    corners = [frame[y, x].mean() > 128 for y in (4, -4) for x in (4, -4)]
    bits = sum(int(is_bright) << place for place, is_bright in enumerate(corners))
    return edge.Measurement("corners", {"bits": bits})

@edge.app(deadline="30s")
def corners(camera: edge.Camera):
    return camera.apply(bright_corners)
"""
NODE = """schema = 1
[node]
name = "cam1"
state = "agent"
[history]
path = "history"
free = "0%"
[cameras.door]
uri = "file:door.mp4?loop=1"
keep = "7d"
[apps.cells]
app = "applications.py:cells"
"""
WATCH = """schema = 1
[node]
name = "cam1"
state = "watch/state"
[history]
path = "watch/history"
free = "0%"
[cameras.door]
uri = "file:door.mp4?pace=fast"
[apps.watch]
app = "edgesdk.programs:watch"
[apps.watch.params]
classes = ["bright"]
score = 0.6
fps = 10
regions = "frame"
zones = { "Süd porch" = [[0, 0], [0.5, 0], [0.5, 1], [0, 1]] }
lines = { gate = [[0.5, 0], [0.5, 1]] }
"""
RECORDING_NODE = """schema = 1
node = {{ name = "cam1", state = "recordings/state" }}
history = {{ path = "recordings/history", free = "0%" }}
cameras.raw = {{ uri = "ring:{ring}", keep = "7d" }}
cameras.rotated = {{ uri = "file:door.mp4?rotate=90", keep = "7d" }}
cameras.widened = {{ uri = "file:door.mp4?aspect=2:1&rotate=180", keep = "7d" }}
apps.corners.app = "applications.py:corners"
"""
WALKERS = """import numpy as np

import edgesdk as edge

@edge.operator(version=1, state=dict)
def walker(state, frame) -> edge.Detections:
    state["step"] = state.get("step", 0) + 1
    left = 10 + 5 * abs(state["step"] % 40 - 20)  # to and fro
    box = np.array([[left, 40, left + 40, 120]], np.float32)
    return edge.Detections(box, np.ones(1, np.float32), np.zeros(1, np.int32), ("person",))

@edge.app(deadline="30s")
def walkers(camera: edge.Camera):
    tracks = camera.apply(walker).track()
    gate = tracks.line_count(line=[(0.5, 0), (0.5, 1)])
    porch = tracks.zone_count(polygon=[(0, 0), (0.5, 0), (0.5, 1), (0, 1)])
    return {"tracks": tracks, "gate": gate, "porch": porch}
"""
SHARING_NODE = """schema = 1
node = {{ name = "{name}", state = "{name}/state", programs = true }}
history = {{ path = "{name}/history", free = "0%" }}
{tables}
[cluster]
bundle = "authority/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = ["127.0.0.1:{seed}"]
discovery = false
"""
SHARED_CAMERA = """
cameras.door = {{ uri = "{uri}", title = "Süd door", nodes = ["editor", "standby"] }}
apps.walkers.app = "walkers.py:walkers"
notifications.phone = {{ url = "https://ntfy.invalid/door", classes = ["cat"] }}
places.shop.doors = [{{ camera = "door", line = "gate" }}]
"""
PLACE_NODE = """schema = 1
node = { name = "editor", state = "shared/editor/state" }
history = { path = "shared/editor/history", free = "0%" }
places.shop.doors = [{ camera = "door", line = "gate" }]
"""
CROSSINGS_SQL = "SELECT camera, epoch_us(time) AS us, label, direction FROM crossings ORDER BY 2"
WATCH_SQL = """SELECT sequence, "Süd porch".now AS inside, gate FROM watch ORDER BY 1"""
SQL = (
    "SELECT camera, incarnation, sequence, state, epoch_us(time) AS us, "
    "len(tracks.items) AS tracks, count.total AS total FROM cells ORDER BY 1, 2, 3"
)


def edgesdk(*words: str) -> str:
    return subprocess.run([EDGESDK, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def lines(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines(True) if line.endswith("\n")]


def nearby_days() -> list[str]:
    first, last = (moment(time.time() + offset_s)[:10] for offset_s in (-86_400, 86_400))
    return ["--from", first, "--to", last]


def moment(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, timezone.utc):%Y-%m-%dT%H:%M:%SZ}"


def write_video(path: str) -> None:
    with av.open(path, "w") as out:
        video = out.add_stream("libx264", 10, {"g": "5", "bf": "0"}, width=96, height=64)
        for step in range(20):
            image = np.full((64, 96, 3), 30, np.uint8)
            image[: 24 + step, : 30 + 3 * step] = 230
            out.mux(video.encode(av.VideoFrame.from_ndarray(image, "bgr24")))
        out.mux(video.encode())


def history() -> dict[str, Any]:
    """Video, stored model outputs, results as JSON lines and as Parquet, and an annotation."""
    from edgesdk.capture.recording.recorder import hour_folder
    from edgesdk.history.store.frame_annotations import Verdict, keep_verdict

    Path("cells.onnx").write_bytes(cells_model())
    Path("cells.toml").write_text(CELLS_CARD.format(name="cells", side=SIDE))
    Path("applications.py").write_text(APPLICATIONS)
    Path("node.toml").write_text(NODE)
    write_video("door.mp4")
    edgesdk("models", "add", "cells.toml")
    began = time.time()
    # Results in the folder of an hour that is over, which the agent packs if it owns the camera.
    CameraFolders(Path("history"), owner_id(Path("agent")), "cam1", NO_RETENTION).claim("yard")
    over = hour_folder(Path("history/yard"), round((began - 3 * 3600) * 1e9))
    over.mkdir(parents=True)
    yard = ("--camera", "yard=file:door.mp4?pace=fast", "--out", f"{over}/cells.jsonl")
    edgesdk("run", "applications.py:cells", "--config", "name.toml", *yard)
    live = Path("live.jsonl")
    with subprocess.Popen([EDGESDK, "agent", "--config", "node.toml", "--out", live]) as process:
        try:
            wait_for(lambda: live.exists() and len(lines(live.read_text())) >= 15)
            wait_for(lambda: not (over / "cells.jsonl").exists())
        finally:
            process.send_signal(signal.SIGTERM)
    first = lines(live.read_text())[0]
    verdict = Verdict(
        camera="door", utc_ns=first["captured"]["utc_ns"], incarnation=first["incarnation"],
        sequence=first["sequence"], verdict="missing", label="cat", box=(0.1, 0.2, 0.3, 0.4),
    )  # fmt: skip
    keep_verdict(Path("history"), verdict)
    span = ["--from", moment(began - 60), "--to", moment(time.time() + 60)]
    found = {"sql": SQL, "span": span, "verdict": verdict}
    found["rows"] = lines(edgesdk("query", SQL, "--history", "history", "--json"))
    for app in ("cells", "pixels"):
        where = ("--history", "history", "--camera", "door", "--config", "name.toml")
        edgesdk("run", f"applications.py:{app}", *span, *where, "--out", f"{app}.jsonl")
        found[app] = [
            {key: record[key] for key in ("incarnation", "sequence", "state", "outputs")}
            | {"utc_ns": record["captured"]["utc_ns"]}
            for record in lines(Path(f"{app}.jsonl").read_text())
        ]
    return found


def parameters() -> dict[str, Any]:
    """A configuration with parameters, its results, and the model that its requirement chose."""
    Path("watch.toml").write_text(WATCH, "utf-8")
    edgesdk("run", "--config", "watch.toml")
    registry = ModelRegistry()
    shutil.copy(registry.cache / "choices.json", "watch")

    config = load_config("watch.toml")
    params = config.apps["watch"].params
    app = load_application(config.apps["watch"].app).with_params(**params)
    plan = compile_applications([(app, "door")], registry.resolve)
    # As the node's own note, but without this machine's path.
    note = HistoryNote("watch/history", [config.apps["watch"].app], params=[json.dumps(params)])
    leave_note(config, note)
    return {
        "params": params,
        "operators": [operator.id for operator in plan.operators],
        "choices": registry.choices(),
        "sql": WATCH_SQL,
        "rows": lines(edgesdk("query", WATCH_SQL, "--history", "watch/history", "--json")),
    }


def model_list() -> dict[str, Any]:
    """The results of a list of detectors, whose better one has a card with ``iou``."""
    folder = Path("list")
    folder.mkdir()
    (folder / "better.onnx").write_bytes(cells_model(side=2 * SIDE))
    card = CELLS_CARD.format(name="better", side=2 * SIDE) + "iou = 0.45\n"
    (folder / "better.toml").write_text(card)
    edgesdk("models", "add", "list/better.toml")

    settings = WATCH.replace('"watch/', '"list/') + 'model = ["better", "cells"]\n'
    Path("list.toml").write_text(settings, "utf-8")
    edgesdk("run", "--config", "list.toml")
    shutil.rmtree(folder / "state")  # it has this machine's paths

    entry = load_config("list.toml").apps["watch"]
    app = load_application(entry.app).with_params(**entry.params)
    plan = compile_applications([(app, "door")], ModelRegistry().resolve)
    return {
        "operators": [operator.id for operator in plan.operators],
        "sql": WATCH_SQL,
        "rows": lines(edgesdk("query", WATCH_SQL, "--history", "list/history", "--json")),
    }


def outboxes() -> dict[str, Any]:
    """Records that wait for a webhook, an MQTT broker, and a job's operator."""
    records = lines(Path("live.jsonl").read_text())[:5]
    with socket.socket() as closed:  # bound but not listening: it refuses connections
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        targets = {
            "webhook": {"url": f"http://{address}/hook"},
            "mqtt": {"url": f"mqtt://{address}", "topic": "site/{camera}"},
        }
        sinks = SinkSet(Path("state"))
        files = {}
        for kind, params in targets.items():
            sink = sinks.open(kind, params)
            (file,) = {f.name for f in Path("state/outbox").glob("*.sqlite")} - {*files.values()}
            files[kind] = file
            for record in records:
                sink.put(record)
            wait_for(lambda sink=sink: not sink.stats().undurable)
        sinks.close()
    job = DiskOutbox(Path("state/jobs/cells.sqlite"), OutboxLimits())
    for number, record in enumerate(records):
        job.put(str(number), "", msgspec.json.encode(record))
    job.close(PATIENCE)
    jobs = JobResults(Path("state/jobs"), OutboxLimits())
    assert len(jobs.read("cells", 0).records) == len(records)
    jobs.close(PATIENCE)
    return {"records": records, "targets": targets, "files": files}


def node_state() -> dict[str, Any]:
    """The ledger with open entries, a ladder, score heads, an assignment and an account."""
    state = Path("state")
    journal = Journal(state / "ledger", "node")
    journal.add([("cells", "door"), ("cells", "yard")])
    journal.note_incarnation("door", 4)
    slots = [journal.opened(n % 2, FrameInfo(n, 4, 10 + n, 20 + n, 96, 64)) for n in range(3)]
    journal.closed(slots[0])
    journal.close()
    heads = [
        ScoreHead(seen_ns=n, bright=n == 2, mean=(0.5,), spread=(2.0,), weights={"cat": (n, -1)})
        for n in (1, 2, 3)
    ]
    adapted = score_heads.AdaptedModel(name="cells", accepted=tuple(heads[:2]), trial=heads[2])
    score_heads.write_heads(state, "door", "card", adapted)
    rungs = (
        MeasuredRung(model="cells", accuracy=1, work_ms=30),
        MeasuredRung(model="cells", frames=0.5, accuracy=0.8, work_ms=15),
    )
    scene = SceneSummary(labels={"cat": 1}, size=-2, sizes=0.3, slope=0.1, light=0.6)
    ladder = Ladder(rungs=rungs, pictures=90, things=40, scene=scene, interval_ns=100_000_000)
    ladders.write_ladders(state, "door", {"operator": ladder})
    assignment = {
        "revision": 7,
        "cameras": {"gate": {"uri": "synthetic:"}},
        "apps": {"motion": {"app": "edgesdk.programs:motion_estimation"}},
    }
    agent.remember(state, assignment)
    account = Account(Path("manager/account.json"), 10)
    account.record_launch("machine", 0.25, time.monotonic())
    account.returned("machine", time.monotonic() + 60)
    return {
        "ladder": ladders.read_ladders(state)["door", "operator"],
        "heads": score_heads.read_heads(state, "door"),
        "assignment": assignment,
    }


def pool() -> dict[str, Any]:
    """The folder of ``edgesdk serve``, with a client, a removed member and a user's setting."""
    folder = Path("state/pool")
    authority = Authority.create(folder / "authority", "site")
    authority.add("cam1", out=folder / "node.bundle")
    authority.add("cam2")
    authority.add("door", role="client")
    authority.add("stolen")
    authority.remove("stolen")
    tables = {
        "cluster": {"bundle": "node.bundle", "listen": "0.0.0.0:7440"},
        "serve": {"frigate": ["tcp://127.0.0.1:5555"], "authority": "authority"},
    }
    write_config(folder, **tables)
    with (folder / "node.toml").open("a") as file:
        file.write('[cluster]\nlisten = "0.0.0.0:7450"\n')
    write_config(folder, **tables)
    return {"now": datetime.now(timezone.utc), "registry": authority.registry, "tables": tables}


def ownership() -> dict[str, Any]:
    """The id of the agent that recorded the history, and the mark of its camera's folder."""
    return {"owner": owner_id(Path("agent")), "mark": read_mark(Path("history/door"))}


def history_clock() -> dict[str, Any]:
    """A jump of the system clock, one hour forward."""
    housekeeper = Housekeeper(
        CameraFolders(Path("history"), "", "cam1", NO_RETENTION), Path("state")
    )
    housekeeper.observe_clock(10**18, 0)
    housekeeper.observe_clock(10**18 + 3601 * 10**9, 10**9)
    return {"record": housekeeper._clock.record}


def travel_times() -> dict[str, Any]:
    """Transitions between cameras, which a node saves under the key of its application."""
    app = load_application("applications.py:visitors")
    plan = compile_applications([(app, "door")], ModelRegistry().resolve)
    identities = NodeIdentities()
    identities.connect(StageGraph(plan, "door"), Path("state"))
    (directory,) = identities.directories.values()
    for seconds in (4, 4, 30):
        directory.travel.observe("door", "yard", seconds)
    identities.close()
    return {"counts": directory.travel.export()}


def programs() -> dict[str, Any]:
    """An uploaded program, and a deployed one whose rollout adds a model and parameters."""
    state = Path("state")
    program = pack_program("applications.py:pixels")
    upload_program(program, ProgramStore(state / "programs").put)
    ProgramStore(state / "deployed").add(program.sha256, program.data)
    node = Credentials.load(state / "pool/node.bundle")
    first = Release(version=program.sha256, size=len(program.data), address=program.address)
    second = msgspec.structs.replace(
        first,
        address=NEEDS_PINS + NEEDS_PARAMS + program.address,
        cameras=("door*",),
        memory="1GB",
        timeout_ns=10**9,
        models=(ModelPin("cells", ("cells",), (pin_of(ModelRegistry().resolve("cells")),), True),),
        params=encode_params({"zones": {"Süd": [[0, 0], [1, 0], [1, 1]]}}),
    )
    record = DeploymentRecord(cluster=node.fingerprint, name="pixels").first_step(1).finished(first)
    record = record.first_step(2).pinned("cam1", second)
    signed = sign(record, Credentials.load(state / "pool/authority/operator.bundle"))
    store = DeploymentStore(state, node)
    store.note_running(signed, second, ("door",))
    return {
        "now": datetime.now(timezone.utc),
        "address": program.address,
        "sha256": program.sha256,
        "record": record,
        "entries": store.entries,
        "params": json.loads(second.params),
        "model_pins": second.model_pins(),
    }


def roster() -> dict[str, Any]:
    """A peer of the pool's node."""
    state = Path("state")
    peers = Roster(state, Credentials.load(state / "pool/node.bundle"))
    certificate = Credentials.load(state / "pool/authority/cam2.bundle").certificate
    expires, serial = certificate.not_valid_after_utc, certificate.serial_number
    peers.note(Peer(2, "cam2", "", ("127.0.0.1", 7440), "", expires, serial=serial))
    wait_for(lambda: list(state.glob("roster-*.json")))
    return {"members": peers.members()}


def run_shared_camera(folder: Path) -> None:
    """Lets the node ``editor`` count on a shared camera, and hand it over to ``standby``."""
    authority = Authority.create(folder / "authority", "site")
    (folder / "walkers.py").write_text(WALKERS)

    def start(name: str, port: int, seed: int, tables: str = "", cluster_keys: str = "") -> Any:
        authority.add(name)
        text = SHARING_NODE.format(name=name, port=port, seed=seed, tables=tables)
        (folder / f"{name}.toml").write_text(text + cluster_keys, "utf-8")
        return start_node(folder / f"{name}.toml")

    def crossings(name: str) -> int:
        totals = saved_totals(folder / name / "state")
        return sum(sum(total.counts.values()) for total in totals if total.name.output == "gate")

    here, there = free_port(), free_port()
    with closing(MockCamera()) as camera:
        tables = SHARED_CAMERA.format(uri=camera.url)
        with start("editor", here, there, tables, 'authority = "authority"\n') as editor:
            wait_for(lambda: crossings("editor"))
            with start("standby", there, here):
                wait_for(lambda: crossings("standby") >= 3)
                editor.close()
                wait_for(lambda: crossings("standby") >= crossings("editor") + 2)
                wait_for(lambda: list(folder.glob("standby/history/**/copies.counts")))


def shared_cameras() -> dict[str, Any]:
    """A standby's entries, programs, earlier owners and totals, and both nodes' counts."""
    folder = Path("shared")
    run_shared_camera(folder)

    state = folder / "standby/state"
    revision = EntryStore(state, Credentials.load(folder / "authority/standby.bundle")).applied
    index = revision.signed.index()
    totals = TotalsStore(state)
    totals.open()
    totals.close(PATIENCE)
    found = {
        "now": datetime.now(timezone.utc),
        "index": index,
        "entry": decode_entry(revision.blobs, index.cameras["door"].entry),
        "owners": OwnerLog(state).periods(),
        "totals": totals.totals(),
        "sql": CROSSINGS_SQL,
        "days": nearby_days(),
    }
    for name in ("editor", "standby"):
        where = ("--history", f"shared/{name}/history", "--json")
        found[name] = {
            "crossings": lines(edgesdk("query", CROSSINGS_SQL, *where)),
            "counters": [
                {key: counter[key] for key in ("camera", "app", "name", "kind")}
                | {"total": {key: counter["total"][key] for key in ("in", "out", "classes")}}
                for counter in json.loads(edgesdk("counts", *found["days"], *where))["counters"]
            ],
        }
    return found


def places() -> dict[str, Any]:
    """The editor's place, with the copies of its door and an occupancy that was set by hand."""
    Path("place.toml").write_text(PLACE_NODE)
    edgesdk("counts", "--config", "place.toml", "--place", "shop", "--set", "7")

    days = nearby_days()
    (place,) = json.loads(edgesdk("counts", "--config", "place.toml", *days, "--json"))["places"]
    assert place["total"]["in"]
    return {"now": time.time(), "days": days, "total": place["total"]}


def presence() -> dict[str, Any]:
    """What the editor knows of the standby."""
    cluster = Credentials.load("shared/authority/editor.bundle").fingerprint
    nodes = NodeRegister(Path("shared/editor/state"), cluster).saved
    assert nodes
    return {"cluster": cluster, "nodes": nodes}


def chosen_lists() -> dict[str, Any]:
    """The lists of three cameras after the fourth invitation, and one that the owner wrote."""
    machines = ["pc", "board1", "board2", "board3"]
    chosen = even_lists(dict.fromkeys(("door", "gate", "yard"), machines), machines)

    text = 'schema = 1\ncluster = { bundle = "lists/pc.bundle", authority = "lists" }\n'
    for camera, nodes in (chosen.lists | {"safe": ["pc", "board1"]}).items():
        text += f'cameras.{camera} = {{ uri = "rtsp://{camera}.invalid/", nodes = {nodes} }}\n'
    Path("lists").mkdir()
    Path("lists.toml").write_text(text)
    save_chosen(load_config("lists.toml"), chosen)
    return {"spares": spares_of(load_config("lists.toml"))}


def copied_counts() -> dict[str, Any]:
    """The standby's copies of the editor's counts, and a span that it has forgotten."""
    folder = Path("shared/standby/history/door")
    note_forgotten(folder, [(10**15, 10**15 + 10**9)])
    hours = {str(file.parent): read_copies(file.parent) for file in folder.rglob("copies.counts")}
    return {"hours": hours, "sharing": read_sharing(folder)}


def takeover() -> dict[str, Any]:
    """The standby's note that it edits the site's cameras, in the cluster of the pool."""
    store = EntryStore(
        Path("shared/standby/state"), Credentials.load("shared/authority/standby.bundle")
    )
    store.note_takeover(Credentials.load("state/pool/node.bundle").fingerprint)
    return {"site": store.site_id, "revision": store.latest.signed.index().revision}


def problems() -> dict[str, Any]:
    """A notified problem that lasts, and one that has ended."""
    log = ProblemLog(Path("state"))
    for subject in ("door", "node:cam2", "node:cam2"):
        log.note_notification("phone", subject)
    log.save()
    return {"entries": log.entries()}


def silences() -> dict[str, Any]:
    """Two periods in which a client's camera sent nothing."""
    store = SilenceStore(Path("state"))
    for start_us in (10**15, 10**15 + 10**9):
        store.add({"door": [("watch", "gate")]}, (start_us, start_us + 30 * 10**6), 0)
    period = 0, 2 * 10**15
    return {
        "period": period,
        "spans": read_silences(Path("state"), "door", period)["watch", "gate"],
    }


def web_accounts() -> dict[str, Any]:
    """An editor with a password and a session, an open invitation, and the web UI's address."""
    accounts = NodeAccounts(Path("state"))
    session = accounts.accept(accounts.add("admin"), PASSWORD)
    accounts.allow_edits("admin", True)
    accounts.advertise("https://cam1.example:8443", "ab" * 32)
    return {
        "now": time.time(),
        "password": PASSWORD,
        "session": session,
        "invitation": accounts.add("guard"),
        "advertised": accounts.advertised(),
    }


def home_assistant() -> dict[str, Any]:
    """A device id with a suffix, which a node cannot derive from its name."""
    identity = DeviceIdentity("cam1", Path("state"))
    identity.take_other_id()
    return {"id": identity.id, "since": identity.claim()}


def kubernetes() -> dict[str, Any]:
    """Certificates of a running and of a launching pod, and a handover between them."""
    authority = PodAuthority(Path("manager/cluster"))
    bundle = authority.issue("running")
    authority.confirm("running")
    authority.issue("launching")
    operator = OperatorState(
        camera="door", operator="id", name="count", state={"total": 3}, apps=("cells",)
    )
    states = StateBundle(states=[operator], cameras=["door"], taken_ns=5, boot="boot")
    journal = HandoverJournal(Path("manager/handovers"))
    journal.record("cells/door", "launching", states)
    return {"bundle": bundle.decode(), "handovers": journal.open}


def portal() -> dict[str, Any]:
    """Edited and deleted cameras, accounts, owners, map tiles, and finished and deleted jobs."""
    with run_portal(Path("portal").resolve(), "127.0.0.1:0") as (parts, url):
        client = httpx.Client(base_url=url, timeout=PATIENCE, trust_env=False)

        def call(method: str, path: str, **more: Any) -> httpx.Response:
            answer = client.request(method, f"/api/{path}", **more)
            assert answer.is_success, answer.text
            return answer

        invitation = parts.accounts.add("root", "admin")
        call("POST", "invitation", json={"invitation": invitation, "password": PASSWORD})
        token = call("POST", "token", json={}).json()["token"]
        scene = "file:../../../door.mp4?loop=1"  # from the folder of a job
        listed = (
            f"id,name,url,lat,lon,tags\n1,Süd 門,{scene},48.1,11.5,a;b\n2,Yard,{scene},-3,7,b\n"
        )
        call("POST", "imports?source=town&store=1", content=listed.encode())
        call("POST", "users", json={"name": "guard", "role": "runner"})
        guard = next(u["id"] for u in call("GET", "users").json()["users"] if u["name"] == "guard")
        call("POST", f"users/{guard}", json={"role": "runner", "tag": "a", "most_cameras": 3})
        job = {"program": "motion_estimation", "cameras": [1], "fps": 2, "seconds": 3}
        number = call("POST", "jobs", json=job).json()["id"]
        wait_for(lambda: call("GET", f"jobs/{number}").json()["ended"], every=0.5)
        assert not call("GET", f"jobs/{number}").json()["reason"]
        call("POST", "cameras/2", json={"name": "Back yard"})
        call("POST", "imports?source=fair&store=1", content=f"id,name,url\n1,Tent,{scene}\n")
        for camera in (3, 1):
            later = call("POST", "jobs", json=job | {"cameras": [camera], "seconds": 1}).json()[
                "id"
            ]
            wait_for(lambda later=later: call("GET", f"jobs/{later}").json()["ended"], every=0.5)
        call("DELETE", f"jobs/{later}")
        params = {"model": "cells", "classes": ["bright"], "lines": {"Süd": [[0.5, 0], [0.5, 1]]}}
        watch = job | {"program": "watch", "seconds": 1, "params": params}
        with_params = call("POST", "jobs", json=watch).json()["id"]
        wait_for(lambda: call("GET", f"jobs/{with_params}").json()["ended"], every=0.5)
        call("DELETE", "cameras/3")
        tiles = {"url": "https://tiles.example/{z}/{x}/{y}.png", "attribution": "Example"}
        call("POST", "tiles", json=tiles)
        with zipfile.ZipFile(
            io.BytesIO(call("GET", f"jobs/{number}/pictures.zip").content)
        ) as zipped:
            images = {n: hashlib.sha256(zipped.read(n)).hexdigest() for n in zipped.namelist()}
        cameras = call("GET", "cameras").json()["cameras"]
        stable = ("id", "name", "lat", "lon", "tags")
        return {
            "now": time.time(),
            "password": PASSWORD,
            "token": token,
            "cameras": [{key: camera[key] for key in stable} for camera in cameras],
            "users": call("GET", "users").json(),
            "jobs": call("GET", "jobs").json(),
            "results": lines(call("GET", f"jobs/{number}/results.jsonl").text),
            "images": images,
            "list": listed,
            "owners": call("GET", "owners").json(),
            "tiles": tiles,
        }


def renamed_camera() -> dict[str, Any]:
    """The mark of a shared camera's folder, with the name that it had before."""
    folder = Path("renamed")
    folder.mkdir()
    mark_as_shared(folder, "door", ("editor",))
    return {"sharing": mark_as_shared(folder, "gate", ("standby",))}


def notifications() -> dict[str, Any]:
    """A crossing that one of its recipients has received, and a summary without an answer."""
    crossing = Notification(
        rule="phone",
        node="cam1",
        time=datetime.fromisoformat("2026-12-17T15:00:00+02:00"),
        event="crossed",
        camera="door",
        title="Süd door",
        message="Cat crossed gate",
        label="cat",
        line="gate",
        direction="in",
        track_id=7,
    )
    summary = msgspec.structs.replace(crossing, id="summary", earlier=6)
    unsent = [Unsent(crossing, frozenset({"recipient"})), Unsent(summary, frozenset(), 2)]
    BacklogFile(Path("state")).save(unsent)
    return {"unsent": [one._asdict() for one in BacklogFile(Path("state")).unsent]}


def record_cameras() -> None:
    """Records a ring of an odd size over a restart of its writer, and two corrected files."""
    ring = f"archive-{secrets.token_hex(6)}"
    Path("recording.toml").write_text(RECORDING_NODE.format(ring=ring))
    with start_node("recording.toml") as running:
        feeds = running.node.pipeline_manager.feeds
        feed = wait_for(lambda: feeds.get("raw"))
        for numbers in (range(4), range(4, 8)):
            writer = RingWriter(ring, slot_bytes=1 << 13, slots=3)
            for number in numbers:
                image = np.full((47, 63), 30, np.uint8)
                image[: 16 + 31 * (number % 2), : 16 + 47 * (number // 4)] = 230
                times = time.monotonic_ns(), time.time_ns()
                writer.publish(image, FrameProperties(63, 47, PixelFormat.GRAY, 63, *times))
                wait_for_analysis(running.node, feed, number + 1)
            writer.close(unlink=bool(numbers.start))
        wait_for(lambda: min(feeds[name].frames for name in ("rotated", "widened")) >= 10)


def recordings() -> dict[str, Any]:
    """Video of a raw camera and with ``rotate`` and ``aspect``, and a note of the time zone."""
    began = time.time()
    record_cameras()

    span = ["--from", moment(began - 60), "--to", moment(time.time() + 60)]
    found: dict[str, Any] = {"span": span, "time_zone": "Europe/Athens"}
    for camera in ("raw", "rotated", "widened"):
        where = ("--history", "recordings/history", "--camera", camera, "--config", "name.toml")
        edgesdk("run", "applications.py:corners", *span, *where, "--out", f"{camera}.jsonl")
        keys = ("incarnation", "sequence", "state", "width", "height", "outputs")
        found[camera] = [
            {key: record[key] for key in keys} | {"utc_ns": record["captured"]["utc_ns"]}
            for record in lines(Path(f"{camera}.jsonl").read_text())
        ]

    shutil.rmtree("recordings/state")  # it has this machine's paths
    note = HistoryNote("recordings/history", [], time_zone=found["time_zone"])
    leave_note(load_config("recording.toml"), note)
    return found


def corrections() -> dict[str, Any]:
    """Marks, two applied updates and an undone one, and a report that awaits confirmation."""
    Path("yard").mkdir()
    yard = Yard(Path("yard").resolve())
    for minute, kind in enumerate((CAR, POSTER, POSTER, PERSON, PERSON)):
        yard.record(minute, kind)

    yard.mark(0, CAR, "missing", "car")
    yard.adapt("--yes")
    yard.mark(3, PERSON, "wrong", "person", correct_label="dog")
    yard.adapt("--yes")
    yard.mark(1, POSTER, "wrong", "person")
    yard.adapt("--yes")
    yard.adapt("--undo")
    assert yard.adapt()["outcome"] == "unconfirmed"
    assert yard.head().examples.classes
    assert yard.head().examples.false_objects

    marks = marks_of(Archive(Path("yard/history")), "yard", 0, 2**62)
    report = read_report(yard.state, "yard")
    assert report.report.changes
    (model,) = score_heads.read_heads(yard.state, "yard").values()
    return {
        "marks": marks,
        "mark_ids": [[mark_id(mark), event_id(mark)] for mark in marks],
        "heads": json.loads(score_heads.merge_heads(yard.state, "yard", b"{}")),
        "report": report,
        "digests": [head.digest for head in (*model.accepted, report.proposal)],
    }


def former_doors() -> dict[str, Any]:
    """The editor's place after its door was replaced by another line."""
    shutil.copy("shared/editor/state/places.sqlite", "former-doors.sqlite")
    Path("moved.toml").write_text(PLACE_NODE.replace('"gate"', '"side"'))
    with closing(PlaceStore(Path("former-doors.sqlite"))) as store:
        estimator = OccupancyEstimator(store, "editor")
        an_hour_later_us = time.time_ns() // 1000 + 3600 * 10**6
        estimator.define(definitions_of(load_config("moved.toml"), "editor"), an_hour_later_us)
        assert len(estimator.counters) == 2
        with store.transaction():
            return {"counters": estimator.counters, "former": list(store.former_definitions())}


def small_frames() -> dict[str, Any]:
    """Video as a firmware's, with a small frame beside every second of its frames."""
    shutil.copytree("recordings/history/widened", "firmware/door")
    archive = Archive(Path("firmware"))
    writer = ValueWriter(archive.root.joinpath)
    for sequence, row in enumerate(archive.video_rows("door", 0, 2**62)[::2]):
        times = int(row["mono_ns"]) + 10**6, int(row["utc_ns"]) + 10**6
        writer.keep_frame("door", FrameInfo(sequence, 7, *times, 32, 16))
    writer.close(PATIENCE)

    rows = archive.frame_rows("door", 0, 2**62)
    assert set(rows["width"]) == {32}
    fields = ("incarnation", "sequence", "utc_ns", "mono_ns", "width", "file_ms", "file_us")
    return {field: rows[field].tolist() for field in fields}


def search_vectors() -> dict[str, Any]:
    """A made-up vector of a track, in an hour that is completely indexed."""
    archive = Archive(Path("firmware"))
    hour, frames = next(archive.indexes("door", 0, 2**62))
    frames_bytes = (hour.folder / "frames").stat().st_size
    track = new_row(
        RowState.INDEXED, key=5, start_us=6, label=7, video_ms=frames["file_ms"][0], vector=-3
    )
    append_rows(hour.folder, np.concatenate([track, new_row(RowState.COMPLETE, key=frames_bytes)]))

    rows = read_vectors(hour.folder).rows
    assert len(rows) == 2
    columns = {field: rows[field].tolist() for field in rows.dtype.names}
    return {"hour": str(hour.folder), "columns": columns}


def mount() -> dict[str, Any]:
    """The note and the witness of a history on a made-up network share."""
    Path("mounted/history").mkdir(parents=True)
    guard = MountGuard(Path("mounted/history"), Path("mounted/note.json"))
    guard._write_note(
        MountedFolder("mounted/history", "/mnt/nas", "//nas/video", "cifs", "/history")
    )
    return {"share": guard.network_share}


def backlog() -> dict[str, Any]:
    """Results that wait for the history's disk."""
    outbox = Outbox(OutboxLimits())
    records = lines(Path("live.jsonl").read_text())[:3]
    route = "door/2026-12-17/15/cells.jsonl"
    for record in records:
        outbox.put(record["id"], route, msgspec.json.encode(record))
    save_backlog(outbox, Path("backlog.json"))
    return {"entries": [[record["id"], route, record] for record in records]}


def camera_logins() -> dict[str, Any]:
    """A camera that has used Digest, and whose TLS key is that of the standby's certificate."""
    uri = "rtsps://ann:word@camera.invalid/main"
    pem = Path("shared/authority/standby.bundle").read_bytes()
    pinned, other = (one.public_bytes(Encoding.DER) for one in load_pem_x509_certificates(pem)[:2])
    trust = trust_of(with_trust_file(parse_source(uri), Path("state")))
    trust.note_certificate(pinned, "")
    trust.note_digest(is_accepted=True)
    return {"uri": uri, "pinned": pinned.hex(), "other": other.hex()}


def taken_address() -> dict[str, Any]:
    """A camera whose address another has. Nothing connects to it."""
    uri = "rtsp://192.0.2.7/main"
    source = with_trust_file(parse_source(uri), Path("state"))
    source = msgspec.structs.replace(source, onvif_id="door")
    moved = MovedCameras()
    moved.locate(source)
    (check,) = moved._checks.values()
    check.wrong_id = "yard"
    assert moved.locate(source) is None
    return {"uri": uri, "onvif_id": source.onvif_id}


def usb_port() -> dict[str, Any]:
    """A USB camera's port and identity, from a mock of udev's links."""
    device, file = "/dev/video63", "state/cameras/door.port.json"
    link = "/dev/v4l/by-path/pci-0000:00:14.0-usb-0:2:1.0-video-index0"
    identity = "/dev/v4l/by-id/usb-Acme_Webcam_1234-video-index0"
    source = msgspec.structs.replace(parse_source(f"v4l2:{device}"), trust_file=file)
    with (
        mock.patch.object(ports, "usb_links", return_value={device: link}),
        mock.patch.object(ports, "_identities", return_value={link: identity}),
    ):
        assert ports.CameraPort("door", source).locate().location == link
    return {"device": device, "file": file, "link": link, "identity": identity}


def tallies() -> dict[str, Any]:
    crossings = [TrueCrossing(1500, "Süd gate", "in", "person")]
    tally = CrossingTally(
        camera="door", lines=["Süd gate"], watched=[(1000, 9000)], crossings=crossings
    )
    return {"first": TallyStore(Path("state/tallies")).save("first", tally)}


def late_clock() -> dict[str, Any]:
    """A board whose clock was ten days behind for its first two hours, and has run for three days
    since. It gives the ages of an hour with a wrong date, and of one with a right date."""
    Path("board").mkdir()
    housekeeper = Housekeeper(
        CameraFolders(Path("history"), "", "cam1", NO_RETENTION), Path("board")
    )
    for hour in range(75):
        error_ns = -10 * DAY if hour <= 2 else 0
        housekeeper.observe_clock(10**18 + hour * HOUR + error_ns, hour * HOUR)
    begins = (10**18 - 10 * DAY, 10**18 + 5 * HOUR)
    return {"ages": [[at, housekeeper._clock.age_ns(at, at + HOUR)] for at in begins]}


def pack(archive: Path, forbidden: list[str]) -> None:
    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # A job's process.json has the boot id of this machine.
        if member.name.endswith(("lock", "log.txt", "process.json")):
            return None
        if Path(member.name).name.startswith("history-mount-"):  # it has this machine's paths
            return None
        data = Path(member.name).read_bytes() if member.isfile() else b""
        assert not [text for text in forbidden if text.encode() in data], member.name
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return member

    stores = (
        *("history", "agent/history-owner", "state", "manager", "portal", "watch", "watch.toml"),
        *("shared/authority/standby.bundle", "shared/editor/history", "shared/standby/history"),
        *("shared/standby/state/site", "shared/standby/state/totals"),
        *("renamed", "recordings", "yard/history", "yard/state/heads", "list", "list.toml"),
        *("shared/editor/state/places.sqlite", "shared/editor/state/history-owner", "place.toml"),
        *map(str, Path("shared/editor/state").glob("presence-*.json")),
        *("lists", "lists.toml", "former-doors.sqlite", "moved.toml"),
        *("firmware", "mounted", "backlog.json", "board"),
    )
    with tarfile.open(archive, "w:gz") as out:
        for name in (*stores, "applications.py", "cells.onnx", "cells.toml", "expected.json"):
            out.add(name, filter=anonymous)


def main(archive: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(XDG_STATE_HOME=f"{folder}/home", XDG_CACHE_HOME=f"{folder}/cache")
        Path("name.toml").write_text('schema = 1\n[node]\nname = "cam1"\n')
        parts = (
            history, ownership, parameters, outboxes, node_state, history_clock, travel_times, pool,
            programs, roster, shared_cameras, copied_counts, takeover, problems, silences,
            web_accounts, home_assistant, kubernetes, portal, renamed_camera, notifications,
            recordings, corrections, model_list, places, presence, chosen_lists, former_doors,
            small_frames, search_vectors, mount, backlog, camera_logins, taken_address, usb_port,
            tallies, late_clock,
        )  # fmt: skip
        expected = {part.__name__: part() for part in parts}
        Path("expected.json").write_bytes(msgspec.json.encode(expected))
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        pack(archive, [folder, boot_id, sys.prefix, f"{Path.home()}/", f'"{socket.gethostname()}'])


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
