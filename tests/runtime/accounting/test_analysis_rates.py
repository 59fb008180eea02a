"""A node that analyses a camera at well under its rate says so everywhere, with the cause."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter

import httpx
import pytest
from rich.console import Console

import edgesdk as edge
from edgesdk.capture.readers.synthetic import read_index
from edgesdk.cli.top import read_pool
from edgesdk.cluster.status import stream_statuses
from edgesdk.integrations.home_assistant.entities import home_assistant_state
from edgesdk.node.web import WebServer
from edgesdk.runtime import Node
from edgesdk.runtime.accounting import analysis_rates
from edgesdk.runtime.accounting.analysis_rates import judge
from tests.capture.live_camera import FPS, SECOND, LiveCamera
from tests.runtime.mock_node import MockNode
from tests.waiting import PATIENCE, wait_for


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ({"ok": 45, "deadline": 5}, None),
        ({"held": 48, "deadline": 2}, None),
        ({"ok": 10, "shutdown": 40}, None),
        ({"held": 5, "decoding": 45}, ("decoding", 0.5)),
        ({"ok": 10, "deadline": 25, "decoding": 15}, ("decoding", 1.0)),
        ({"ok": 10, "late": 20, "queue": 20}, ("inference", 1.0)),
        ({"held": 40, "deadline": 10}, ("inference", 0.0)),
        ({"ok": 20, "backlog": 30}, ("operators", 2.0)),
        ({"ok": 20, "overrun": 30}, ("overrun", 2.0)),
        ({"failed": 50}, ("failures", 0.0)),
        ({"ok": 20, "damaged": 30}, ("damage", 2.0)),
    ],
)
def test_the_verdict_names_the_largest_loss(outcomes, expected):
    problem = judge(Counter(outcomes), 5.0, was_slow=False)
    assert (problem and (problem.cause, problem.fps)) == expected


def test_a_warning_stays_until_the_rate_has_clearly_recovered():
    outcomes = Counter(ok=40, queue=10)
    assert judge(outcomes, 5.0, was_slow=True)
    assert not judge(outcomes, 5.0, was_slow=False)


def sampling(name, fps):
    @edge.app(name=name)
    def application(camera):
        return (camera.sample(fps=fps) if fps else camera).detect("any")

    return application


def test_undecoded_frames_count_as_dropped_only_where_they_were_needed():
    node = MockNode([sampling("every", 0), sampling("five", 5), sampling("rare", 0.1)])
    node.pipeline.count_shed(49, 100 * SECOND, 102 * SECOND)

    dropped = {}
    for app, stream in node.pipeline.result_streams.items():
        assert stream.channel.counts.captured == 49
        assert stream.channel.counts.balanced()
        dropped[app] = stream.channel.dropped_by_reason["decoding"]
    assert dropped == {"every": 49, "five": 9, "rare": 0}


@edge.operator(version=1)
def index(frame) -> edge.Measurement:
    return edge.Measurement("index", {"index": read_index(frame)})


@edge.app(deadline="1s")
def numbers(camera):
    return {"index": camera.apply(index)}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["video.ts", "mjpeg", "live.m3u8"])
@pytest.mark.realtime
def test_after_a_pause_results_have_true_times_and_the_loss_is_reported(path, monkeypatch):
    monkeypatch.setattr(analysis_rates, "_WINDOW_NS", 2 * SECOND)
    monkeypatch.setattr(analysis_rates, "_SLOW_SHARE", 1.0)
    camera = LiveCamera()
    records = []
    with (
        camera.serving() as url,
        Node(
            [numbers], {"door": f"{url}/{path}?edge.timeout=30s"}, on_result=records.append
        ) as node,
    ):
        channel = node.result_streams["numbers", "door"].channel
        wait_for(lambda: channel.counts.ok > FPS, "results")
        worker = node.feeds["door"].status.pid
        os.kill(worker, signal.SIGSTOP)
        time.sleep(5)
        os.kill(worker, signal.SIGCONT)
        resumed_ns = time.monotonic_ns()

        def slow_snapshot():
            snapshot = node.snapshot()
            return snapshot.slow_analyses() and snapshot

        snapshot = wait_for(slow_snapshot, "the warning")
        wait_for(lambda: records[-1]["captured"]["mono_ns"] > resumed_ns, "a current result")

    if path == "mjpeg":  # the others are so small that the decoder may catch up instead
        assert channel.dropped_by_reason["decoding"] > 0
    assert channel.counts.balanced()
    for record in records:
        if record["outputs"]:
            taken_ns = camera.taken_ns(record["outputs"]["index"]["index"])
            assert abs(record["captured"]["mono_ns"] - taken_ns) < 2.5 * SECOND
    assert_reported_everywhere(snapshot, node, monkeypatch)


def assert_reported_everywhere(snapshot, node, monkeypatch):
    (stream,) = stream_statuses(snapshot)
    remedy = stream.slow.remedy

    state = home_assistant_state(snapshot)
    assert remedy in state["problem"]
    assert not state["blind"]
    assert None not in state["outputs"].values()

    monkeypatch.setattr(node, "snapshot", lambda: snapshot)
    server = WebServer(node, "127.0.0.1:0")
    server.start()
    try:
        for route in ("/cameras", "/metrics", "/readyz"):
            response = httpx.get(server.url + route, timeout=PATIENCE)
            assert response.status_code == 200
            assert remedy in response.text
        console = Console(record=True, width=1000)
        console.print(read_pool(server.url.removeprefix("http://"))[1])
        assert remedy in console.export_text()
    finally:
        server.close()
