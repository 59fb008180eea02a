"""The portal, as its users drive it. Every camera and tile comes from a server of the test."""

import io
import json
import re
import zipfile
from contextlib import ExitStack, closing

import cv2
import numpy as np
import pytest
from playwright.sync_api import expect
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.errors import ProgramError
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.fleet.portal.server import run_portal
from edgesdk.runtime.scripts.sandbox import check_sandbox
from edgesdk.support.listen import free_port
from edgesdk.support.web.server import HttpServer
from tests.browser.conftest import assert_fits
from tests.fleet.portal.conftest import RunningPortal, portal  # noqa: F401

PASSWORD = "a long password"
MARKUP = "<img src=x onerror=alert(1)>"
SCRIPT = b"""import cv2
video = cv2.VideoCapture(0)
print("ready <b>")
while True:
    found, frame = video.read()
    if not found:
        break
    cv2.imshow("edges", cv2.Canny(frame, 50, 150))
print("finished")
"""


@pytest.fixture(scope="module")
def images():
    """A server whose every path is a JPEG. ``referers`` has the Referer of each tile request."""
    frame = np.full((180, 320, 3), (190, 160, 120), np.uint8)
    cv2.fillPoly(frame, [np.array([[140, 70], [180, 70], [290, 180], [30, 180]])], (90, 90, 90))
    jpeg, referers = cv2.imencode(".jpg", frame)[1].tobytes(), []

    async def image(request):
        if "tiles" in request.url.path:
            referers.append(request.headers.get("referer"))
        return Response(jpeg, media_type="image/jpeg")

    with closing(
        HttpServer(Starlette(routes=[Route("/{path:path}", image)]), "127.0.0.1:0")
    ) as one:
        one.start()
        one.referers = referers
        yield one


@pytest.fixture
def site(portal, images):  # noqa: F811
    """A portal with three cameras in Zurich, one in Bern and one without a position."""
    places = [
        ("Bellevue", 47.367, 8.545),
        ("Central", 47.377, 8.544),
        (MARKUP, 47.372, 8.53),
        ("Bern", 46.948, 7.447),
        ("Depot", None, None),
    ]
    rows = [
        {"name": name, "lat": lat, "lon": lon, "url": f"{images.url}/{index}.jpg"}
        for index, (name, lat, lon) in enumerate(places)
    ]
    listed = read_camera_list(json.dumps(rows).encode(), local=True)
    portal.parts.cameras.store("swiss", listed, trusted=True)
    return portal


def sign_in(page, site, role="admin"):
    page.goto(f"{site.url}/login#{site.parts.accounts.add(role, role)}")
    page.get_by_label("Password, 10").fill(PASSWORD)
    page.keyboard.press("Tab")
    page.keyboard.press("Space")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#count")).to_contain_text("camera")


def confirm(page, answer="Delete"):
    page.get_by_role("alertdialog").get_by_role("button", name=answer).click()


def choose_file(field, file):
    # Unlike a user, set_input_files acts on a field that the page's script has not yet shown.
    expect(field).to_be_visible()
    field.set_input_files(file)


def test_import_with_preview(page, portal, images):  # noqa: F811
    sign_in(page, portal)
    page.get_by_role("link", name="Import a camera list").click()
    secret = images.url.replace("//", "//user:hunter2@")
    text = (
        "Kamery miejskie;;;;\r\nKod;Ulica;Obraz;Szerokość geogr.;Długość geogr.\r\n"
        f"K1;Łódź Śródmieście;{secret}/1.jpg;51,77;19,46\r\n"
        f"K2;Świętokrzyska;{images.url}/2.jpg?key=hunter2;;\r\nK3;Żoliborz;;52,27;20,98\r\n"
    )
    file = {"name": "kamery (1).csv", "mimeType": "text/csv", "buffer": text.encode("cp1250")}
    choose_file(page.locator("#source [name=file]"), file)
    expect(page.get_by_label("Name of the list")).to_have_value("kamery")
    page.get_by_label("Name of the list").press("Enter")
    preview, rows = page.locator("#preview"), page.locator("#preview tbody")
    expect(rows).to_contain_text("Łódź Śródmieście51.77000, 19.46000")
    expect(preview).to_contain_text("guessed as Central European")
    expect(preview.locator(".mistakes")).to_contain_text("row 5: it has no address")
    expect(preview.locator(".unplaced")).to_contain_text("row 4: Świętokrzyska has no position")
    page.get_by_label("Encoding").select_option("cp1252")
    expect(rows).to_contain_text("£ódŸ")
    page.get_by_label("Encoding").select_option("cp1250")
    expect(rows).to_contain_text("Łódź")
    page.get_by_label("Swap latitude").check()
    expect(rows).to_contain_text("19.46000, 51.77000")
    preview.locator("[name=tags]").select_option("Kod")
    expect(rows).to_contain_text("K2")
    assert "hunter2" not in page.content()
    assert portal.parts.cameras.find({}) == []
    assert_fits(page)
    page.get_by_role("button", name="Import 2 cameras").click()
    expect(page.get_by_role("link", name="Show the map")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("#count")).to_have_text("1 camera in view, 1 without a position")
    assert [camera["tags"] for camera in portal.parts.cameras.find({})] == [["K1"], ["K2"]]


def test_map(page, site):
    sign_in(page, site, "viewer")
    count, cluster = page.locator("#count"), page.locator(".cluster")
    expect(count).to_have_text("4 cameras in view, 1 without a position")
    expect(cluster).to_have_text("3")  # at the scale of the world, it would be 4
    expect(page.locator("#cameras")).to_contain_text(MARKUP)
    cluster.click()
    expect(page.locator(".pin")).to_have_count(3)
    page.locator(".pin[title=Central]").click()
    expect(page.locator("#camera-name")).to_have_text("Central")
    expect(page.get_by_role("button", name="Delete")).to_have_count(0)
    page.keyboard.press("Escape")

    page.locator("#map").press("0")
    expect(cluster).to_have_text("3")
    page.get_by_role("button", name="Select an area").click()
    box = cluster.bounding_box()
    page.mouse.move(box["x"] - 20, box["y"] + box["height"] + 10)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] + 5, box["y"] - 5, steps=3)
    page.mouse.up()
    expect(page.locator("#chosen b")).to_have_text("3 selected")

    page.get_by_label("Search cameras").fill("bern")
    page.keyboard.press("Enter")
    expect(count).to_have_text("1 camera in view")
    page.locator("#map").press("Enter")
    expect(page.locator("#camera-name")).to_have_text("Bern")
    page.keyboard.press("Escape")
    page.get_by_label("Search cameras").fill("")
    page.get_by_role("button", name="Show all").click()
    expect(count).to_contain_text("4 cameras in view")
    assert_fits(page)


def test_map_across_the_date_line(tabs, portal, images):  # noqa: F811
    text = f"name,url,lat,lon\nWest,{images.url}/w,-17,179.5\nEast,{images.url}/e,-16.5,-179.5"
    portal.parts.cameras.store("fiji", read_camera_list(text.encode(), local=True), trusted=True)
    page = tabs.open(color_scheme="dark")
    sign_in(page, portal)
    west, east = (page.locator(f".pin[title={name}]").bounding_box() for name in ("West", "East"))
    assert 0 < west["x"] < east["x"] - 300
    page.keyboard.down("Shift")
    page.mouse.move(east["x"] - 30, east["y"] + 50)
    page.mouse.down()
    page.mouse.move(east["x"] + 30, east["y"] - 10, steps=3)
    page.mouse.up()
    expect(page.get_by_label("Select East")).to_be_checked()
    expect(page.get_by_label("Select West")).not_to_be_checked()


def test_edit_and_delete(page, site):
    sign_in(page, site)
    page.get_by_role("button", name="Depot").click()
    page.get_by_text("Edit", exact=True).click()
    page.get_by_label("Latitude").fill("47,2")
    page.get_by_label("Longitude").fill("8.0")
    page.locator("#edit").get_by_label("Name").fill("Bus depot")
    page.keyboard.press("Enter")
    expect(page.locator("#count")).to_have_text("5 cameras in view")

    page.get_by_role("button", name="Bus depot").click()
    expect(page.locator("#camera dl")).to_contain_text("name, position")
    page.locator("#camera").get_by_role("button", name="Delete").click()
    expect(page.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Enter")
    page.locator("#camera").get_by_role("button", name="Delete").click()
    assert len(site.parts.cameras.find({})) == 5
    confirm(page)
    expect(page.locator("#count")).to_have_text("4 cameras in view")

    page.get_by_label("Select Bern").check()
    page.get_by_label("Select Central").press("Space")
    assert_fits(page)
    page.locator("#delete").click()
    confirm(page)
    expect(page.locator("#count")).to_have_text("2 cameras in view")

    page.get_by_role("link", name="Settings").click()
    page.get_by_role("button", name="Delete the list swiss").click()
    confirm(page)
    expect(page.locator("#lists")).to_be_hidden()
    assert site.parts.cameras.find({}) == []


def test_script_job_log_and_downloads(page, tabs, site):
    try:
        check_sandbox()
    except ProgramError as error:
        pytest.skip(f"scripts need bubblewrap: {error}")
    sign_in(page, site, "author")
    page.get_by_role("link", name="Settings").click()
    file = {"name": "edges (1).py", "mimeType": "text/x-python", "buffer": SCRIPT}
    choose_file(page.get_by_label("Script"), file)
    page.get_by_role("button", name="Upload").click()
    expect(page.locator("#told")).to_contain_text("Edges 1 is now available")
    page.get_by_role("link", name="Cameras").click()
    page.get_by_role("button", name="Bern").click()
    page.get_by_role("button", name="Analyse this camera").click()
    page.get_by_label("Edges 1").check()
    page.get_by_role("button", name="Try on one camera").click()
    expect(page.locator("#log")).to_contain_text("[Bern] ready <b>")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator("#one .state")).to_have_text("stopped")
    expect(page.locator("#log")).to_contain_text("[Bern] finished")
    assert_fits(page)

    def download(name):
        with page.expect_download() as started:
            page.get_by_role("link", name=name).click()
        return started.value.path().read_bytes()

    named = re.findall(r'"file":"([^"]+)"', download("Records").decode())
    assert named == zipfile.ZipFile(io.BytesIO(download("Images"))).namelist() != []
    assert download("Table").decode().startswith("\ufeffcamera_id,")
    page.get_by_role("button", name="Delete").click()
    confirm(page)
    expect(page.get_by_text("No jobs yet")).to_be_visible()
    assert not (site.folder / "jobs" / "1").exists()


def test_a_job_takes_parameters_and_repeats_them(page, tabs, site):
    tabs.allow("400.*estimates")
    sign_in(page, site, "author")
    page.get_by_role("button", name="Bern").click()
    page.get_by_role("button", name="Analyse this camera").click()
    expect(page.locator("#parameters")).to_be_hidden()
    page.locator("#programs input[value=watch]").check()
    page.get_by_label("score").fill("2")
    page.get_by_label("classes").fill("car")
    expect(page.locator("#told")).to_contain_text("score = 2: expected a score above 0")
    page.get_by_label("score").fill("0.7")
    assert_fits(page)
    page.get_by_role("button", name="Try on one camera").click()
    expect(page.locator("#one .facts")).to_contain_text('classes = "car" · score = 0.7')
    page.get_by_role("button", name="Stop").click()
    page.get_by_role("button", name="Run again").click()
    expect(page.get_by_label("score")).to_have_value("0.7")


def test_settings_and_sign_in(page, tabs, site, images):
    images.referers.clear()
    sign_in(page, site)
    expect(page.locator("#attribution")).to_be_hidden()
    page.get_by_role("link", name="Settings").click()
    page.get_by_label("Background").select_option("custom")
    page.get_by_label("Tile URL").fill(f"{images.url}/tiles/{{z}}/{{x}}/{{y}}.jpg")
    page.get_by_label("Attribution").fill("<b>Test tiles</b>")
    page.keyboard.press("Enter")
    expect(page.locator("#told")).to_contain_text("Saved")
    page.get_by_label("New account").fill("maria")
    page.keyboard.press("Enter")
    expect(page.locator("#link")).to_contain_text("/login#")
    page.get_by_role("row", name="maria").get_by_role("button", name="Remove").click()
    confirm(page, "Remove")
    expect(page.get_by_role("row", name="maria")).to_have_count(0)
    assert_fits(page)

    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("Name", exact=True).fill("admin")
    page.keyboard.press("Tab")
    page.keyboard.type(PASSWORD)
    page.keyboard.press("Enter")
    expect(page.locator("#attribution")).to_have_text("<b>Test tiles</b>")
    expect(page.locator(".leaflet-tile-loaded").first).to_be_visible()
    assert set(images.referers) == {f"{site.url}/"}


def test_an_admin_confirms_old_tags_and_changes_their_own_password(page, site):
    site.parts.accounts.add("acme", "viewer", tag="Acme")
    with site.parts.accounts.database.write() as connection:
        connection.execute("UPDATE camera SET tags = 'Acme Rivals', has_doubtful_tags = 1")
    sign_in(page, site)
    assert_fits(page)
    page.get_by_role("link", name="confirm their tags").click()
    row = page.get_by_role("row", name="Acme, Rivals")
    expect(row).to_contain_text("5")
    assert_fits(page)
    row.get_by_role("button", name="One tag").click()
    confirm(page, "Join")
    expect(page.locator("#doubtful")).to_be_hidden()
    assert len(site.parts.cameras.find({"tag": "Acme Rivals"})) == 5

    page.get_by_role("button", name="Change password").click()
    page.get_by_label("Password, 10").fill("another long password")
    page.get_by_role("checkbox").check()
    page.get_by_label("Password, 10").press("Enter")
    expect(page.locator("#count")).to_contain_text("camera")
    login = {"name": "admin", "password": "another long password"}
    assert site.client().post("/api/login", json=login).is_success


def lose_answer(page, pattern, method):
    """Lets the next such request reach the portal, and drops its answer."""
    lost = []

    def handle(route):
        if route.request.method != method or lost:
            route.fallback()
        else:
            lost.append(route.fetch())
            route.abort()

    page.route(pattern, handle)


def test_a_job_through_a_lost_answer_and_a_reboot(tabs, tmp_path, images):
    tabs.allow("Failed to load resource")
    page, listen = tabs.open("phone"), f"127.0.0.1:{free_port()}"
    with ExitStack() as stack:

        def start_portal():
            parts, url = stack.enter_context(run_portal(tmp_path, listen))
            stack.callback(parts.jobs.close, end_jobs=True)  # with SIGTERM, as a reboot does
            return RunningPortal(parts, url, tmp_path)

        site = start_portal()
        rows = f"name,url,lat,lon\nGate,{images.url}/1.jpg,47,8\nYard,{images.url}/2.jpg,47,9"
        site.parts.cameras.store("list", read_camera_list(rows.encode(), local=True), trusted=True)
        sign_in(page, site)
        page.get_by_role("button", name="Select all").click()
        page.locator("#analyse").click()
        page.get_by_label("Image archival").check()
        page.get_by_label("Duration").select_option("86400")
        page.get_by_label("Frame rate").select_option("0.5")
        lose_answer(page, "**/api/jobs", "POST")
        page.locator("#start").click()
        state = page.locator("#one .state")
        expect(state).to_have_text("running")
        assert page.url.endswith("/jobs/1")

        stack.close()
        expect(page.locator("#stale")).to_contain_text("Not updated since")
        expect(state).to_have_text("unknown")
        site = start_portal()
        expect(state).to_have_text("running")
        expect(page.locator("#stale")).to_be_hidden()
        page.get_by_role("button", name="Stop").click()
        expect(state).to_have_text("stopped")

        site.parts.cameras.delete([1])
        page.get_by_role("button", name="Run again").click()
        expect(page.locator("#job-name")).to_have_text("Analyse 1 camera")


def test_stale_settings_and_failing_requests(tabs, site):
    tabs.allow("Failed to load resource")
    page, accounts = tabs.open(), site.parts.accounts
    sign_in(page, site)
    accounts.add("former", "runner")
    page.route("**/api/users", lambda route: route.fulfill(status=502, body="Bad Gateway"), times=1)
    page.get_by_role("link", name="Settings").click()
    page.get_by_role("row", name="former").get_by_role("button", name="Remove").click()
    accounts.remove(2)
    accounts.add("newcomer", "runner")
    confirm(page, "Remove")
    expect(page.locator("#told")).to_contain_text("there is no account")

    page.get_by_label("Camera limit of newcomer").fill("")
    page.keyboard.press("Tab")
    expect(page.locator("#told")).to_contain_text("Updated newcomer")
    assert accounts.of_id(3).most_cameras == 1_000_000
    page.get_by_label("Role of admin").select_option("viewer")
    expect(page.locator("#told")).to_contain_text("without an admin")
    expect(page.get_by_label("Role of admin")).to_have_value("admin")

    page.route("**/api/logout", lambda route: route.fulfill(status=502, body="<h1>"), times=1)
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("#told")).to_contain_text("You may still be signed in")
    lose_answer(page, "**/api/logout", "POST")
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()

    page.goto(f"{site.url}/jobs/7")
    page.get_by_label("Name", exact=True).fill("admin")
    page.locator("#sign-in [name=password]").fill(PASSWORD)
    page.keyboard.press("Enter")
    expect(page.locator("#gone")).to_be_visible()
