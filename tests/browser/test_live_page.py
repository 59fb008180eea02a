"""The page Live with many cameras and windows, a node that restarts, and a hidden tab."""

import contextlib

import msgspec
import pytest
from playwright.sync_api import expect

from edgesdk.node.web import WebServer
from edgesdk.support.listen import free_port
from edgesdk.support.records import ModelShare
from tests.node.web.conftest import SLOW, SceneNode, ScenePreview
from tests.waiting import wait_for

CAMERAS = 16
ALL_SHOWN = f"""() => [...document.querySelectorAll('.picture img')]
    .filter((image) => image.naturalWidth === 640).length === {CAMERAS}"""
SET_HIDDEN = """(isHidden) => {
    Object.defineProperty(document, 'hidden', { value: isHidden, configurable: true });
    document.dispatchEvent(new Event('visibilitychange'));
}"""


class MockPreview(ScenePreview):
    def latest(self):
        return self._node.frozen_frame or self._node.frame()


class MockNode(SceneNode):
    """Has 16 streaming cameras. ``door`` is analysed too slowly."""

    def __init__(self):
        super().__init__(320, 180)
        self.frozen_frame = None
        self.slow = SLOW
        self.models = [
            ModelShare(model="<b>best", share=0.25, reason="it is loading"),
            ModelShare(model="cheap", share=0.75, is_current=True),
        ]

    def preview(self, camera, *, small=False):
        return MockPreview(self, camera)

    def snapshot(self):
        now = super().snapshot()
        names = ["door", *(f"camera{number}" for number in range(1, CAMERAS))]
        return msgspec.structs.replace(now, cameras=dict.fromkeys(names, now.cameras["door"]))


@contextlib.contextmanager
def serving(node, port):
    with contextlib.closing(WebServer(node, f"127.0.0.1:{port}")) as server:
        server.start()
        yield server.url


@pytest.fixture
def node():
    return MockNode()


def test_more_windows_than_connections_show_every_camera(tabs, node):
    with serving(node, 0) as url:
        first = tabs.open()
        windows = [first, *(first.context.new_page() for _ in range(6))]
        for window in windows:
            window.goto(url)
        for window in windows:
            window.wait_for_function(ALL_SHOWN)

        expect(first.locator("#status")).to_have_text("falling behind")
        expect(first.locator("article").first).to_contain_text(
            "Only 0.5 of 5 fps are analysed, because it is busy. Remedy: wait."
        )
        expect(first.locator(".model-shares")).to_have_text(
            [
                "Models: <b>best 25 %, cheap 75 % (in use)",
                "<b>best does not get every frame, because it is loading.",
            ]
        )
        first.context.close()


def test_old_images_are_marked_and_replaced_after_a_restart(tabs, node):
    tabs.allow("ERR_CONNECTION|ERR_EMPTY_RESPONSE")
    port = free_port()
    page = tabs.open()
    card = page.locator("article").first
    with serving(node, port) as url:
        page.goto(url)
        page.wait_for_function(ALL_SHOWN)
        expect(card.locator(".stale")).to_be_hidden()

        node.frozen_frame = node.frame()
        expect(card.locator(".stale")).to_contain_text("Not live")
    expect(card.locator(".state")).to_have_text("unknown")

    with serving(MockNode(), port):
        expect(card.locator(".stale")).to_be_hidden()
        expect(card.locator(".state")).to_have_text("streaming")
        page.context.close()


def test_a_hidden_tab_sends_no_requests(tabs, node):
    with serving(node, 0) as url:
        page = tabs.open()
        page.goto(url)
        page.wait_for_function(ALL_SHOWN)

        page.evaluate(SET_HIDDEN, True)
        wait_for(lambda: not node.watched, "the end of the previews")
        page.wait_for_timeout(100)  # delivers the events of earlier requests
        requests = []
        page.on("request", lambda request: requests.append(request.url))
        page.wait_for_timeout(2500)
        assert requests == []

        page.evaluate(SET_HIDDEN, False)
        wait_for(lambda: len(node.watched) == CAMERAS, "the previews")
        page.context.close()
