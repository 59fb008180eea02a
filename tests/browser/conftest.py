"""Chromium, driven by Playwright. Run these tests with ``pytest tests/browser``.

A console error or an uncaught exception in any page fails the test. ``EDGESDK_TEST_CHROMIUM`` names
the browser if it is not on the PATH. With ``EDGESDK_TEST_SCREENSHOTS=FOLDER``, every page is saved
there as it was at the end of its test.
"""

import os
import re
import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.waiting import PATIENCE

SCREENS = {
    "desktop": {"viewport": {"width": 1280, "height": 800}},
    "phone": {"viewport": {"width": 390, "height": 844}, "has_touch": True, "is_mobile": True},
}


class Tabs:
    """Opens pages in separate browser profiles, and collects their errors."""

    def __init__(self, browser):
        self._browser = browser
        self._allowed = []
        self._errors = []
        self.pages = []

    def open(self, screen="desktop", **options):
        """Returns a blank page. *options* are those of Playwright's ``new_context``."""
        page = self._browser.new_context(**SCREENS[screen], **options).new_page()
        page.set_default_timeout(PATIENCE * 1000)
        page.on("pageerror", lambda error: self._errors.append(str(error)))
        page.on("console", self._logged)
        self.pages.append(page)
        return page

    def allow(self, pattern):
        """Accepts errors whose text and URL match: Chromium logs every 4xx response as one."""
        self._allowed.append(re.compile(pattern))

    def errors(self):
        return [text for text in self._errors if not any(p.search(text) for p in self._allowed)]

    def _logged(self, message):
        if message.type == "error":
            self._errors.append(f"{message.text} {message.location.get('url', '')}")


def chromium_path():
    # The headless shell draws no browser window around each page, which halves the CPU time.
    chosen = os.environ.get("EDGESDK_TEST_CHROMIUM", "chromium-headless-shell")
    names = (chosen, "chromium", "chromium-browser")
    found = next(filter(None, map(shutil.which, names)), None)
    if found is None:
        pytest.fail("Chromium is not on the PATH; install it, or set EDGESDK_TEST_CHROMIUM")
    return found


def assert_fits(page):
    """Fails if the page is wider than its screen."""
    assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"]


@pytest.fixture(scope="session")
def playwright():
    expect.set_options(timeout=PATIENCE * 1000)
    with sync_playwright() as driver:
        yield driver


@pytest.fixture(scope="session")
def browser(playwright):
    # Playwright turns Chromium's background networking off.
    running = playwright.chromium.launch(executable_path=chromium_path(), args=["--disable-gpu"])
    yield running
    running.close()


@pytest.fixture
def tabs(browser, request):
    opened = Tabs(browser)
    yield opened
    errors = opened.errors()
    folder = os.environ.get("EDGESDK_TEST_SCREENSHOTS")
    for number, page in enumerate(opened.pages):
        if folder and not page.is_closed():
            name = re.sub(r"\W+", "-", request.node.name).strip("-")
            page.screenshot(path=Path(folder) / f"{name}-{number}.png", full_page=True)
        page.context.close()
    assert errors == []


@pytest.fixture(params=SCREENS)
def page(tabs, request):
    """A blank page; the test runs once per screen size."""
    return tabs.open(request.param)
