"""The live page of a detector pool, on loopback."""

from msgspec.structs import replace
from playwright.sync_api import expect

from edgesdk.node.web import WebServer
from edgesdk.support.snapshot import BoxView, PoolView
from tests.browser.conftest import assert_fits
from tests.node.web.conftest import SceneNode


class BlindPool(SceneNode):
    def snapshot(self):
        nodes = (BoxView(name="nvr", devices=("CPU",)), BoxView(name="pc", away="switched off"))
        pool = PoolView(boxes=nodes, blind="no node has the model")
        return replace(super().snapshot(), pool=pool)


def test_a_pool_that_cannot_detect_shows_it(page):
    server = WebServer(BlindPool(), "127.0.0.1:0")
    server.start()
    try:
        page.goto(server.url)
        expect(page.locator("#status")).to_have_text("not detecting")
        expect(page.locator(".blind")).to_contain_text("no node has the model")
        expect(page.locator(".box", has_text="switched off")).to_contain_text("offline")
        expect(page.get_by_role("button", name="Sign out")).to_have_count(0)
        assert_fits(page)
        page.close()  # before its server
    finally:
        server.close()
