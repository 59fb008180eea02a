"""Events, Recordings and Counts while a node records and restarts, and while requests fail."""

import csv
import re
from contextlib import ExitStack, closing, contextmanager
from datetime import date, datetime, timedelta, timezone

import pytest
from playwright.sync_api import expect

from edgesdk import start_node
from edgesdk.history.store.frame_annotations import read_verdicts
from edgesdk.support.listen import free_port
from tests.browser.conftest import assert_fits
from tests.history.counts.test_applications import store_line
from tests.history.counts.test_values import store_road
from tests.history.reporting import NOTE, results_of_road, store_results
from tests.history.scenes import record, seen, store_tracks
from tests.history.stored import SECOND
from tests.history.web_nodes import START
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera
from tests.node.shop import PORCH_ZONE, write_shop

LINE = "the line between the main entrance and the car park"
START_MS = START // 10**6
FAILED_REQUEST = "ERR_|status of 503"
BEFORE_GAP_S = 6
AFTER_GAP_S = BEFORE_GAP_S + 37


class Shop(ExitStack):
    """A node that records a mock camera. Yesterday it saw a crossing, and then had a gap."""

    def __init__(self, folder):
        super().__init__()
        self.history = folder / "history"
        door = self.history / "door"
        record(door, START, BEFORE_GAP_S)
        record(door, START + AFTER_GAP_S * SECOND, 2)
        crossing = {"type": "line_count", "in": 1, "out": 0, "crossed": [1]}
        crossing["crossings"] = [{"track_id": 1, "label": "person", "direction": "in"}]
        extra = {START + 4 * SECOND: {LINE: crossing}}
        store_tracks(door, seen(START, BEFORE_GAP_S, {1: "person"}), app="door", extra=extra)
        store_tracks(self.history / "yard", seen(START, 5, {1: "car"}), app="yard", extra=extra)

        camera = self.enter_context(closing(MockCamera()))
        camera.people = [PORCH]
        line = f', lines = {{ "{LINE}" = [[0.8, 0], [0.8, 1]] }}'
        self._file = write_shop(folder, camera, PORCH_ZONE + line)
        address = f"127.0.0.1:{free_port()}"
        text = self._file.read_text().replace('listen = "127.0.0.1:0"', f'listen = "{address}"')
        self._file.write_text(text.replace('title = "=Door"', 'title = "Door"\nkeep = "7d"'))
        self.url = f"http://{address}"
        self._running = self.enter_context(ExitStack())
        self._running.enter_context(start_node(self._file))

    @contextmanager
    def stopped(self):
        self._running.close()
        try:
            yield
        finally:
            self._running.enter_context(start_node(self._file))

    def marks(self):
        return read_verdicts(self.history.rglob("verdicts"))


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with Shop(tmp_path_factory.mktemp("shop")) as made:
        yield made


def open_frame(page, shop, second):
    page.goto(f"{shop.url}/past?camera=door&at={START_MS + second * 1000}&paused=1")
    expect_paused_at(page, second)


def expect_paused_at(page, second):
    expect(page.locator("#taken")).to_contain_text(re.compile(rf":{second:02}\.\d{{3}}"))
    expect(page.locator("#look")).not_to_have_class(re.compile("loading"))


def press(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def lose_answer(route):
    route.fetch()
    route.abort()


def test_the_pages_recover_from_a_restart_and_keep_their_place(tabs, shop):
    tabs.allow(FAILED_REQUEST)
    counts, past, events = (tabs.open() for _ in range(3))
    for page, path in ((counts, "counts"), (past, "past"), (events, "events?camera=door")):
        page.clock.install()
        page.goto(f"{shop.url}/{path}")
    card = counts.locator(".counter", has_text="porch")
    card.locator("svg").click(position={"x": 45, "y": 50})
    counts.mouse.move(0, 0)
    expect(card.locator(".reading")).to_contain_text("00:00\N{EN DASH}01:00")
    expect(past.locator(".timeline").first).to_be_visible()
    expect(events.locator(".event").first).to_be_visible()

    with shop.stopped():
        press(events, "Refresh")
        for page in (counts, past, events):
            page.clock.fast_forward(20_000)
            expect(page.locator("#stale")).to_contain_text("Not updated since")
        expect(card).to_be_visible()
        card.evaluate("card => card.classList.add('old')")

    for page in (counts, past, events):
        page.clock.fast_forward(5000)
        expect(page.locator("#stale")).to_be_hidden()
    expect(events.locator(".event").first).to_be_visible()
    expect(events.locator("#notes")).not_to_contain_text("not responding")
    expect(card).not_to_have_class(re.compile("old"))
    expect(card.locator(".reading")).to_contain_text("00:00\N{EN DASH}01:00")
    expect(card.locator("svg")).to_be_focused()


def test_counts_keep_their_cameras_and_a_valid_period(tabs, shop):
    page = tabs.open("phone")
    today = date.today()
    page.goto(f"{shop.url}/counts?camera=yard&days=7")
    expect(page.locator("[name=camera] option")).to_contain_text(["All cameras", "yard", "Door"])
    expect(page.get_by_label("From")).to_have_value(str(today - timedelta(days=6)))

    def answer_after_midnight(route):
        route.fulfill(json=route.fetch().json() | {"today": str(today + timedelta(days=1))})

    page.route("**/past/counts?*", answer_after_midnight)
    page.get_by_label("Camera").select_option("")
    expect(page.get_by_label("From")).to_have_value(str(today - timedelta(days=5)))
    page.unroute("**/past/counts?*")

    earlier = str(today - timedelta(days=20))
    page.get_by_label("To", exact=True).fill(earlier)
    expect(page.get_by_label("From")).to_have_value(earlier)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download CSV").click()
    assert download.value.suggested_filename == "counts.csv"
    assert_fits(page)


def test_counts_and_events_show_speeds_origins_and_stays(tabs, shop):
    store_road(shop.history / "road", START // SECOND)
    page = tabs.open("phone")
    page.goto(f"{shop.url}/counts?camera=road&days=3&step=quarter")
    east = page.locator(".counter", has_text="road: east")
    expect(east.get_by_role("row", name="<west> east car 4 0")).to_be_visible()
    expect(east).to_contain_text(
        "median 45\xa0km/h, 85th percentile 63.9\xa0km/h; 4 measured, 1 with"
    )
    expect(page.locator(".counter", has_text="road: bay")).to_contain_text(
        "median 1\xa0min 10\xa0s"
    )
    assert_fits(page)

    page.goto(f"{shop.url}/events?camera=road&faster_than=50")
    expect(page.locator(".event .zones")).to_have_text(
        ["from <west>72.0\xa0km/h", "from <west>54.0\xa0km/h"]
    )
    page.get_by_label("Faster than").fill("")
    page.get_by_label("Stay longer than").fill("2 min")
    press(page, "Refresh")
    expect(page.locator(".event .zones")).to_have_text(["bay: 2\xa0min 10\xa0s"])
    assert_fits(page)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download CSV").click()
    assert download.value.path().read_text().splitlines()[1].endswith(",bay,,,130.0,bay: 130.0,,,")


def test_counts_have_a_row_per_period_in_the_chosen_hours(tabs, shop):
    tabs.allow("400")
    store_road(shop.history / "avenue", START // SECOND)
    start = datetime.fromtimestamp(START // SECOND)
    page = tabs.open("phone")
    page.goto(f"{shop.url}/counts?camera=avenue")
    page.locator("[name=step]").select_option("quarter")
    page.get_by_label("To", exact=True).fill(str(start.date()))
    expect(page.locator("#periods tbody tr").nth(80)).to_be_attached()
    page.locator("[name=start]").select_option(f"{start:%H}:00")
    page.locator("[name=end]").select_option(f"{start:%H}:45")
    expect(page.locator("#periods tbody tr")).to_have_count(3)

    titles = page.locator("#periods thead th").all_inner_texts()
    totals = dict(zip(titles, page.locator("#periods tfoot tr > *").all_inner_texts(), strict=True))
    assert totals["<west> \N{RIGHTWARDS ARROW} east"] == "4"
    expect(page.get_by_role("link", name="Audit")).to_have_attribute("href", "/audit?camera=avenue")
    assert_fits(page)
    page.get_by_label("From", exact=True).fill(str(start.date() - timedelta(20)))
    expect(page.locator("#periods tbody tr")).to_have_count(21)  # too many for quarter hours
    expect(page.locator("#periods tbody th").last).to_contain_text(f"{start:%H}:45")

    events = tabs.open()
    events.goto(f"{shop.url}/events?longer_than=99999999999h")
    expect(events.locator("#notes")).to_contain_text("enter a smaller value")


def test_counts_and_events_show_own_events_and_attributes_as_text(tabs, shop, tmp_path):
    store_results(shop.history / "lane", results_of_road(tmp_path), START)
    page = tabs.open("phone")
    page.goto(f"{shop.url}/counts?camera=lane&days=3")
    gate = page.locator(".counter", has_text="lane: gate")
    expect(gate.get_by_role("row", name="car colour red 1 0")).to_be_visible()
    expect(page.locator(".counter", has_text="lane: near_miss")).to_contain_text("close call")
    assert_fits(page)

    page.goto(f"{shop.url}/events?camera=lane")
    page.get_by_label("Output", exact=True).fill("near_miss")
    page.get_by_label("Attribute").fill("colour=red")
    press(page, "Refresh")
    details = ["colour: red", "metres: 1.2", f"note: {NOTE}", "fast: true"]
    expect(page.locator(".event .zones span")).to_have_text(details)
    assert_fits(page)
    with page.expect_download() as download:
        page.get_by_role("link", name="Download CSV").click()
    (row,) = csv.DictReader(download.value.path().read_text().splitlines())
    assert (row["fields.note"], row["attributes.colour"]) == (f"'{NOTE}", "red")


def test_counts_and_events_select_one_of_several_applications(tabs, shop):
    store_line(shop.history / "junction", "road", "stop", START)
    store_line(shop.history / "junction", "police", "at_red", START, is_unknown=True)
    page = tabs.open("phone")
    page.goto(f"{shop.url}/counts?camera=junction&days=3")
    page.get_by_label("Application").select_option("police")
    expect(page.locator(".counter h2")).to_have_text(["junction: at_red line of police"])
    expect(page.locator(".counter")).to_contain_text("1 not counted because the condition was")
    assert_fits(page)

    page.goto(f"{shop.url}/events?camera=junction")
    page.get_by_role("combobox", name="Application", exact=True).fill("police")
    press(page, "Refresh")
    expect(page.locator(".event")).to_have_count(1)
    expect(page.locator(".event")).to_contain_text("police")
    assert_fits(page)


def test_steps_cross_a_gap_and_a_reload_keeps_the_position(tabs, shop):
    page = tabs.open()
    open_frame(page, shop, BEFORE_GAP_S - 1)
    press(page, "+10 s")
    expect_paused_at(page, AFTER_GAP_S)
    page.wait_for_url(re.compile(f"at={START_MS + AFTER_GAP_S * 1000}&paused"))
    page.reload()
    expect_paused_at(page, AFTER_GAP_S)
    press(page, "\N{MINUS SIGN}10 s")
    expect_paused_at(page, BEFORE_GAP_S - 1)


def test_a_time_after_now_plays_the_newest_video(tabs, shop):
    page = tabs.open()
    page.goto(f"{shop.url}/past")
    page.get_by_label("Date").fill(str(date.today()))
    strip = page.get_by_role("button", name="Timeline of Door")
    expect(strip.locator(".video").last).to_be_attached()
    with page.expect_response("**/past/clips") as clip:
        strip.click(position={"x": strip.bounding_box()["width"] - 1, "y": 10})
    assert clip.value.ok
    page.wait_for_function("() => document.querySelector('#look img').naturalWidth > 0")
    expect(page.locator("#look .advice")).not_to_contain_text("damaged")


def test_an_export_is_chosen_on_the_timeline_and_named_after_its_first_frame(tabs, shop):
    tabs.allow("status of 400")
    page = tabs.open(timezone_id="Etc/GMT-9", locale="en-GB")
    page.goto(f"{shop.url}/past?camera=door&at={START_MS}&span=60000&end={START_MS + 60_000}")
    press(page, "Download clip")
    strip = page.get_by_role("button", name="Timeline of Door")

    def export(*seconds):
        for second in seconds:
            strip.click(position={"x": strip.bounding_box()["width"] * second / 60, "y": 10})
        press(page, "Save MP4")

    def local(second):
        return datetime.fromtimestamp(START // SECOND + second, timezone(timedelta(hours=9)))

    status = page.locator("#export [role=status]")
    export(10.5, 20.5)
    expect(status).to_contain_text(re.compile(rf"no video from [^+]*, {local(10):%H:%M:%S} to"))
    with page.expect_download() as download:
        export(50.5, 13.5)
    name = f"door_{local(AFTER_GAP_S):%Y-%m-%d_%H-%M-%S}.mp4"
    assert download.value.suggested_filename == name
    expect(status).to_contain_text("the video begins only at")


def test_a_missing_object_is_checked_saved_and_removed_with_a_finger(tabs, shop):
    tabs.allow(f"{FAILED_REQUEST}|status of 400")
    page = tabs.open("phone")
    open_frame(page, shop, 2)
    page.locator(".board").scroll_into_view_if_needed()
    area = page.locator(".board").bounding_box()
    scrolled = page.evaluate("scrollY")
    device = page.context.new_cdp_session(page)
    for step in range(6):
        point = {"x": area["x"] + 200 + 4 * step, "y": area["y"] + 150 - 25 * step}
        touch = {"type": "touchMove" if step else "touchStart", "touchPoints": [point]}
        device.send("Input.dispatchTouchEvent", touch)
    device.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
    page.wait_for_function("before => scrollY > before", arg=scrolled)

    press(page, "Add missing object")
    page.get_by_label("Class of the missed object").fill("persno")
    press(page, "Mark as missing")
    expect(page.locator("#look .advice")).to_contain_text("did you mean 'person'?")
    page.route("**/past/verdicts", lose_answer, times=1)
    page.get_by_label("Class of the missed object").fill("person")
    press(page, "Mark as missing")
    expect(page.locator("#hint")).to_have_text("Saved: person is missing.")
    assert [mark.label for mark in shop.marks()] == ["person"]

    page.reload()
    page.get_by_role("button", name="missing: person").press("Enter")
    assert_fits(page)
    press(page, "Unmark")
    expect(page.locator("#hint")).to_have_text("The mark is removed.")
    assert shop.marks() == []


def test_a_crossing_is_marked_and_played_with_its_approach(tabs, shop):
    tabs.allow(FAILED_REQUEST)
    page = tabs.open("phone")
    page.goto(f"{shop.url}/events?camera=door&kind=crossing")
    event = page.locator("#events li")
    thumbnail, badge = (event.locator(name).bounding_box() for name in (".thumbnail", ".badge"))
    assert badge["height"] < thumbnail["height"] / 4
    assert badge["width"] < thumbnail["width"]
    expect(event.locator(".badge")).to_contain_text("(in)")

    page.route("**/past/marks?*", lose_answer, times=1)
    press(page, "Mark as wrong")
    expect(event).to_contain_text("Marked as wrong")
    page.route("**/past/marks?*", lambda route: route.abort(), times=1)
    press(page, "Unmark")
    expect(event).to_contain_text("Not saved")
    press(page, "Unmark")
    expect(event.get_by_role("button", name="Mark as wrong")).to_be_visible()
    assert shop.marks() == []

    with page.expect_request("**/past/clips") as clip:
        event.locator(".event").click()
    assert clip.value.post_data_json["at"] == START_MS + 1000
    expect(page.locator(".crossed line")).to_have_attribute("x1", "0.8")
    page.locator("#marking").get_by_role("button", name="Mark as wrong").click()
    expect(event).to_contain_text("Marked as wrong")
    page.evaluate("document.querySelector('#look.playing #play')?.click()")  # unless it has ended
    page.get_by_role("slider", name="Position").fill("1")
    expect_paused_at(page, 2)
    page.locator(".board .wrong").first.press("Enter")
    page.locator("#look").get_by_role("button", name="Unmark").click()
    expect(event).not_to_contain_text("Marked as wrong")
    assert shop.marks() == []
    page.go_back()
    expect(page.locator("#event")).to_be_hidden()
    expect(event).to_be_visible()


def test_the_sql_example_has_rows_and_an_error_replaces_them(tabs, shop):
    tabs.allow("status of 400")
    page = tabs.open()
    page.goto(f"{shop.url}/past")
    expect(page.get_by_role("button", name="Timeline of Door").locator(".found")).not_to_have_count(
        0
    )
    press(page, "Run query")
    expect(page.locator("#ask tbody tr").first).to_be_visible()
    page.get_by_label("Query results with SQL").fill("FROM nothing")
    press(page, "Run query")
    expect(page.locator("#asked")).to_contain_text("available tables")
    expect(page.locator("#ask table")).to_be_hidden()
