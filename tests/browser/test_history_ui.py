"""The events and recordings pages, with stored scenes in a cluster and with a node's own run."""

import csv
import re
from datetime import datetime
from zoneinfo import ZoneInfo

import av
import pytest
from playwright.sync_api import expect

from edgesdk.history.node_history import LiveHistory
from edgesdk.history.store.frame_annotations import read_verdicts
from edgesdk.history.web_view import HistoryPage
from edgesdk.node.web import WebServer
from edgesdk.runtime import Node
from tests.browser.conftest import assert_fits
from tests.history.conftest import NEVER, film, walkers  # noqa: F401
from tests.history.scenes import SIZE, record, seen, store_tracks
from tests.history.stored import HOUR, SECOND
from tests.history.web_nodes import START, TITLE, ZONE, WebNodes, store_visit
from tests.waiting import PATIENCE, wait_for

# Notes, for each presented frame, the video's bright square and the overlay's box, in pixels.
WATCH = """([width, height]) => {
  window.watched = [];
  const video = document.querySelector("video");
  const canvas = new OffscreenCanvas(width, height).getContext("2d", { willReadFrequently: true });
  const onFrame = () => {
    canvas.drawImage(video, 0, 0, width, height);
    const row = canvas.getImageData(0, height / 2, width, 1).data;
    const square = row.findIndex((v, i) => i % 4 === 0 && v > 128) / 4;
    const box = document.querySelector(".moving rect");
    window.watched.push([square, box && Number.parseFloat(box.getAttribute("x")) * width / 100]);
    video.requestVideoFrameCallback(onFrame);
  };
  video.requestVideoFrameCallback(onFrame);
}"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    for second, label, codec in (
        (0, "person", "libx264"),
        (4, "cat", "libx265"),
        (7, "dog", "mjpeg"),
    ):
        zones = [ZONE, "porch"] if label == "cat" else []
        store_visit(folder / "north" / "door", second, label, codec, zones)
    store_visit(folder / "north" / "safe", 2, "person")
    for number in range(50):
        store_tracks(
            folder / "far" / "yard", seen(START - HOUR + number * SECOND, 1, {number: "car"})
        )
    record(folder / "far" / "yard", START - HOUR + 49 * SECOND, 1).write_bytes(b"damaged")
    with WebNodes(folder) as made:
        made.start()
        yield made


@pytest.fixture(scope="module")
def recorded(film, cards, tmp_path_factory):  # noqa: F811
    """The URL and the history folder of a node that has analysed and recorded a video."""
    root = tmp_path_factory.mktemp("node") / "history"
    history = LiveHistory(root, {"door": NEVER}, NEVER, 0)
    with Node([walkers(cards.cells, 0.5)], {"door": f"{film}?pace=fast"}, history=history) as node:
        assert node.wait(PATIENCE)
    server = WebServer(node, "127.0.0.1:0", HistoryPage(root, lambda: node.plan))
    server.start()
    yield server.url, root
    server.close()


def downloaded(page, name):
    with page.expect_download() as download:
        page.get_by_text(name, exact=True).click()
    return download.value.path()


def test_events_of_the_cluster_are_paged_filtered_and_downloaded(page, nodes):
    page.goto(f"{nodes.urls['south']}/events")
    events = page.locator(".event")
    expect(events).to_have_count(48)
    expect(events.first).to_contain_text(f"{TITLE} · north")
    page.wait_for_function("() => document.querySelector('.event img').naturalWidth > 0")
    expect(events.nth(2)).to_contain_text("Video stays on north")
    events.nth(4).scroll_into_view_if_needed()
    expect(events.nth(4)).to_contain_text("No preview")
    expect(events.last).to_contain_text("No video")
    page.get_by_role("button", name="Load more").press("Enter")
    expect(events).to_have_count(54)
    assert_fits(page)

    page.get_by_label("Camera").select_option(label=TITLE)
    expect(events).to_have_count(3)
    page.get_by_label("Class", exact=True).fill("zebra")
    page.keyboard.press("Enter")
    expect(page.get_by_text("No matching events")).to_be_visible()
    page.get_by_role("button", name="Clear").click()
    page.locator("#filters [name=from]").fill(
        f"{datetime.fromtimestamp(START / 1e9):%Y-%m-%dT%H:%M}"
    )
    expect(events).to_have_count(4)
    page.reload()
    expect(events).to_have_count(4)
    with downloaded(page, "Download CSV").open(encoding="utf-8-sig") as file:
        assert [row["class"] for row in csv.DictReader(file)] == ["dog", "cat", "person", "person"]
    events.nth(2).click()
    expect(page.get_by_text("may not leave its node")).to_be_visible()
    page.keyboard.press("Escape")
    expect(events.nth(2)).to_be_focused()


def test_events_show_their_zones_and_are_filtered_by_them(page, nodes):
    page.goto(f"{nodes.urls['south']}/events?camera=door")
    events = page.locator(".event")
    expect(events).to_have_count(3)
    expect(page.locator(".zones span")).to_have_text([ZONE, "porch"])
    expect(page.locator("#zones option")).to_have_text([ZONE, "porch"])
    page.get_by_label("Zone", exact=True).fill(ZONE)
    expect(events).to_have_count(1)
    page.reload()
    expect(events).to_contain_text(["cat"])
    with downloaded(page, "Download CSV").open(encoding="utf-8-sig") as file:
        assert [row["zones"] for row in csv.DictReader(file)] == [f"'{ZONE}; porch"]
    assert_fits(page)


def test_the_player_pauses_at_the_end_of_the_event_and_seeks(page, nodes):
    def expect_paused_at(second):
        expect(page.locator("#taken")).to_contain_text(re.compile(rf":0{second}\.\d{{3}}"))

    page.goto(f"{nodes.urls['north']}/events?camera=door&label=person")
    page.locator(".event").click()
    end, bar = page.get_by_text("End of the event."), page.get_by_role("slider", name="Position")
    expect(end).to_be_visible()
    expect_paused_at(1)
    expect(bar).to_have_attribute("aria-valuetext", re.compile(r":01\b"))

    bar.press("End")  # the bar has three seconds on either side of the event
    expect_paused_at(4)
    expect(end).to_be_hidden()
    area = bar.bounding_box()
    position = {"x": area["width"] * 3.5 / 7.8, "y": area["height"] / 2}
    (bar.tap if page.evaluate("navigator.maxTouchPoints") else bar.click)(position=position)
    expect_paused_at(0)
    page.get_by_role("button", name="Play").click()
    expect(end).to_be_visible()
    expect_paused_at(1)
    assert_fits(page)


def test_a_peers_event_plays_across_gaps_and_codecs_with_its_boxes(page, nodes):
    def wait_patiently_for_boxes(route):
        """The player starts without boxes that are late, and these clips last only seconds."""
        response = route.fetch()
        patient = f"BOXES_WAIT_MS = {PATIENCE * 1000:.0f};"
        script = response.text().replace("BOXES_WAIT_MS = 300;", patient)
        assert patient in script
        route.fulfill(response=response, body=script)

    page.route("**/player.js", wait_patiently_for_boxes)
    page.goto(f"{nodes.urls['south']}/events?camera=door&label=person")
    page.locator(".event").wait_for()
    page.evaluate(WATCH, SIZE)
    page.locator(".event").press("Enter")
    expect(page.get_by_text("End of the event.")).to_be_visible()
    page.get_by_role("button", name="Play").click()
    expect(page.get_by_text("End of the recording.")).to_be_visible()
    watched = page.evaluate("window.watched")
    assert {square // 20 for square, _ in watched} >= {0, 2, 3}, "H.264, H.265 and MJPEG"
    errors = sorted(abs(square - box) for square, box in watched if box is not None)
    assert errors[len(errors) // 2] <= 1

    page.get_by_role("button", name="Download clip").click()
    page.get_by_label("Draw boxes").check()
    with av.open(str(downloaded(page, "Save MP4"))) as video:
        assert len(list(video.decode(video=0))) == 30
    assert_fits(page)


def test_an_events_object_is_highlighted_and_keeps_its_id_when_paused(tabs, nodes):
    page = tabs.open()

    def renumbered(route):  # as by a tracker that has replayed only a few seconds
        moment = route.fetch().json()
        moment["operators"][0]["items"][0]["track_id"] = 999
        route.fulfill(json=moment)

    page.route(re.compile(r"/past/door/\d+\.json"), renumbered)
    page.goto(f"{nodes.urls['north']}/events?camera=door&label=dog")
    page.locator(".event").click()
    expect(page.get_by_text(re.compile("End of the (event|recording)"))).to_be_visible()
    expect(page.locator(".board .subject")).to_have_attribute("aria-label", "dog #8")


def test_a_clip_that_is_not_served_is_not_blamed_on_the_browser(tabs, nodes):
    tabs.allow("404")
    page = tabs.open()
    page.route(re.compile(r"/clips/\w+\.mp4"), lambda route: route.fulfill(status=404))
    page.goto(f"{nodes.urls['north']}/events?camera=door&label=person")
    page.locator(".event").click()
    expect(page.get_by_text("cannot be loaded from the node")).to_be_visible()


def test_the_timeline_has_local_marks_and_zooms(tabs, nodes):
    zone = "Asia/Kolkata"
    page = tabs.open(timezone_id=zone, locale="en-GB", color_scheme="dark")
    page.goto(f"{nodes.urls['south']}/past")
    page.get_by_label("Node", exact=True).select_option("north")
    start = datetime.fromtimestamp(START / 1e9, ZoneInfo(zone))
    page.get_by_label("Date").fill(f"{start:%Y-%m-%d}")
    strip = page.get_by_role("button", name=f"Timeline of {TITLE}")
    expect(strip.locator(".tick.hour")).to_have_count(25)
    expect(page.locator("#timelines .axis")).to_contain_text("12:00")
    bar, area = strip.locator(".video"), strip.bounding_box()
    x = area["x"] + area["width"] * start.hour / 24
    expect(bar).to_have_count(1)
    page.mouse.move(max(x, area["x"] + 1), area["y"] + 20)
    for zoom in (
        lambda: page.mouse.wheel(0, -240),
        lambda: strip.press("+"),
        page.get_by_label("Zoom in").click,
    ):
        shown = page.locator("#shown").text_content()
        zoom()
        expect(page.locator("#shown")).not_to_have_text(shown)
    page.get_by_label("Date").fill(f"{start.year - 1}-01-01")
    page.get_by_label("Date").fill(f"{start:%Y-%m-%d}")
    expect(bar).to_have_count(1)
    strip.press("Enter")
    expect(page.locator("#taken")).to_contain_text(f"{start.hour}:{start:%M}:")
    page.wait_for_function("() => document.querySelector('video').currentTime > 0.3")


def test_a_frame_is_explained_annotated_and_queried(page, recorded):
    url, root = recorded
    page.goto(f"{url}/past")
    page.get_by_role("button", name="1 h").click()
    page.locator(".timeline svg").click(position={"x": 100, "y": 20})
    page.wait_for_function("() => document.querySelector('#look img').naturalWidth > 0")
    page.evaluate("document.querySelector('#look.playing #play')?.click()")  # unless it has ended
    # Playback stops anywhere, and the square is not detected in every frame, but in the first.
    page.get_by_role("button", name="\N{MINUS SIGN}10 s").click()
    page.get_by_role("button", name=re.compile("^bright #")).first.click()
    expect(page.locator("#why")).to_contain_text("Nothing was lost")
    page.get_by_role("button", name="Mark as wrong").click()
    page.get_by_role("button", name="Add missing object").press("Enter")
    for _ in range(12):
        page.keyboard.press("ArrowDown")
    expect(page.locator("#why")).to_contain_text("no detection at that point")
    page.get_by_label("Class of the missed object").fill("cat")
    page.keyboard.press("Enter")
    expect(page.locator("#hint")).to_have_text("Saved: cat is missing.")
    assert {one.verdict for one in read_verdicts(root.rglob("verdicts"))} == {"wrong", "missing"}

    page.get_by_label("Query results with SQL").fill("SELECT '=1+1' AS text, -2 AS n")
    page.keyboard.press("Control+Enter")
    assert downloaded(page, "Download CSV").read_bytes() == b"\xef\xbb\xbftext,n\r\n'=1+1,-2\r\n"
    page.get_by_role("button", name=re.compile("^bright #")).first.press("Enter")
    wait_for(page.locator("#why li").count)
    assert_fits(page)


def test_a_node_without_a_history_explains_how_to_enable_it(tabs):
    with Node(standing=True) as node:
        server = WebServer(node, "127.0.0.1:0", HistoryPage(None, lambda: None, node))
        server.start()
        try:
            for path in ("/events", "/past"):
                page = tabs.open()
                page.goto(server.url + path)
                expect(page.get_by_text("[history] table")).to_be_visible()
                page.wait_for_load_state("networkidle")
                page.goto("about:blank")
        finally:
            server.close()
