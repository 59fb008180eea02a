"""The editor's preview, the heat map and the page Audit, on a recorded yard."""

import re
from datetime import datetime
from pathlib import Path

import pytest
from playwright.sync_api import expect

from edgesdk.history.audit.tally_file import read_tally
from tests.browser.conftest import assert_fits
from tests.browser.test_editor_and_counts import drag, press
from tests.history.audit.gate import START_MS, recorded_gate
from tests.waiting import wait_for

START = datetime.fromtimestamp(START_MS / 1000)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with recorded_gate(tmp_path_factory.mktemp("gate")) as address:
        yield address


def test_a_line_shows_what_it_would_count_while_it_is_moved(page, url):
    page.goto(f"{url}/#camera=yard")
    press(page, "Paths")
    expect(page.locator(".preview")).to_contain_text("The paths of 2 objects")
    press(page, "gate")
    expect(page.locator(".preview")).to_contain_text("0 in and 1 out")
    drag(page, (0.7, 0.3), (0.45, 0.3))
    expect(page.locator(".preview")).to_contain_text("0 in and 2 out")
    drag(page, (0.45, 0.3), (0.005, 0.3))
    is_narrow = page.viewport_size["width"] < 640
    expect(page.locator(".line-advice" if is_narrow else ".preview")).to_contain_text(
        "Move it right"
    )
    assert_fits(page)


def test_the_heat_map_is_shown_and_downloaded(page, url):
    page.goto(f"{url}/counts?from={START.date()}&to={START.date()}")
    expect(page.locator("#heat canvas")).to_have_attribute(
        "aria-label", re.compile("yard, all classes")
    )
    with page.expect_download() as download:
        page.get_by_role("button", name="Download PNG").click()
    assert Path(download.value.path()).read_bytes().startswith(b"\x89PNG")
    assert_fits(page)


def test_a_tally_is_made_saved_resumed_and_compared(page, url):
    page.goto(f"{url}/audit")
    expect(page.get_by_label("From")).not_to_have_value("")
    page.get_by_label("From").fill(f"{START:%Y-%m-%dT%H:%M}")
    page.get_by_role("button", name="Begin a tally").click()
    page.get_by_role("button", name="gate out").click()
    page.keyboard.press("1")
    page.keyboard.press("Backspace")
    page.get_by_label("Speed").select_option("4")
    page.get_by_role("button", name="Play").click()
    expect(page.locator("#state")).to_contain_text(re.compile(r"1\d s watched"))
    assert page.locator("#tallying rect").count() == 0

    with page.expect_download() as download:
        page.get_by_text("Download CSV").click()
    assert read_tally(Path(download.value.path())).crossings == [(START_MS, "gate", "out", "")]

    page.reload()
    page.get_by_role("button", name="Compare").click()
    expect(page.locator("#result tbody tr").nth(1)).to_have_text("gateout101100")
    expect(page.locator("#result li a")).to_have_count(2)
    assert_fits(page)


def begin_tally(page, url):
    page.goto(f"{url}/audit")
    expect(page.get_by_label("From")).not_to_have_value("")
    page.get_by_label("From").fill(f"{START:%Y-%m-%dT%H:%M}")
    page.get_by_role("button", name="Begin a tally").click()
    expect(page.get_by_role("button", name="gate out")).to_be_visible()
    return page.locator("#crossing-rows tr")


def test_classes_have_keys_and_any_crossing_can_be_removed(tabs, url):
    page = tabs.open("phone", timezone_id="Pacific/Chatham")
    rows = begin_tally(page, url)
    expect(page.locator("#clock")).to_contain_text(f":{START:%M:%S}")  # not 45 minutes later
    page.get_by_label("Class", exact=True).fill("car")
    for key in ("Enter", "1", "d", "2", "a", "1"):
        page.keyboard.press(key)
    expect(rows.locator("td:nth-child(3)")).to_have_text(["", "person", "car"])

    rows.nth(1).get_by_role("button", name="Remove").click()
    expect(rows).to_have_count(2)
    page.keyboard.press("Backspace")
    expect(rows).to_have_count(3)
    page.get_by_role("button", name="Compare").click()
    expect(page.locator("#result tbody tr").first).to_be_visible()

    page.reload()
    expect(rows).to_have_count(3)
    expect(page.get_by_role("button", name="Undo")).to_be_disabled()
    page.get_by_role("button", name="Compare").click()
    expect(page.locator("#result tbody tr").first).to_be_visible()
    rows.first.get_by_role("button", name="Remove").click()
    expect(page.locator("#result")).to_be_empty()
    assert_fits(page)


def test_a_second_window_stops_and_keeps_its_crossings(tabs, url):
    tabs.allow("400")
    first, second = tabs.open(), tabs.open("phone")
    begin_tally(first, url)
    with first.expect_response("**/tallies/*"):
        first.keyboard.press("1")
    second.goto(first.url)
    expect(second.locator("#crossing-rows tr")).to_have_count(1)
    with first.expect_response("**/tallies/*"):
        first.keyboard.press("1")

    second.keyboard.press("2")
    expect(second.locator("#rival")).to_contain_text("only this window has: 1")
    second.keyboard.press("2")
    assert_fits(second)
    with second.expect_response("**/tallies/*"):
        second.get_by_role("button", name="Add them").click()
    first.reload()
    expect(first.locator("#crossing-rows td:nth-child(2)")).to_have_text(
        ["gate out", "gate in", "gate in"]
    )


def test_a_tally_is_proposed_to_begin_after_the_last_edit_of_a_line(tabs, tmp_path):
    with recorded_gate(tmp_path) as url:
        page = tabs.open()
        page.goto(f"{url}/#camera=yard")
        press(page, "gate")
        page.get_by_label("Name").fill("door")
        press(page, "Save")
        expect(page.locator(".outcome")).to_have_text("Saved.")
        versions = tmp_path / "state/line-versions.json"
        wait_for(lambda: "yard.door" in versions.read_text(), "the line's new version")
        page.goto(f"{url}/audit")
        expect(page.locator("#caution")).to_contain_text("The line door was edited at")
        page.get_by_label("From").fill(f"{START:%Y-%m-%dT%H:%M}")
        page.get_by_role("button", name="Begin a tally").click()
        expect(page.locator("#caution")).to_contain_text("before the last edit of door")
