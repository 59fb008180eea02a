"""The pages Live and Counts for a site of 32 nodes, whose responses are mocked."""

import re
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import assert_fits
from tests.browser.test_live_page import serving
from tests.node.web.conftest import SceneNode

NODES = [f"n{number:02}" for number in range(1, 32)]
LOST = NODES[1:4]


@pytest.fixture
def url():
    with serving(SceneNode(320, 180), 0) as address:
        yield address.rstrip("/")


def mock_peers(page, url):
    door = page.request.get(f"{url}/cameras").json()["cameras"]["door"]
    cameras = []
    absent_nodes = []
    for index, node in enumerate(NODES):
        place = f"<b>Hall {index // 5}"
        labels = [{"name": name, "title": "", "place": place} for name in ("front", "back")]
        if node in LOST:
            absent_nodes.append(
                {"node": node, "last_seen": 1.7e9, "cameras": labels, "is_lost": True}
            )
            continue
        for label in labels:
            identity = {"key": f"{label['name']}@{node}", "name": label["name"], "node": node}
            cameras.append(door | identity | {"camera": door["camera"] | label})

    listing = {"cameras": cameras, "absent_nodes": absent_nodes, "omitted": 7}
    page.route("**/cluster/cameras", lambda route: route.fulfill(json=listing))
    page.route("**/pool", lambda route: route.fulfill(json={"pool": None, "membership": {}}))


def requested_cameras(page, including):
    def cameras_of(request):
        return parse_qs(urlsplit(request.url).query).get("camera", [])

    return cameras_of(page.wait_for_event("request", lambda one: including in cameras_of(one)))


def test_live_filters_groups_and_fetches_only_visible_tiles(page, url):
    mock_peers(page, url)
    page.goto(url)
    expect(page.locator(".compact article")).to_have_count(64)
    expect(page.locator(".place h2").first).to_have_text("<b>Hall 0")
    expect(page.locator("#lost")).to_contain_text("3 nodes are offline: n02, n03, n04")
    expect(page.locator("#lost")).to_contain_text("omits 7")
    assert_fits(page)

    assert not {"front@n02", "front@n31"} & set(requested_cameras(page, "front@n01"))
    page.locator("footer").scroll_into_view_if_needed()
    assert "front@n01" not in requested_cameras(page, "door")

    page.get_by_label("Filter cameras").fill("Offline back")
    expect(page.locator("article")).to_contain_text(["Last seen Nov"] * 3)
    expect(page.locator("#matches")).to_have_text("3 of 64 cameras")

    page.get_by_role("button", name="Compact").click()
    page.reload()
    expect(page.locator("#cameras:not(.compact) article")).to_have_count(64)
    page.close()


def count_report():
    counters = []
    for index, node in enumerate(NODES):
        figures = {"in": 50 * index, "out": index, "classes": {}, "marks": []}
        if node in LOST:
            figures |= {"in": None, "out": None, "marks": ["node off"]}
        counter = {
            "node": node,
            "camera": "door",
            "title": f"door@{node}",
            "name": "gate",
            "kind": "line",
        }
        counter |= dict.fromkeys(("today", "total", "previous_total"), figures)
        counters.append(counter | {"periods": [figures], "previous": [figures]})

    return dict.fromkeys(("today", "from", "to"), "2025-03-01") | {
        "time_zone": "UTC",
        "step": "hour",
        "periods": [["2025-03-01T00:00Z", "2025-03-01T01:00Z"]],
        "counters": counters,
        "places": [],
        "complete": True,
        "absent": dict.fromkeys(LOST, "it is switched off"),
        "notes": [],
    }


def test_counts_begin_with_a_table_that_stays_sorted(page, url):
    report = count_report()
    page.route(re.compile("/past/counts"), lambda route: route.fulfill(json=report))
    page.route(re.compile("/past/events"), lambda route: route.fulfill(json={"cameras": []}))
    page.goto(f"{url}/counts")
    rows = page.locator("#overview tbody tr")
    page.get_by_role("button", name="In", exact=True).click()
    expect(rows.first).to_contain_text("1,500")
    expect(rows.last).to_contain_text("a node that is off")
    expect(page.locator("#notes p")).to_have_count(1)
    assert_fits(page)

    report["counters"][20]["total"]["in"] = 9000
    page.get_by_role("button", name="Today").click()
    expect(rows.first).to_contain_text("9,000")
    rows.first.get_by_role("button").click()
    expect(page.locator(".counter", has_text="door@n21")).to_be_in_viewport()
    page.close()
