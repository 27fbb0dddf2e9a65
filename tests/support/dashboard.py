"""The dashboard's page in headless Chromium."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, ViewportSize, expect

from tests.support.procs import START, Program

DESKTOP = ViewportSize(width=1265, height=720)  # A window of 1,280 pixels, less its scroll bar.
# A phone, and the narrowest window that has tables with columns.
_SMALLER = [ViewportSize(width=390, height=800), ViewportSize(width=1101, height=720)]
_CLIPPED = """all => all.filter(one =>
    one.scrollWidth > one.clientWidth + 1
    || (one.matches("section:not(#events) .content") && getComputedStyle(one).overflowY != "visible")
).map(one => one.innerText)"""

expect.set_options(timeout=90_000)


@contextmanager
def open_page(browser: Browser, dashboard: Program, folder: Path) -> Iterator[Page]:
    """Open the page. Fail on script errors, policy violations, dialogs and requests to other URLs."""
    url = dashboard.wait_line("http://", after=START).strip()
    incidents: list[str] = []
    requests: list[str] = []
    with closing(browser.new_page(viewport=DESKTOP)) as page:
        page.on("pageerror", lambda error: incidents.append(error.message))
        page.on("console", lambda message: incidents.append(message.text))
        page.on("dialog", lambda dialog: incidents.append(dialog.message))
        page.on("request", lambda request: requests.append(request.url))
        page.goto(url)
        try:
            yield page
        finally:
            page.screenshot(path=folder / "dashboard.png", full_page=True)
    assert [text for text in incidents if "net::ERR_" not in text] == []
    assert all(request.startswith(url) for request in requests)


def tile(page: Page, title: str) -> Locator:
    """Return the value of the summary tile with this title."""
    return page.locator(".tile", has=page.get_by_text(title, exact=True)).locator("strong")


def assert_fits_the_window(page: Page) -> None:
    """Assert that nothing scrolls sideways, and that only the events scroll down, in windows of each size."""
    for size in (*_SMALLER, DESKTOP):
        page.set_viewport_size(size)
        assert page.locator("html, header, .tile, .content").evaluate_all(_CLIPPED) == [], size
