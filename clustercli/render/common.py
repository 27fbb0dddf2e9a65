"""Table style and texts shared by all commands."""

from collections.abc import Iterable, Mapping
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.table import Column, Table

from controlplane.base.units import format_bytes


def new_table(title: str, headings: Iterable[str]) -> Table:
    columns = (Column(heading, overflow="fold") for heading in headings)
    return Table(*columns, title=title, title_justify="left", box=SIMPLE_HEAD)


def text_table(detail: Mapping[str, Any]) -> Table:
    """Return the table for a `title`, `headings` and `rows`, which the dashboard can show too."""
    table = new_table(detail["title"], detail["headings"])
    for row in detail["rows"]:
        table.add_row(*row)
    return table


def stored_text(entry: Mapping[str, Any]) -> str:
    """Format the bytes of a namespace or a tenant."""
    if entry["used_bytes"] is None:
        return "unknown"
    text = format_bytes(entry["used_bytes"])
    if entry["cleared_bytes"]:
        text += f" (+ {format_bytes(entry['cleared_bytes'])} cleared)"
    return text


def version_text(version: Mapping[str, str] | None) -> str:
    """Format the `release` and `commit` of a host or of a gateway's process."""
    return f"{version['release']} ({version['commit']})" if version and version["release"] else "unknown"
