"""Editing a camera on the page Live, and the page Counts, with a mouse and with a finger."""

import csv
import re
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import expect

from edgesdk import start_node
from edgesdk.support.toml import loads
from tests.browser.conftest import assert_fits
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera
from tests.node.shop import PORCH_ZONE, write_shop


@pytest.fixture
def shop(tmp_path):
    with closing(MockCamera()) as camera:
        camera.people = [PORCH]
        file = write_shop(tmp_path, camera, PORCH_ZONE)
        with start_node(file) as node:
            yield file, node.url


def drag(page, *points):
    """Presses at the first point of the image, and releases at the last."""
    box = page.locator("#viewer svg").bounding_box()
    places = [(box["x"] + x * box["width"], box["y"] + y * box["height"]) for x, y in points]
    if not page.evaluate("navigator.maxTouchPoints"):
        page.mouse.move(*places[0])
        page.mouse.down()
        page.mouse.move(*places[-1], steps=3)
        page.mouse.up()
        return

    device = page.context.new_cdp_session(page)
    for number, (x, y) in enumerate(places):
        touch = {"type": "touchMove" if number else "touchStart", "touchPoints": [{"x": x, "y": y}]}
        device.send("Input.dispatchTouchEvent", touch)
    device.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})


def press(page, name):
    page.locator("#viewer").get_by_role("button", name=name, exact=True).click()


def save(page, file, outcome="Saved."):
    press(page, "Save")
    expect(page.locator(".outcome")).to_have_text(outcome)
    return loads(file.read_text())["apps"]["door"]["params"]


def near(*points):
    return [pytest.approx(point, abs=0.01) for point in points]


def test_shapes_are_drawn_moved_renamed_and_deleted(page, shop):
    file, url = shop
    page.goto(f"{url}/#camera=door")
    press(page, "Draw a line")
    drag(page, (0.8, 0.2), (0.8, 0.9))
    press(page, "Reverse")
    page.get_by_label("Name").fill("porch")
    expect(page.locator(".outcome")).to_contain_text("used twice")
    page.get_by_label("Name").fill("<b>In/Out</b>")
    press(page, "Ignore an area")
    for corner in ((0.1, 0.1), (0.5, 0.1), (0.5, 0.3)):
        drag(page, corner)
    page.get_by_label("Ignore only motion").check()
    page.get_by_label("Score").fill("0,6")
    assert_fits(page)
    params = save(page, file)
    assert params["lines"] == {"<b>In/Out</b>": near((0.8, 0.9), (0.8, 0.2))}
    assert params["ignore_motion"] == {"area": near((0.1, 0.1), (0.5, 0.1), (0.5, 0.3))}
    assert params["score"] == 0.6

    drag(page, (0.8, 0.4), (0.7, 0.4))
    drag(page, (0.7, 0.2), (0.9, 0.1))
    press(page, "porch")
    page.get_by_label("Name").fill("till")
    press(page, "area")
    press(page, "Delete")
    params = save(page, file)
    assert params["lines"] == {"<b>In/Out</b>": near((0.7, 0.9), (0.9, 0.1))}
    assert list(params["zones"]) == ["till"]
    assert "ignore_motion" not in params


def test_a_ground_is_marked_checked_moved_and_deleted(page, tabs, shop):
    file, url = shop
    tabs.allow("400")
    page.goto(f"{url}/#camera=door")
    press(page, "Mark the ground")
    for corner in ((0.2, 0.9), (0.8, 0.9), (0.6, 0.4), (0.9, 0.2)):
        drag(page, corner)
    expect(page.locator(".outcome")).to_contain_text("sides A and B")
    page.get_by_label("Side A").fill("3,5")
    page.get_by_label("Side B").fill("10")
    expect(page.locator(".outcome")).to_contain_text("fold it over")
    expect(page.get_by_role("button", name="Save")).to_be_disabled()

    drag(page, (0.9, 0.2), (0.4, 0.4))
    expect(page.locator("#viewer .hint").first.first).to_contain_text("0.5 m by 0.5 m")
    expect(page.locator(".metres .over")).to_be_visible()
    expect(page.locator(".no-speed").first).to_be_visible()
    expect(page.locator("#viewer .hint").first).to_contain_text("too flat for speeds of people")
    assert_fits(page)
    rows = (0.2, 0.9, 0, 0), (0.8, 0.9, 3.5, 0), (0.6, 0.4, 3.5, 10), (0.4, 0.4, 0, 10)
    assert save(page, file)["ground"] == near(*rows)

    press(page, "ground")
    drag(page, (0.7, 0.8), (0.8, 0.8))
    moved = save(page, file, re.compile(r"Saved\. The new ground applies from now on"))
    assert moved["ground"] == near(*[(x + 0.1, *rest) for x, *rest in rows])
    press(page, "Mark the ground")
    press(page, "Delete")
    assert "ground" not in save(page, file)


def test_a_refused_edit_is_offered_as_text_and_survives_closing(tabs, shop):
    file, url = shop
    tabs.allow("409")
    page = tabs.open()
    page.goto(f"{url}/#camera=door")
    page.get_by_label("Classes").fill("person, dog")
    expect(page.get_by_role("button", name="Save")).to_be_enabled()
    file.write_text(f"{file.read_text()}# by hand\n")
    press(page, "Save")
    expect(page.locator(".outcome")).to_contain_text("has changed on disk")
    params = loads(page.locator("#viewer pre").inner_text())["apps"]["door"]["params"]
    assert (params["classes"], list(params["zones"])) == (["person", "dog"], ["porch"])

    press(page, "Close")
    page.get_by_role("button", name="live view of").click()
    expect(page.get_by_label("Classes")).to_have_value("person, dog")
    press(page, "Discard")
    expect(page.get_by_label("Classes")).to_have_value("person")


def test_a_drawing_is_saved_after_a_failed_load(tabs, shop):
    file, url = shop
    tabs.allow("ERR_FAILED")
    page = tabs.open()
    page.route("**/cameras/door/watch", lambda route: route.abort())
    page.goto(f"{url}/#camera=door")
    press(page, "Draw a line")
    drag(page, (0.8, 0.2), (0.8, 0.9))
    press(page, "Save")
    expect(page.locator(".outcome")).to_contain_text("Not saved")

    page.unroute("**/cameras/door/watch")
    assert save(page, file)["lines"] == {"line": near((0.8, 0.2), (0.8, 0.9))}


def test_counts_show_today_and_download_it(page, shop):
    page.goto(shop[1])
    expect(page.locator(".outputs div", has_text="porch total")).to_contain_text("1")
    page.get_by_role("link", name="Counts").click()
    card = page.locator(".counter", has_text="=Door: porch")
    expect(card.locator(".outputs div", has_text="entered today").locator("b")).to_have_text("1")
    expect(card.locator(".reading")).to_contain_text("A week earlier: before the first stored")
    expect(card.locator(".reading")).to_contain_text("Counted since")
    assert_fits(page)

    page.get_by_role("button", name="7 days").click()
    expect(page.get_by_role("combobox", name="By")).to_have_value("day")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download CSV").click()
    rows = list(csv.DictReader(Path(download.value.path()).read_text("utf-8-sig").splitlines()))
    assert [row["in"] for row in rows] == [""] * 6 + ["1"]


def test_counts_compare_only_analysed_days_and_drop_figures_after_a_failure(page, shop):
    def answer_as_on_the_eighth_day(route):
        report = route.fetch().json()
        for counter in report["counters"]:
            day = counter["today"] | {"in": 110, "marks": [], "missing_seconds": 0}
            evening = day | {"in": 9, "marks": ["partly analysed"], "missing_seconds": 80_000}
            del counter["since"]
            counter["periods"] = [day] * 7
            counter["previous"][-2:] = evening, day | {"in": 100}
        route.fulfill(json=report)

    page.goto(shop[1])
    page.get_by_role("link", name="Counts").click()
    card = page.locator(".counter", has_text="=Door: porch")
    expect(card).to_be_visible()
    page.route("**/past/counts?from=*", answer_as_on_the_eighth_day)
    page.get_by_role("button", name="7 days").click()
    change = card.locator(".outputs div", has_text="on a week earlier, in 1 of 7 days")
    expect(change.locator("b")).to_have_text("+10 %")

    page.route("**/past/counts?from=*", lambda route: route.fulfill(body="not JSON"))
    page.get_by_role("button", name="30 days").click()
    expect(card).to_have_count(0)
    page.evaluate("dispatchEvent(new Event('resize'))")
    assert card.count() == 0
