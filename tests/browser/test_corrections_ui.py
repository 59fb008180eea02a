"""The owner's path from a false alarm to an update and back, with real learning."""

import re

import av
import numpy as np
import pytest
from playwright.sync_api import expect

from edgesdk import start_node
from edgesdk.config import parse_config
from tests.browser.conftest import assert_fits
from tests.integrations.home_assistant.mock_camera import SIDE, write_detector
from tests.waiting import wait_for

FPS = 2
PERIOD_S = 45  # longer than a hidden track is kept
LIT_S = 5
ALARMS = 3
VISIT_S = 120
CONFIG = """node = {{ name = "shop", state = "state", cache = "cache" }}
    web.listen = "127.0.0.1:0"
    history = {{ path = "history", free = "0%" }}
    cameras.door = {{ uri = "{video}?pace=fast", keep = "1d" }}
    apps.people = {{ app = "people.py:people", isolation = "thread" }}"""
APPLICATION = """import edgesdk as edge
@edge.app(deadline="60s")
def people(camera):
    return camera.detect("{card}").track()
"""


def write_video(file):
    """Writes a lamp that lights up now and then, which the mock detector takes for a person.

    A visitor comes last, at another place.
    """
    with av.open(str(file), "w") as output:
        stream = output.add_stream("libx264", rate=FPS, options={"g": "10", "bf": "0"})
        stream.codec_context.width = SIDE
        stream.codec_context.height = SIDE
        for number in range(ALARMS * PERIOD_S * FPS):
            image = np.zeros((SIDE, SIDE, 3), np.uint8)
            if LIT_S <= number / FPS % PERIOD_S < 2 * LIT_S:
                image[40:80, 40:80] = 255
            if VISIT_S <= number / FPS < VISIT_S + LIT_S:
                image[120:160, 120:160] = 120, 255, 255
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "bgr24")))
        output.mux(stream.encode())


@pytest.fixture
def url(tmp_path):
    card = write_detector(tmp_path)
    card.write_text(card.read_text().replace('"person"', '"person", 2 = "cat"'))
    (tmp_path / "people.py").write_text(APPLICATION.format(card=card))
    write_video(tmp_path / "lamp.mp4")
    config = parse_config(CONFIG.format(video=tmp_path / "lamp.mp4"), directory=tmp_path)
    with start_node(config) as node:
        yield node.url


def test_marks_are_learnt_confirmed_undone_and_corrected(tabs, url):
    page = tabs.open("phone")

    def is_recorded():
        events = page.request.get(f"{url}/past/events").json()["events"]
        return [event["video"] for event in events] == ["recorded"] * (ALARMS + 1)

    wait_for(is_recorded, "the false alarms and the visitor", every=0.2)
    page.goto(f"{url}/events")
    visitor, other_alarm, _, event = (page.locator("#events li").nth(n) for n in range(4))
    event.get_by_label("Other class").select_option("cat")
    expect(event).to_contain_text("Marked as cat")
    event.get_by_role("button", name="Unmark").click()
    for marked in (event, other_alarm, visitor):
        marked.get_by_role("button", name="Mark as wrong").click()
        expect(marked).to_contain_text("Marked as wrong")

    panel = page.locator("#learning")
    panel.get_by_role("button", name="Learn from marks").click()
    expect(panel).to_contain_text(re.compile("In progress|Result of|Learning failed"))
    page.reload()
    expect(event).to_contain_text("Marked as wrong")
    expect(panel).to_contain_text(re.compile("Result of|Learning failed"))
    assert "needs your confirmation" in panel.inner_text()
    assert "Marks corrected: 3 of 3" in panel.inner_text()

    suspect = panel.locator("li").first
    expect(suspect).to_contain_text("person, marked as wrong")
    change = panel.locator("li").nth(1)
    expect(change).to_contain_text("vanishes")
    change.scroll_into_view_if_needed()
    page.wait_for_function("() => document.querySelector('#learning img').naturalWidth > 0")
    assert_fits(page)

    panel.get_by_role("button", name="Apply anyway").click()
    expect(panel).to_contain_text("Update in use: mock-people+")
    panel.get_by_role("button", name="Undo").click()
    expect(panel).to_contain_text("Undone")
    expect(panel).not_to_contain_text("Update in use")
    expect(panel).to_contain_text("counts --recompute")

    panel.locator("summary").click()
    suspect.get_by_role("button", name="Unmark").click()
    expect(panel).to_contain_text("Marks corrected: 2 of 2")
    expect(visitor.get_by_role("button", name="Mark as wrong")).to_be_visible()
    expect(panel).not_to_contain_text(re.compile("suspect|Apply anyway"))
    other_alarm.get_by_role("button", name="Unmark").click()
    expect(panel).to_contain_text("A mark has been taken back")
    expect(panel).not_to_contain_text(re.compile("Marks corrected|None is real"))

    other_alarm.get_by_role("button", name="Mark as wrong").click()
    expect(other_alarm).to_contain_text("Marked as wrong")
    panel.get_by_role("button", name="Learn from marks").click()
    panel.get_by_role("button", name="None is real: apply").click()
    expect(panel).to_contain_text("Update in use")
