"""Every outlet shows the node's one list of problems, as the table of kinds says."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import logging
import typing
from contextlib import closing
from types import SimpleNamespace

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from edgesdk.integrations.home_assistant.entities import home_assistant_state
from edgesdk.integrations.notifications.own_alarms import own_alarms
from edgesdk.integrations.notifications.site_alarms import SiteAlarm, SiteAlarms
from edgesdk.node.diagnostics.running_node import check_running_node
from edgesdk.node.web.monitoring import monitoring_routes
from edgesdk.support.listen import free_port
from edgesdk.support.problems import KINDS, Kind, NodeProblem, OpenProblems, Outlet
from edgesdk.support.snapshot import NodeSnapshot
from tests.integrations.notifications.test_notifier import WebServer
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for


def test_every_kind_has_an_entry_in_the_table_and_is_logged():
    assert list(KINDS) == list(typing.get_args(Kind))
    assert all(Outlet.LOG in rule.outlets for rule in KINDS.values())


@pytest.mark.parametrize("kind", [kind for kind in KINDS if KINDS[kind].scope == "node"])
def test_the_outlets_follow_the_table(kind):
    problem = NodeProblem(kind, "subject", "mend it")
    now = NodeSnapshot(name="pi", version="1", seconds=1, ready=True, reported=(problem,))
    client = TestClient(Starlette(routes=monitoring_routes(SimpleNamespace(snapshot=lambda: now))))

    shown = {
        Outlet.READYZ: client.get("/readyz").json()["degraded"],
        Outlet.HOME_ASSISTANT: home_assistant_state(now)["problem"],
        Outlet.ALARM: own_alarms(now.problems(Outlet.ALARM), ()),
    }
    for outlet, content in shown.items():
        assert ("mend it" in str(content)) == problem.reaches(outlet)
    assert f'edgesdk_problems{{kind="{kind}"}} 1.0' in client.get("/metrics").text


def test_advice_raises_no_alarm():
    advice = "configuration", "fallback", "cluster", "sharing"
    assert not any(Outlet.ALARM in KINDS[kind].outlets for kind in advice)


def test_a_problem_is_logged_once_until_it_has_ended(caplog):
    problems = OpenProblems(logging.getLogger("service"))
    for texts in (["a"], ["a", "b"], ["b"], ["a", "b"]):
        problems.update(NodeProblem("place", "shop", text) for text in texts)
    assert caplog.messages == ["a", "b", "a"]


def test_each_device_has_an_alarm_of_its_own_and_an_end():
    alarms = own_alarms([NodeProblem("device", "coral1", "lost")], [":device coral0", "door"])
    reasons = {subject: alarm.reason for subject, alarm in alarms.items()}
    assert reasons == {":device coral0": "", ":device coral1": "lost"}


@pytest.mark.parametrize(
    ("peer", "alarm", "is_left"),
    [
        ("a", SiteAlarm("cause", 30, False), True),
        ("c", SiteAlarm("cause", 30, False), False),
        ("c", SiteAlarm("cause", 5, False), True),
        ("c", SiteAlarm("cause", 60, True), True),
        ("a", SiteAlarm("another cause", 30, True), False),
    ],
)
def test_the_peer_that_is_first_sends_the_alarm(peer, alarm, is_left):
    site = SiteAlarms("b")
    site.of_peers = {peer: [alarm]}
    assert site.is_left_to_a_peer(SiteAlarm("cause", 30, False)) == is_left


def test_an_alarm_is_not_repeated_while_its_sender_is_off():
    alarm = SiteAlarm("cause", 30, False)
    site = SiteAlarms("b")

    def roles(of_peers, own=(alarm,)):
        site.of_peers = of_peers
        site.note_senders(own)
        return site.is_left_to_a_peer(alarm), site.owes_end(alarm)

    sent = {"c": [alarm._replace(is_sent=True)]}
    assert roles(sent) == (True, False)
    assert roles({"a": [alarm]}) == (True, False)
    assert roles({}) == (True, True)
    assert roles({"c": []}) == (False, False)

    roles(sent)
    roles({}, own=())
    assert roles({}) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_sender_off", [False, True])
def test_certificates_that_nobody_renews_raise_one_alarm_for_the_site(
    nodes, monkeypatch, is_sender_off
):
    monkeypatch.setattr("edgesdk.integrations.notifications.notifier._SETTLING_S", 0)

    def site_alarms(name):
        return nodes.running[name].node.host._notifications.notifier().site_alarms

    def renew(name):
        new_bundle = nodes.folder / "new.bundle"
        nodes.authority.rotate(name, out=new_bundle)
        new_bundle.replace(nodes.folder / "ca" / f"{name}.bundle")
        wait_for(lambda: not nodes.get(name, "/readyz").json()["degraded"], "it", skip_s=2)

    with closing(WebServer()) as phone:
        rule = f'notifications.phone = {{ url = "{phone.url}", problems = true, after = "5m" }}\n'
        for name in "ab":
            nodes.authority.add(name, days=2)
            nodes.ports[name] = free_port()
            nodes.write(name, rule)
            file = nodes.folder / f"{name}.toml"
            file.write_text(file.read_text().replace('"127.0.0.1:0"', f'"127.0.0.1:{free_port()}"'))
            nodes.start(name)
        for name in "ab":
            wait_for(lambda name=name: any(site_alarms(name).of_peers.values()), "the peer's alarm")

        (check,) = check_running_node(nodes.folder / "b.toml")
        assert nodes.get("b", "/readyz").json()["degraded"] == [check.detail]
        wait_for(lambda: phone.records, "the alarm", skip_s=20)
        assert "certificate of a expires" in phone.records[0]["message"]
        assert phone.records[0]["message"].endswith("The same holds for b.")

        if is_sender_off:
            wait_for(lambda: site_alarms("b")._senders, "the news of it", skip_s=2)
            nodes.running["a"].close()
            notifier = nodes.running["b"].node.host._notifications.notifier()
            wait_for(lambda: notifier._owed_ends, "the takeover", skip_s=2)
            renew("b")
        else:
            renew("b")
            renew("a")
        wait_for(lambda: len(phone.records) > 1, "its end", skip_s=2)
        assert [record["event"] for record in phone.records] == ["problem", "resolved"]
        assert phone.records[1]["message"].endswith(": certificate")
