"""The description on the events page. ``.ci/run search`` repeats this with the real model."""

import os
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import assert_fits
from tests.site.search.colour_model import install_in
from tests.site.search.sites import Site, camera_table, history_table, minutes, store_object

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("search")
    cache = os.environ.get("EDGESDK_TEST_SEARCH_CACHE") or install_in(folder / "model")
    with Site(folder, Path(cache)) as site, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder))
        for minute, (colour, label) in enumerate({"red": "car", "blue": "bus"}.items()):
            store_object(site.camera("a", "door"), minutes(minute), minute, colour, label)
        store_object(site.camera("a", "yard"), minutes(5), 5, "green", "dog")
        tables = history_table("a") + camera_table("door") + camera_table("yard")
        site.write("a", tables, holds_model=True)
        site.start("a")
        site.wait_for_events("a", 3)
        yield site.running["a"].url


def test_a_description_orders_the_events_with_the_filters_and_stays_in_the_address(page, url):
    page.goto(f"{url}/events")
    events = page.locator(".event")
    expect(events).to_contain_text(["dog", "bus", "car"])

    description = page.get_by_label("Description")
    description.fill("the colour red")
    description.press("Enter")
    expect(page.get_by_role("heading", name="Best matches")).to_be_visible()
    expect(events.first).to_contain_text("car")
    expect(page.get_by_text("All events of the searched cameras are indexed.")).to_be_visible()
    page.wait_for_function("() => document.querySelector('.event img').naturalWidth > 0")
    assert_fits(page)

    page.get_by_label("Camera").select_option("door")
    expect(events).to_have_count(2)
    page.reload()
    expect(description).to_have_value("the colour red")
    expect(events).to_contain_text(["car", "bus"])
    events.first.click()
    page.wait_for_function("() => document.querySelector('video')?.currentTime > 0")
    page.keyboard.press("Escape")

    description.fill(MARKUP)
    with page.expect_response("**/past/search*"):
        description.press("Enter")
    expect(events).to_have_count(2)
    page.get_by_label("Class", exact=True).fill("zebra")
    page.keyboard.press("Enter")
    expect(page.get_by_text("No indexed events")).to_be_visible()
    expect(page.get_by_text("are indexed")).to_be_hidden()
    page.get_by_label("Class", exact=True).fill("")
    description.fill("")
    expect(page.get_by_role("heading", name="Best matches")).to_be_hidden()
    expect(events).to_contain_text(["bus", "car"])
