"""The ways in which editors and shells save a text file."""

from __future__ import annotations

from collections.abc import Callable

import pytest

SAVED_AS: dict[str, Callable[[str], bytes]] = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "no final newline": lambda text: text.rstrip("\n").encode(),
    "utf-8 bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "latin-1": lambda text: text.encode("latin-1"),
}


def each_way_to_save(*, but: tuple[str, ...] = ()) -> pytest.MarkDecorator:
    """Parametrize a test with `save`, a function of `SAVED_AS`."""
    names = [name for name in SAVED_AS if name not in but]
    return pytest.mark.parametrize("save", [SAVED_AS[name] for name in names], ids=names)
