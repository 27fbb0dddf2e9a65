"""The dashboard's page in headless Chromium."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, ViewportSize, expect, sync_playwright

from tests.support.prerequisites import require_programs
from tests.support.procs import START, Program

DESKTOP = ViewportSize(width=1265, height=720)  # A window of 1,280 pixels, less its scroll bar.
# A phone, and the narrowest window that has tables with columns.
_SMALLER = [ViewportSize(width=390, height=800), ViewportSize(width=1101, height=720)]
_CLIPPED = """all => all.filter(one =>
    one.scrollWidth > one.clientWidth + 1
    || (one.matches("section:not(#events) .content") && getComputedStyle(one).overflowY != "visible")
).map(one => one.innerText)"""
_BROKEN_NUMBERS = r"""() => {
    const broken = [];
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) {
        for (const match of texts.currentNode.data.matchAll(/\d{1,3}(,\d{3})+/g)) {
            const range = new Range();
            range.setStart(texts.currentNode, match.index);
            range.setEnd(texts.currentNode, match.index + match[0].length);
            if (range.getClientRects().length > 1) broken.push(match[0]);
        }
    }
    return broken;
}"""
# The browser logs the failed requests of a page whose dashboard command has stopped or was restarted.
_OUTAGES = ("net::ERR_", "status of 403")

expect.set_options(timeout=90_000)


@contextmanager
def open_browser() -> Iterator[Browser]:
    require_programs("chromium")
    chromium = shutil.which("chromium")
    flags = ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=chromium, args=flags)) as browser,
    ):
        yield browser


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
    assert [text for text in incidents if not any(outage in text for outage in _OUTAGES)] == []
    assert all(request.startswith(url) for request in requests)


def tile(page: Page, title: str) -> Locator:
    """Return the value of the summary tile with this title."""
    return page.locator(".tile", has=page.get_by_text(title, exact=True)).locator("strong")


def assert_fits_the_window(page: Page) -> None:
    """Assert in windows of each size that no number breaks, and that only the events scroll, downwards."""
    for size in (*_SMALLER, DESKTOP):
        page.set_viewport_size(size)
        assert page.locator("html, header, .tile, .content").evaluate_all(_CLIPPED) == [], size
        assert page.evaluate(_BROKEN_NUMBERS) == [], size
