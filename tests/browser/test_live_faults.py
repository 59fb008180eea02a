"""Live, its editor and sign-in with two users, requests that fail, and a node that restarts."""

import re
from contextlib import closing

import httpx
import pytest
from playwright.sync_api import expect

from edgesdk import start_node
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.support.listen import free_port
from edgesdk.support.toml import loads
from tests.browser.conftest import assert_fits
from tests.browser.test_editor_and_counts import drag, near, press, save
from tests.integrations.home_assistant.mock_camera import PORCH, STREET, MockCamera
from tests.node.shop import PORCH_ZONE, write_shop
from tests.waiting import PATIENCE

WATCH = "**/cameras/door/watch"
LEFT = (0.7, 0.1), (0.7, 0.4)
RIGHT = (0.9, 0.1), (0.9, 0.4)
PASSWORD = "correct horse"
NETWORK_ERRORS = "ERR_FAILED|ERR_CONNECTION|ERR_EMPTY_RESPONSE"


class Shop:
    """A node that keeps its address across restarts. Somebody stands in its zone ``porch``."""

    def __init__(self, folder):
        self.camera = MockCamera()
        self.camera.people = [PORCH]
        self.file = write_shop(folder, self.camera, PORCH_ZONE, web='remote = "127.0.0.1:0"')
        listen = f'listen = "127.0.0.1:{free_port()}"'
        self.text = self.file.read_text().replace('listen = "127.0.0.1:0"', listen)
        self.file.write_text(self.text)
        self.node = start_node(self.file)

    def params(self):
        return loads(self.file.read_text())["apps"]["door"]["params"]

    def save_elsewhere(self, **params):
        url = f"{self.node.url}/cameras/door/watch"
        edit = {"revision": httpx.get(url).json()["revision"], "params": params}
        httpx.put(url, json=edit, timeout=PATIENCE).raise_for_status()

    def open_editor(self, tabs):
        page = tabs.open()
        page.goto(f"{self.node.url}/#camera=door")
        return page

    def close(self):
        self.node.stop()
        self.camera.close()


@pytest.fixture(scope="module")
def running_shop(tmp_path_factory):
    with closing(Shop(tmp_path_factory.mktemp("shop"))) as shop:
        yield shop


@pytest.fixture
def shop(running_shop):
    running_shop.file.write_text(running_shop.text)
    running_shop.node.reload()
    return running_shop


def draw_line(page, points):
    press(page, "Draw a line")
    drag(page, *points)


def outcome(page):
    return expect(page.locator(".outcome"))


def test_two_windows_keep_both_lines_and_a_conflict_keeps_the_drawing(tabs, shop):
    first, second = shop.open_editor(tabs), shop.open_editor(tabs)
    draw_line(first, LEFT)
    draw_line(second, RIGHT)
    save(first, shop.file)
    assert save(second, shop.file)["lines"] == {"line": near(*LEFT), "line2": near(*RIGHT)}

    drag(second, (0.7, 0.25), (0.6, 0.25))
    shop.save_elsewhere(lines={"line": [[0.5, 0.1], [0.5, 0.4]]})
    press(second, "Save")
    outcome(second).to_contain_text('"line" was changed elsewhere')
    assert shop.params()["lines"]["line"][0] == [0.5, 0.1]
    assert save(second, shop.file)["lines"] == {"line": near((0.6, 0.1), (0.6, 0.4))}

    shop.save_elsewhere(lines={})
    expect(first.locator(".shapes button")).to_have_text(["porch"])


def test_a_surveyed_ground_is_merged_shows_its_misfit_and_is_kept(tabs, shop):
    survey = [[0, 0, 0, 0], [1, 0, 8, 0], [1, 1, 8, 8], [0, 1, 0, 8], [0.5, 0.50005, 4.1, 4]]
    page = shop.open_editor(tabs)
    draw_line(page, LEFT)
    shop.save_elsewhere(ground=survey)
    assert save(page, shop.file)["ground"] == survey
    press(page, "ground")
    expect(page.locator(".hint").first).to_contain_text("The 5 points fit to within 0.0")

    drag(page, (0.5, 0.5), (0.53, 0.5))
    assert len(loads(page.locator("#viewer pre").text_content())["apps"]["door"]["params"]) == 4
    shop.save_elsewhere(ground=survey[:4])
    press(page, "Save")
    outcome(page).to_contain_text('"ground" was changed elsewhere')
    saved = save(page, shop.file, re.compile("^Saved. The new ground applies from now on"))
    assert saved["ground"] == near(*survey[:4], (0.53, 0.5, 4.1, 4))


def test_a_save_that_is_overtaken_or_loses_its_answer_is_confirmed(tabs, shop):
    tabs.allow(f"409|{NETWORK_ERRORS}")
    page = shop.open_editor(tabs)

    def overtake(route):
        if route.request.method == "PUT" and "score" not in shop.params():
            shop.save_elsewhere(score=0.6)
        route.continue_()

    page.route(WATCH, overtake)
    draw_line(page, LEFT)
    params = save(page, shop.file)
    assert (list(params["lines"]), params["score"]) == (["line"], 0.6)

    def lose_the_answer_and_the_network(route):
        if route.request.method != "PUT":
            return route.continue_()
        route.fetch()
        page.route(WATCH, lambda later: later.abort())
        return route.abort()

    page.route(WATCH, lose_the_answer_and_the_network)
    draw_line(page, RIGHT)
    press(page, "Save")
    outcome(page).to_contain_text("not confirmed")
    page.unroute(WATCH)
    outcome(page).to_have_text("Saved.")


def test_text_to_paste_keeps_an_edit_on_disk_and_leaving_asks_first(tabs, shop):
    tabs.allow("409")
    page = shop.open_editor(tabs)
    draw_line(page, LEFT)
    by_hand = "fps = 3, lines = { gate = [[0, 0], [1, 1]] }, zones = { porch"
    shop.file.write_text(shop.text.replace("zones = { porch", by_hand))
    press(page, "Save")
    outcome(page).to_contain_text("has changed on disk")
    expect(page.locator(".how")).to_contain_text("node.toml on shop")
    params = loads(page.locator("#viewer pre").inner_text())["apps"]["door"]["params"]
    assert (params["fps"], set(params["lines"])) == (3, {"gate", "line"})

    press(page, "Close")
    expect(page.locator("#unsaved")).to_contain_text("=Door has unsaved changes. Not saved")
    with page.expect_event("dialog") as question:
        page.evaluate("setTimeout(() => location.assign('/counts'))")
    question.value.dismiss()
    page.get_by_role("button", name="live view of").click()
    expect(page.locator(".shapes button")).to_have_text(["porch", "line", "gate"])


def test_mistakes_are_explained_and_a_new_zone_starts_at_zero(tabs, shop):
    tabs.allow("409")
    page = shop.open_editor(tabs)
    total = page.locator(".outputs div", has_text="porch total").locator("b")
    expect(total).to_have_text(re.compile("^[1-9]"))
    page.get_by_label("Classes").fill("people")
    press(page, "Save")
    outcome(page).to_have_text(re.compile("^Not saved: [^/]* did you mean 'person'[^/]*$"))
    press(page, "Discard")

    press(page, "porch")
    page.get_by_label("Name").fill("hall")
    outcome(page).to_contain_text("The total of the renamed zone hall starts at 0.")
    press(page, "Delete")
    press(page, "Draw a zone")
    for corner in ((0.7, 0.1), (0.8, 0.2), (0.9, 0.3)):
        drag(page, corner)
    page.get_by_label("Name").fill("porch")
    press(page, "Done")
    outcome(page).to_contain_text("its corners are in a row")
    press(page, "porch")
    drag(page, (0.8, 0.2), (0.9, 0.1))
    save(page, shop.file)
    expect(total).to_have_text("0")


def test_signing_in_and_out_has_no_dead_end_and_a_viewer_no_tools(tabs, shop):
    tabs.allow("502|401")
    url = shop.node.remote_url
    link = f"{url}/login#{NodeAccounts(shop.file.parent / 'state').add('vera')}"
    page = tabs.open("phone", ignore_https_errors=True)
    page.goto(link)
    expect(page.locator("#account")).to_have_value("vera")
    page.get_by_label("10 characters").fill(PASSWORD)
    page.keyboard.press("Enter")
    page.get_by_role("button", name="live view of").click()
    expect(page.locator("#viewer").get_by_role("button")).to_have_text(["Regions", "✕"])

    page.route(
        "http://localhost/",
        lambda route: route.fulfill(content_type="text/html", body=f'<a href="{url}/">Shop</a>'),
    )
    page.goto("http://localhost/")
    page.get_by_role("link").click()
    expect(page.locator("#status")).to_have_text("ready")
    assert (
        page.locator("#cameras").bounding_box()["y"] < page.locator(".figures").bounding_box()["y"]
    )
    assert_fits(page)

    page.route("**/api/logout", lambda route: route.fulfill(status=502, content_type="text/html"))
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("header .failure")).to_contain_text("You may still be signed in")
    page.unroute("**/api/logout")
    page.get_by_role("button", name="Sign out").click()
    page.wait_for_url(re.compile("/login"))

    page.goto(link)
    expect(page.get_by_role("alert")).to_contain_text("Sign in as vera")
    page.locator("[name=name]").fill("vera ")
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    page.keyboard.press("Enter")
    expect(page.locator("#status")).to_have_text("ready")


def test_states_follow_a_dead_camera_and_a_restart(tabs, shop):
    tabs.allow(NETWORK_ERRORS)
    live, cluster = tabs.open(), tabs.open()
    live.goto(shop.node.url)
    cluster.goto(f"{shop.node.url}/cluster")
    expect(live.locator("#status")).to_have_text("ready")
    shop.camera.people = [PORCH, STREET]  # a still scene is analysed only every 10 s
    expect(live.locator(".in-time")).to_contain_text("%")
    expect(cluster.locator("#nodes .pill")).to_have_text("online")

    shop.camera.is_on = False
    expect(live.locator("#status")).to_have_text("no camera is streaming")
    expect(live.locator(".in-time")).to_have_text("–")
    live.get_by_role("button", name="Diagnose").click()
    expect(live.locator(".steps")).to_be_visible()

    shop.node.stop()
    expect(cluster.locator("#nodes .pill")).to_have_text("unknown")
    expect(live.locator("#stale")).to_contain_text("Not updated since")
    shop.node = start_node(shop.file)
    expect(live.locator("#status")).to_have_text("no camera is streaming")
    expect(live.locator(".outputs div", has_text="objects total")).to_contain_text(
        re.compile("[1-9]")
    )

    shop.camera.is_on = True
    expect(live.locator("#status")).to_have_text("ready")
    expect(live.locator(".steps")).to_have_count(0)
    expect(live.locator("#stale")).to_be_hidden()
    expect(cluster.locator("#nodes .pill")).to_have_text("online")


def test_a_window_follows_a_renamed_line_and_a_save_names_a_reversal(tabs, shop):
    shop.save_elsewhere(lines={"first": LEFT, "last": RIGHT})
    page = shop.open_editor(tabs)
    expect(page.locator(".shapes button")).to_have_text(["first", "last", "porch"])
    shop.save_elsewhere(lines={"renamed": LEFT, "last": RIGHT})
    expect(page.locator(".shapes button")).to_have_text(["last", "porch", "renamed"])
    outcome(page).to_be_empty()

    press(page, "last")
    press(page, "Reverse")
    outcome(page).to_contain_text("Unsaved changes. The line last is reversed from now on.")
    press(page, "Save")
    outcome(page).to_contain_text("Saved. The line last is reversed from now on.")


def test_a_save_ends_at_once_if_the_cameras_node_does_not_answer(tabs, shop):
    page = shop.open_editor(tabs)
    draw_line(page, LEFT)
    methods = []

    def frozen(route):
        methods.append(route.request.method)
        route.fulfill(json={"app": "", "node": "far", "params": {}, "refusal": "far is silent"})

    page.route(WATCH, frozen)
    press(page, "Save")
    outcome(page).to_have_text("Not saved: far is silent.")
    assert "PUT" not in methods


def test_a_user_who_is_signed_out_keeps_the_drawing_and_gets_a_link(tabs, shop, caplog):
    tabs.allow("401")
    accounts = NodeAccounts(shop.file.parent / "state")
    page = tabs.open("phone", ignore_https_errors=True)
    page.goto(f"{shop.node.remote_url}/login#{accounts.add('edna')}")
    accounts.allow_edits("edna", True)
    page.get_by_label("10 characters").fill(PASSWORD)
    page.keyboard.press("Enter")
    page.get_by_role("button", name="live view of").click()
    draw_line(page, LEFT)

    with page.expect_event("dialog") as question:
        accounts.invite_named("edna")
    question.value.dismiss()
    expect(page.locator("#viewer").get_by_role("link", name="Sign in again")).to_be_visible()
    expect(page.locator("#status")).to_have_text("signed out")
    expect(page.locator(".shapes button")).to_have_text(["porch", "line"])
    assert "ASGI" not in caplog.text
