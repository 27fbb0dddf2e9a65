"""Table style and time format shared by all commands."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from rich.box import SIMPLE_HEAD
from rich.table import Column, Table


def new_table(title: str, headings: Iterable[str]) -> Table:
    columns = (Column(heading, overflow="fold") for heading in headings)
    return Table(*columns, title=title, title_justify="left", box=SIMPLE_HEAD)


def time_text(seconds: float) -> str:
    """Format a Unix time in UTC. Zero means unset and gives an empty string."""
    if seconds <= 0:
        return ""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def version_text(version: Mapping[str, str] | None) -> str:
    """Format the `release` and `commit` of a host or of a gateway's process."""
    return f"{version['release']} ({version['commit']})" if version and version["release"] else "unknown"
