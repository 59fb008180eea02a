"""The pages of a study of video files."""

from contextlib import closing

import pytest
from playwright.sync_api import expect

from edgesdk.config import load_config
from edgesdk.node.survey.editor import StudyEditor
from edgesdk.node.survey.pages import study_server
from tests.browser.conftest import assert_fits
from tests.browser.test_editor_and_counts import drag, press
from tests.node.survey.cards import add, count, film, new_study


@pytest.fixture
def url(tmp_path):
    film(tmp_path / "card/20200220_070000.mp4", range(100))
    film(tmp_path / "card/20200220_080000.mp4", range(50))
    with closing(new_study(tmp_path)) as study:
        add(study, tmp_path / "card")
        count(study)
        editor = StudyEditor(study, load_config(study.folder / "study.toml"))
        with closing(editor), closing(study_server(study, editor, "127.0.0.1:0")) as server:
            server.start()
            yield server.url


def test_a_line_is_drawn_on_any_frame_and_the_pages_open_on_the_study(tabs, url, tmp_path):
    page = tabs.open("phone")
    page.goto(url)
    page.get_by_role("button", name="Draw lines, zones and the ground").click()
    page.get_by_label("Position in the videos").fill("12000")
    expect(page.get_by_label("Time of the frame")).to_have_value("2020-02-20T08:00:02")
    press(page, "Draw a line")
    drag(page, (0.3, 0.98), (0.3, 0.1))
    expect(page.locator(".preview")).to_contain_text("this line would count 3 in and 0 out")
    press(page, "Save")
    expect(page.locator(".outcome")).to_contain_text("Saved.")
    assert_fits(page)

    page.goto(f"{url}/counts")
    expect(page.locator(".counter .outputs")).to_have_text(["3in this period0out this period"] * 2)
    assert_fits(page)
    page.goto(f"{url}/past")
    expect(page.locator("#look")).to_contain_text("Feb 20, 2020, 7:00:00")
    page.goto(f"{url}/audit")
    expect(page.get_by_label("From")).to_have_value("2020-02-20T07:00")

    (tmp_path / "card").rename(tmp_path / "elsewhere")
    expect(page.locator("#study-notes")).to_contain_text("2 video files have moved")
