"""The elements that dashboard.js draws. A child is a text, an element, a list of children, or None."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

Element = dict[str, Any]

_GOOD = {"healthy", "started", "ready", "running", "live"}
_BAD = {"sick", "critical", "lost", "failed", "unreachable", "foreign", "mismatch", "duplicate", "missing"}
_INFO = {"draining", "starting", "connecting", "pending", "note"}
_TONES = {"good": _GOOD, "bad": _BAD, "info": _INFO, "muted": {"stopped", "disabled"}}


def tone_of(state: str) -> str:
    return next((tone for tone, states in _TONES.items() if state in states), "warn")


def element(tag: str, classes: str, *children: object, **attributes: object) -> Element:
    return {"tag": tag, "attributes": {"class": classes, **attributes}, "children": children}


def badge(state: str) -> Element:
    return element("span", f"badge {tone_of(state)}", state)


def bold(text: str) -> Element:
    return element("b", "", text)


def small(text: str | None) -> Element | None:
    return element("small", "", text) if text else None


def empty(text: str) -> Element:
    return element("p", "empty", text)


def notice(tone: str, *children: object) -> Element:
    return element("p", f"notice {tone}", children)


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Element:
    """Return a table. A cell beyond the last heading gets a line of the table's full width."""
    bodies = []
    for row in rows:
        # A narrow window shows each cell below its `title`, instead of in a column.
        cells = [element("td", "", cell, title=title) for title, cell in zip(headings, row, strict=False)]
        details = [element("td", "details", cell, colspan=len(headings)) for cell in row[len(headings) :]]
        bodies.append(element("tbody", "", [element("tr", "", line) for line in (cells, details) if line]))
    head = element("thead", "", [element("th", "", title) for title in headings])
    return element("table", "", head, bodies)
