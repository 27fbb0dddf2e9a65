"""Readers for /sys and /proc that tolerate missing and unreadable files."""

from __future__ import annotations

from pathlib import Path

_LIMIT = 1 << 16


def read_text(path: Path) -> str:
    """Return a file's stripped text, or an empty string if it cannot be read."""
    try:
        with path.open("rb") as file:
            return file.read(_LIMIT).decode("utf-8", "replace").strip()
    except OSError:
        return ""


def read_number(path: Path, default: int = 0) -> int:
    """Parse a decimal or hexadecimal integer from a file, or return `default`."""
    text = read_text(path)
    try:
        return int(text, 0)
    except ValueError:
        return default


def entries(path: Path) -> list[Path]:
    """Return a directory's sorted entries, or an empty list if it cannot be read."""
    try:
        return sorted(path.iterdir())
    except OSError:
        return []
