"""A node reports the work that does not get done, and is silent about work that is not due."""

import math
from contextlib import closing
from types import SimpleNamespace

import pytest

from edgesdk.capture import CameraState, CameraStatus
from edgesdk.capture.source import parse_source
from edgesdk.cluster.offload.client import OffloadCounts
from edgesdk.cluster.transport.call import GroupCall
from edgesdk.cluster.transport.connection import HandshakeLost
from edgesdk.cluster.transport.dialer import DialFailure
from edgesdk.errors import PeerError
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.store.values import ValueWriter
from edgesdk.integrations.problems import camera_problems
from edgesdk.node.diagnostics.outcome_monitor import OutcomeMonitor
from edgesdk.node.diagnostics.outcomes import STEP_S, Duty, Links, Offloads, Work
from edgesdk.runtime.accounting.ledger import LedgerCounts
from edgesdk.support.problems import NodeProblem
from edgesdk.support.snapshot import CameraView, NodeSnapshot
from tests.waiting import wait_for

PROBLEM = NodeProblem("unanalysed", "door", "mend it")


def verdicts(seconds, due, done, **options):
    """Returns the verdict after each step. *due* and *done* return the counters at a time."""
    duty = Duty(Work(PROBLEM, due(0), done(0), **options))
    found = []
    for step in range(1, int(seconds / STEP_S) + 1):
        duty.update(Work(PROBLEM, due(step * STEP_S), done(step * STEP_S), **options))
        found.append(duty.is_neglected)
    return found


def every(period_s):
    return lambda time_s: math.floor(time_s / period_s)


@pytest.mark.parametrize(
    ("due", "done", "period_s"),
    [
        (every(0.1), every(0.2), 0.2),
        (every(0.1), every(3600), 3600),  # sampled once an hour
        (every(0.03), every(4.5), 0.0),  # only keyframes
        (every(600), every(600), 0.2),  # a client that seldom sends
        (every(600), lambda time_s: every(600)(time_s - 5), 0.2),  # its result comes a step later
        (lambda time_s: 7, lambda time_s: 0, 0.2),  # no frames
        (every(0.1), lambda time_s: int(time_s // 90) * 50, 0.2),  # short overloads
        (every(0.1), lambda time_s: int(time_s % 70), 0.2),  # reloads reset the counter
    ],
)
def test_work_that_is_done_or_not_due_is_no_problem(due, done, period_s):
    assert not any(verdicts(4 * 3600, due, done, period_s=period_s))


@pytest.mark.parametrize("fps", [1, 5, 10, 30])
@pytest.mark.parametrize("clock_rate", [1e-9, 1e-3])
def test_a_sampler_with_wrong_timestamps_is_one_lasting_problem(fps, clock_rate):
    found = verdicts(3600, every(0.03), every(1 / fps / clock_rate), period_s=1 / fps)
    assert not any(found[:11])
    assert all(found[35:])
    assert found == sorted(found)


def test_a_problem_begins_after_two_minutes_and_ends_with_its_cause():
    found = verdicts(320, every(0.1), lambda time_s: int(max(0, time_s - 300)))
    assert found == [False] * 11 + [True] * 19 + [False] * 2


def test_a_single_frame_after_a_start_proves_nothing():
    stuck = Duty(Work(PROBLEM, 0, 0))
    working = Duty(Work(PROBLEM, 0, 0))
    for step in range(1, 20):
        stuck.update(Work(PROBLEM, 100 * step, 1))
        working.update(Work(PROBLEM, 100 * step, 50 * step))
        assert stuck.is_doubtful or stuck.is_neglected
        assert not working.is_doubtful


def link_verdicts(steps):
    links = Links()
    totals = Offloads()
    found = []
    for step in steps:
        totals = Offloads(*map(sum, zip(totals, step, strict=True)))
        links.update({"peer": totals})
        found.append(bool(links.failing()))
    return found


@pytest.mark.parametrize(
    "steps",
    [
        [Offloads(failed=40)] * 30,  # a busy peer
        [Offloads(answered=10, lost=15)] * 30,  # a slow link
        [Offloads(lost=9), Offloads(lost=3), Offloads(), *[Offloads(answered=9)] * 3] * 5,
        [Offloads(lost_handshakes=1), *[Offloads()] * 30],
    ],
)
def test_a_busy_peer_a_slow_link_and_an_outage_are_no_fault_of_the_network(steps):
    assert not any(link_verdicts(steps))


def test_a_failing_link_stays_a_problem_until_it_works():
    lost = Offloads(lost=4)
    steps = [lost, lost, lost, *[Offloads()] * 20, Offloads(answered=1), lost]
    found = link_verdicts([*steps, *[Offloads(answered=40)] * 3])
    assert found == [False] * 2 + [True] * 25 + [False]


class MockNode:
    """Has one recorded camera, whose counters advance with each check of its monitor."""

    def __init__(self, folder):
        self.counts = LedgerCounts()
        self.frames = 0
        self.recorded = 0
        self.disk_problems = []
        self.dials = []
        self.values = ValueWriter(lambda camera: folder, live=False)

        stream = SimpleNamespace(channel=SimpleNamespace(counts=self.counts))
        graph = SimpleNamespace(sampled_fps={"watch": 5.0}, camera_detector=None)
        pipeline = SimpleNamespace(lossless=False, result_streams={"watch": stream}, graph=graph)
        feed = SimpleNamespace(name="door", done=False, is_idle=False, pipeline=pipeline)
        sink = SimpleNamespace(stats=lambda: SimpleNamespace(delivered=self.counts.ok))
        history = SimpleNamespace(has_room=True, values=self.values, sink=sink)
        self.feeds = {"door": feed}
        self.inference = SimpleNamespace(history=history)
        self.spec = SimpleNamespace(
            cameras={"door": SimpleNamespace(keep=1)},
            sources={"door": parse_source("rtsp://127.0.0.1/door")},
        )
        self.supervisor = self.pipeline_manager = SimpleNamespace(status=self._status)
        self.host = SimpleNamespace(problems=lambda: self.disk_problems)
        self.analysis_rates = SimpleNamespace(blames_network=False)

        transport = SimpleNamespace(failures=lambda: self.dials)
        offloads = SimpleNamespace(counts=None)
        member = SimpleNamespace(peers=list, transport=transport, offload_client=offloads)
        self.monitor = OutcomeMonitor(self, member)

    def _status(self, camera):
        return CameraStatus(state=CameraState.STREAMING, frames=self.frames, recorded=self.recorded)

    def run(self, steps, *, analyses=True, records=True):
        for _ in range(steps):
            self.frames += 100
            self.counts.ok += 50 * analyses
            self.recorded += 100 * records
            self.monitor._check()
        return [problem.text for problem in self.monitor.problems()]


@pytest.fixture
def node(tmp_path):
    node = MockNode(tmp_path / "door")
    with closing(node.values):
        yield node


def test_each_duty_of_a_camera_is_judged(node):
    assert node.monitor.doubtful_cameras() == {"door"}
    assert node.run(20) == []
    assert node.monitor.doubtful_cameras() == set()

    (text,) = node.run(13, analyses=False)
    assert "application watch has analysed hardly any" in text
    (text,) = node.run(13, records=False)
    assert "lacks its recent video" in text
    assert node.run(1) == []


def test_values_that_cannot_be_stored_are_reported_unless_the_disk_is(node, tmp_path):
    (tmp_path / "door").touch()
    node.values.keep_gate("door", "gate", FrameInfo(1, 1, 1, 1, 1, 1), True)
    wait_for(lambda: node.values.lost)
    (text,) = node.run(14)
    assert "lacks its recent model outputs" in text

    node.disk_problems = [NodeProblem("disk", "history", "mend it")]
    assert node.run(14, records=False) == []


def test_lost_handshakes_name_the_network_until_the_host_is_gone(node, monkeypatch):
    monkeypatch.setattr("time.monotonic_ns", lambda: 0)
    address = ("127.0.0.2", 7440)
    for count in (1, 2):
        node.dials = [DialFailure(address, HandshakeLost("", cause="silent"), 0, True, count)]
        texts = node.run(1)
    assert "MTU" in texts[0]
    assert "firewall" in texts[0]
    assert node.analysis_rates.blames_network

    node.dials = [DialFailure(address, PeerError("", cause="not listening"), 0, True)]
    assert node.run(1) == []
    assert not node.analysis_rates.blames_network


def test_a_camera_has_one_alarm_with_its_gravest_listed_problem():
    listed = (
        NodeProblem("unrecorded", "door", "not recorded"),
        NodeProblem("unanalysed", "door", "not analysed"),
        NodeProblem("application", "yard", "an application that has a camera's name"),
    )
    now = NodeSnapshot(name="pi", version="1", seconds=1, ready=True, reported=listed)
    problems = camera_problems(now, [("watch", "door")], ["door", "yard"], {})
    assert problems == {"door": "not analysed", "yard": ""}


def test_a_file_that_was_read_to_its_end_raises_no_alarm():
    cameras = {
        "clip": CameraView(state="ended", uri="", reason="end of file"),
        "broken": CameraView(state="ended", uri="", reason="not a video"),
    }
    now = NodeSnapshot(name="pi", version="1", seconds=1, ready=True, cameras=cameras)
    problems = camera_problems(now, [("watch", "clip"), ("watch", "broken")], ["clip"], {})
    assert problems == {"clip": "", "broken": "ended (not a video)"}


def test_a_failing_link_is_probed_until_it_works_without_offloads(node):
    counts = OffloadCounts()
    is_repaired = []

    def request(peer, verb, body, seconds):
        if len(body) > 9000 and not is_repaired:
            raise PeerError("no answer", cause="silent")

    member = node.monitor._member
    member.offload_client.counts = counts
    member.peers = lambda: [SimpleNamespace(node_id="attic", number=2, address=("127.0.0.1", 1))]
    member.request = request
    with closing(node.monitor):
        for _ in range(3):
            counts.lost[2] += 5
            node.run(1)
        assert "offloading to attic" in node.run(20)[0]
        is_repaired.append(True)
        wait_for(lambda: not node.run(1))


@pytest.mark.parametrize(
    ("missing_bytes", "waited_ms", "has_arrived"),
    [(0, 500, True), (2000, 10, True), (2000, 500, False), (16_000, 10, False)],
)
def test_a_small_group_that_stays_unacknowledged_is_lost(missing_bytes, waited_ms, has_arrived):
    call = GroupCall("attic", b"", None, [bytes(missing_bytes)], 0, done=print, cancelled=print)
    call.written(missing_bytes, lambda: 0)
    assert call.has_arrived(call.handed_ns + waited_ms * 10**6) == has_arrived
