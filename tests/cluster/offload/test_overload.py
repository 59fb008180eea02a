"""Two real agents whose devices gain nothing from batches, at twice their capacity."""

import signal
from collections import Counter

import httpx
import pytest

from edgesdk.support.listen import free_port
from tests.cluster.agents import Cluster, ledger_closes
from tests.waiting import PATIENCE, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.realtime]

CAMERA = '[cameras.door{number}]\nuri = "synthetic:?width=320&height=240&fps=10"\n'


@pytest.fixture(scope="module")
def monitoring():
    return f"127.0.0.1:{free_port()}"


@pytest.fixture(scope="module")
def cluster(cards, monitoring, tmp_path_factory):
    cameras = "".join(CAMERA.format(number=number) for number in range(3))
    web = f'[web]\nmonitoring = "{monitoring}"\n'
    with Cluster(tmp_path_factory.mktemp("overload"), cards.cells) as made:
        made.add("nvr", fps=10, service_ms=100, deadline="3s", more=cameras + web)
        made.add("desktop", fps=0.2, service_ms=100, deadline="3s")
        made.start()
        yield made


def groups_at(agent):
    return agent.status().get("groups", {}).get("pending", 0)


def link_of(agent):
    return next(iter(agent.status().get("links", ())), {})


def test_the_peer_holds_a_long_queue_and_the_reservations_are_kept(cluster):
    nvr, desktop = cluster.agents.values()
    wait_for(lambda: groups_at(desktop) > 8, "the peer has more groups than connections")
    wait_for(lambda: link_of(nvr).get("sent", 0) >= 60, "60 groups are sent")
    link = link_of(nvr)
    assert link["failures"].get("token", 0) <= link["sent"] // 10, link


def test_status_and_metrics_explain_why_a_frozen_peer_is_idle(cluster, monitoring, in_process):
    nvr, desktop = cluster.agents.values()
    # Counted first: on a busy machine, the queue can be given up while a status is fetched.
    retried = wait_for(nvr.status)["groups"]["retried"]
    wait_for(lambda: groups_at(desktop) > 8, "the peer has a long queue")
    desktop.signal(signal.SIGSTOP)
    try:
        wait_for(lambda: nvr.status().get("groups", {}).get("retried", 0) > retried, "a failure")
    finally:
        desktop.signal(signal.SIGCONT)
    link = wait_for(lambda: link_of(nvr), "the peer is back")
    assert link["failures"]

    def metrics():
        return httpx.get(f"http://{monitoring}/metrics", timeout=PATIENCE, trust_env=False).text

    series = [
        f'edgesdk_offloads_{kind}_total{{peer="desktop",reason="{reason}"}}'
        for kind, reasons in (("failed", link["failures"]), ("refused", link["refusals"]))
        for reason in reasons
    ]
    wait_for(lambda: all(name in metrics() for name in series), "the metrics have the reasons")
    bundle, peer = str(cluster.authority.operator_bundle), f"{nvr.host}:{nvr.port}"
    _, output, _ = in_process("cluster", "status", "--bundle", bundle, "--peer", peer)
    explanation = " ".join(output.partition("nvr to desktop: ")[2].split())
    assert all(reason in explanation for reason in [*link["failures"], *link["refusals"]]), output


def test_excess_frames_are_shed_from_all_cameras_and_counted(cluster):
    nvr = cluster.agents["nvr"]

    def cameras_by_ending():
        endings = {(r["camera"], r["reason"] or r["state"]) for r in nvr.records()}
        return Counter(ending for _, ending in endings)

    wait_for(lambda: cameras_by_ending()["queue"] == 4, "every camera sheds frames")
    wait_for(lambda: cameras_by_ending()["ok"] == 4, "every camera has results")
    assert not list(ledger_closes(nvr.restart()))
    cluster.meet()
