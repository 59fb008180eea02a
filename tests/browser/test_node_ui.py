"""The live and cluster pages of two real nodes, opened from a third network namespace."""

import re
import shlex
import signal
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.programs import watch
from edgesdk.support.toml import loads
from tests.browser.conftest import assert_fits, chromium_path
from tests.cluster.agents import Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import wait_for

pytestmark = needs_namespaces

PASSWORD = "correct horse"
TITLE = "Front <b>door</b>"
# Nothing listens on this port of the node's own namespace.
OFFLINE_CAMERA = """
[web]
remote = "0.0.0.0:8443"
[cameras.{name}-side]
uri = "rtsp://admin:hunter2@127.0.0.1:8554/live"
title = "{title}"
"""


@pytest.fixture(scope="module")
def lan():
    with Lan(3) as made:
        yield made


@pytest.fixture(scope="module")
def browser(playwright, lan, tmp_path_factory):
    # A new link's IPv6 address becomes valid seconds later, and Chromium then ends its requests.
    subprocess.run(lan.inside(3, ["ip", "address", "flush", "scope", "link"]), check=True)

    launcher = tmp_path_factory.mktemp("laptop") / "chromium"
    launcher.write_text(f'#!/bin/sh\nexec {shlex.join(lan.inside(3, [chromium_path()]))} "$@"\n')
    launcher.chmod(0o755)
    running = playwright.chromium.launch(executable_path=launcher, args=["--disable-gpu"])
    yield running
    running.close()


@pytest.fixture(scope="module")
def cluster(lan, cards, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), cards.cells, lan=lan) as made:
        more = OFFLINE_CAMERA.format(name="nvr", title=TITLE)
        made.add("nvr", fps=10, service_ms=250, deadline="3s", more=more)
        more = OFFLINE_CAMERA.format(name="desktop", title="Garage")
        made.add("desktop", fps=2, service_ms=10, more=more)
        made.start()
        yield made


def invitation_link(agent):
    command = [sys.executable, "-m", "edgesdk", "account", "anna", "--config", "node.toml"]
    done = subprocess.run(command, cwd=agent.folder, capture_output=True, text=True, check=True)
    NodeAccounts(agent.folder / "state").allow_edits("anna", True)
    return re.search(r"https://\S+", done.stdout)[0]


@pytest.fixture(params=["desktop", "phone"])
def signed_in(tabs, cluster, request):
    """The live page of the node "nvr", after setting a password by keyboard."""
    page = tabs.open(request.param, ignore_https_errors=True)
    link = invitation_link(cluster.agents["nvr"])
    assert link.startswith(f"https://{cluster.agents['nvr'].host}:8443/login#")
    page.goto(link)
    expect(page.get_by_label("10 characters")).to_be_focused()
    page.keyboard.type(f"{PASSWORD}\n")
    # Its camera is too fast for its detector, so it falls behind while its peer is stopped.
    expect(page.locator("#status")).to_have_text(re.compile("^(ready|falling behind)$"))
    return page


def test_signing_out_and_in_returns_to_the_requested_page(signed_in, tabs):
    page = signed_in
    tabs.allow(r"403 .*/api/login|401 .*/(cameras|pool|previews.*)$")
    cluster_page = f"{page.url}cluster"
    page.get_by_role("button", name="Sign out").click()
    page.wait_for_url(re.compile("/login"))
    page.goto(cluster_page)
    assert_fits(page)
    page.get_by_label("Name").fill("anna")
    page.get_by_label("Password", exact=True).fill("a wrong password")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_have_text("name or password is wrong")
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url(cluster_page)


def test_the_live_page_shows_video_titles_and_a_diagnosis(signed_in):
    page = signed_in
    page.wait_for_function("() => document.querySelector('.picture img').naturalWidth > 0")
    page.get_by_role("button", name="live view of nvr").click()
    page.get_by_role("button", name="Draw a line").click()
    for x in (40, 200):
        page.locator("#viewer svg").click(position={"x": x, "y": 60})
    page.get_by_text("Show as text").evaluate("summary => { summary.parentElement.open = true }")
    expect(page.locator("#viewer output")).to_contain_text("line_count(line=[(")
    page.locator("#viewer").get_by_label("Name").fill('the "gate"')
    (table,) = loads(page.locator("#viewer pre").inner_text())["apps"].values()
    assert 'the "gate"' in watch.with_params(**table["params"]).build().outputs
    page.keyboard.press("Escape")
    expect(page.locator("#down")).to_have_text("2 of 4 cameras not streaming")
    offline = page.locator("article", has_text=TITLE)
    offline.get_by_role("button", name="Diagnose").click()
    expect(offline.locator(".steps")).to_contain_text("nothing listens on port 8554")
    assert "hunter2" not in page.content()
    assert_fits(page)


def test_the_cluster_page_has_charts_offloading_and_a_peers_diagnosis(signed_in):
    page = signed_in
    page.get_by_role("link", name="Cluster").click()
    expect(page.locator("#status")).to_have_text("2 nodes")
    for series in ("throughput", "latency_ms", "dropped"):
        legend = page.locator(f"[data-series={series}] .u-series", has_text="desktop")
        expect(legend.locator(".u-value")).to_have_text(re.compile(r"\d"))
    expect(page.get_by_role("listitem", name=re.compile("nvr to desktop"))).to_be_visible()
    expect(page.locator("#headline")).to_contain_text("2 of 2 nodes and ")
    page.locator("#nodes").get_by_role("button", name="nvr").click()
    expect(page.locator(".u-series", has_text="desktop")).to_have_count(0)
    garage = page.locator("#cameras > ul > li", has_text="Garage")
    garage.get_by_role("button", name="Diagnose").press("Enter")
    expect(garage.locator(".steps")).to_contain_text("nothing listens on port 8554")
    assert_fits(page)


def test_the_cluster_page_explains_failed_offloads(signed_in, cluster):
    nvr, desktop = cluster.agents.values()
    desktop.signal(signal.SIGSTOP)
    try:
        wait_for(
            lambda: any(link["refusals"].get("silent") for link in nvr.status().get("links", ())),
            "an offer times out",
        )
    finally:
        desktop.signal(signal.SIGCONT)
    cluster.meet()
    signed_in.get_by_role("link", name="Cluster").click()
    expect(signed_in.locator("#offers tbody")).to_contain_text(re.compile(r"nvrdesktop.*silent \d"))
    assert_fits(signed_in)


def test_a_node_that_does_not_answer_is_named(signed_in, cluster):
    with cluster.without("desktop"):
        signed_in.get_by_role("link", name="Cluster").click()
        expect(signed_in.locator("#absent")).to_contain_text("desktop")
        expect(signed_in.locator("#nodes tr", has_text="desktop")).to_contain_text("last seen")
        expect(signed_in.locator("#status")).to_have_text("1 of 2 nodes")
