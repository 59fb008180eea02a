"""Real nodes share a run of ``watch`` over recordings. Only the detector is a mock."""

import json
import os
import sqlite3
import threading
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from edgesdk import start_node
from edgesdk.cli.display import peer_lines
from edgesdk.cli.replay import Span
from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import parse_config
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.replay import segment_offload, segment_server, segment_uploads
from edgesdk.history.replay.configured import configured_applications
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.segment_applications import prepared_plan
from edgesdk.history.replay.segment_messages import FillRequest, SegmentStep, SharedApplication
from edgesdk.history.store.archive import Archive
from edgesdk.models.score_head import ScoreHead
from edgesdk.node.recount.peer_recordings import recorded_elsewhere
from edgesdk.node.reprocessing import SharedRun
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, write_heads
from edgesdk.support.listen import free_port
from tests.history.corrections.yard import PERSON, image_of, mock_yolox
from tests.history.scenes import record
from tests.history.stored import SECOND
from tests.history.web_nodes import START
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

FILES = 3
RECORDER = """history = { path = "history", free = "0%" }
cameras.yard = { uri = "synthetic:?width=64&height=64&fps=0.02", keep = "30d" }
apps.yard.app = "edgesdk.programs:watch"
apps.yard.params = { model = "./mock.toml", lines = { gate = [[0.5, 0], [0.5, 1]] } }"""


class Site(ExitStack):
    """A recorder, and a peer that has no application and no model."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.nodes = {}
        self.span = Span(Archive(folder / "history"), START, START + 600 * SECOND)
        self.videos = []
        for number in range(FILES):
            start_ns = START + 8 * number * SECOND
            self.videos.append(record(folder / "history/yard", start_ns, 8, draw=self._draw))
        self.values = self.videos[0].with_name("values.sqlite")
        mock_yolox(folder)

    @staticmethod
    def _draw(number):
        return image_of([PERSON] if number < 40 else [], number)

    def start(self):
        authority = Authority.create(self.folder / "site")
        seeds = []
        for name, tables in (("recorder", RECORDER.replace("./", f"{self.folder}/")), ("peer", "")):
            authority.add(name)
            address = f"127.0.0.1:{free_port()}"
            text = f"""{tables}
                node = {{ name = "{name}", state = "{name}", cache = "{name}/cache" }}
                [cluster]
                bundle = "site/{name}.bundle"
                listen = "{address}"
                seeds = {seeds}
                discovery = false"""
            self.nodes[name] = self.enter_context(
                start_node(parse_config(text, directory=self.folder))
            )
            seeds.append(address)
        self.config = self.nodes["recorder"].node.config
        wait_for(
            lambda: all(running.node.inference.member.peers() for running in self.nodes.values())
        )

    def run(self, change=lambda app: app, until=None):
        """Returns the results and the peer's share. The local run starts when the peer has ended
        or failed, so that its share does not depend on the machine's speed."""
        apps = [change(app) for app in configured_applications(self.config, self.span, [])]
        out = self.folder / "results.jsonl"
        out.unlink(missing_ok=True)
        earlier_threads = set(threading.enumerate())

        def has_peer_ended():
            threads = set(threading.enumerate()) - earlier_threads
            has_failed = any(any(helpers.problems.values()) for helpers in shared_run.helpers)
            return has_failed or all(thread.name != "helper" for thread in threads)

        with replay_node(self.span.archive, apps, [], *self.span[1:], out=out) as node:
            shared_run = SharedRun(node)
            shared_run.enlist(self.config)
            wait_for(until or has_peer_ended)
            with node:
                assert node.wait(PATIENCE)
            (share,) = shared_run.close()

        results = [json.loads(line) for line in out.read_text().splitlines()]
        assert {result["state"] for result in results} == {"ok"}
        line = results[-1]["outputs"]["gate"]
        assert line["in"] + line["out"] == FILES
        return results, share


@pytest.fixture(scope="module")
def running_site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        site.start()
        yield site


@pytest.fixture
def site(running_site):
    for file in running_site.values.parent.glob("values.sqlite*"):
        file.unlink()
    return running_site


def test_a_bare_peer_runs_parameters_a_rate_and_the_cameras_head(site):
    (card,) = site.nodes["recorder"].node.model_cards()
    head = ScoreHead(seen_ns=1, mean=(0.0,) * 400, spread=(1.0,) * 400, weights={})
    write_heads(
        site.folder / "recorder", "yard", card.digest, AdaptedModel(name=card.name).accept(head)
    )

    results, share = site.run(lambda app: app.with_params(score=0.4).at_rate(10))
    assert peer_lines([share]) == [
        "other nodes processed 160 frames",
        "node peer: 160 frames (67%)",
    ]
    (provenance,) = results[-1]["provenance"]
    assert provenance["executed_on"].startswith("peer/")
    assert provenance["card"] == f"{card.name}+{head.digest}"


def test_a_peer_follows_the_stored_gate_decisions(site):
    results, _ = site.run()
    assert len(results) < 120
    with closing(sqlite3.connect(site.values)) as database, database:
        database.execute("UPDATE gates SET passed = 1")

    results, share = site.run(lambda app: app.with_params(regions="frame"))
    assert (len(results), share.frames) == (120, 80)


def test_frames_that_the_peer_cannot_decode_stay_undone(site):
    video = site.videos[-1].read_bytes()
    try:
        site.videos[-1].write_bytes(video[: len(video) * 3 // 4])
        assert 60 < site.run()[1].frames < 80
    finally:
        site.videos[-1].write_bytes(video)


def test_the_running_nodes_frames_setting_keeps_the_video(site):
    cameras = {"yard": replace(site.config.cameras["yard"], frames="node")}
    site.nodes["recorder"].reload(replace(site.config, cameras=cameras))
    try:
        _, share = site.run()
    finally:
        site.nodes["recorder"].reload(site.config)
    assert peer_lines([share]) == ['node peer did not help: camera yard has frames = "node"']


def test_a_hanging_peer_is_not_awaited_and_its_segments_are_cancelled(site, monkeypatch):
    stop_conditions = []

    def mock_hang(node, plan, request, selection, must_stop):
        stop_conditions.append(must_stop)
        wait_for(must_stop)
        raise UsageError("stopped")

    monkeypatch.setattr(segment_server, "process_segment", mock_hang)
    _, share = site.run(until=lambda: stop_conditions)
    assert share.frames == 0
    wait_for(stop_conditions[0])


def test_segments_are_cut_by_bytes(tmp_path):
    for number in range(20):
        os.truncate(record(tmp_path / "yard", START + 9 * number * SECOND, 1), 30 << 20)
    rows = Archive(tmp_path).frame_rows("yard", START, 1 << 62)
    rows["decode"] = True
    rows.tofile(tmp_path / "selection")
    file_counts = []

    def mock_peer(node, request):
        file_counts.append(len(request["files"]))
        return {"done": len(rows)}

    helpers = segment_offload.Helpers(
        tmp_path / "yard",
        tmp_path / "selection",
        "",
        [],
        nodes=["mock"],
        ask=mock_peer,
        local_progress=lambda: -1,
    )
    wait_for(lambda: helpers.frames_done == len(rows))
    assert max(file_counts) == 2


def test_a_peer_runs_no_other_code_and_opens_no_named_model(site):
    marker = site.folder / "has run"
    (site.folder / "other.py").write_text(f"open({str(marker)!r}, 'w')")
    params = json.dumps({"model": str(site.folder / "mock.toml")})
    for shared, reason in (
        (SharedApplication(f"{site.folder}/other.py:app"), "not among its applications"),
        (SharedApplication("edgesdk.programs:watch", params), "does not identify"),
    ):
        request = FillRequest("", "yard", [], b"", 0, {}, [shared])
        with ApplicationWorkers() as workers, pytest.raises(UsageError, match=reason):
            prepared_plan(site.nodes["peer"].node, request, workers)
    assert not marker.exists()


def test_uploads_are_bounded_nameless_and_expire(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_uploads, "_MAX_BYTES", 10)
    monkeypatch.setattr(segment_uploads, "_EXPIRY_S", 60)
    uploads = segment_uploads.SegmentUploads()
    uploads.append(SegmentStep("a", "append", "video", b"12345678"), tmp_path / "cache")
    with pytest.raises(HistoryError, match="too much video"):
        uploads.append(SegmentStep("b", "append", "video", b"123"), tmp_path / "cache")
    assert not list((tmp_path / "cache").iterdir())

    monkeypatch.setattr(segment_uploads, "_EXPIRY_S", 0.01)
    abandoned = segment_uploads.SegmentUploads()
    abandoned.append(SegmentStep("a", "append", "video", b"1"), tmp_path)
    wait_for(lambda: not abandoned._uploads)
    uploads.discard("a")


def test_a_node_learns_what_its_peer_has_recorded(site):
    span = START // 1000, site.span.end_ns // 1000
    recorded = recorded_elsewhere(site.nodes["peer"].node.config, span)
    assert recorded == {"yard": {"recorder": [(span[0], span[0] + 23_900_000)]}}
