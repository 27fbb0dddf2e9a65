"""Result type shared by all checks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Result = Literal["ok", "warning", "failed", "skipped"]


@dataclass(frozen=True, slots=True)
class Finding:
    """Result of one check. `name` is a stable identifier; `remedy` is set for warnings and failures."""

    name: str
    result: Result
    text: str
    remedy: str = ""


def ok(name: str, text: str) -> Finding:
    return Finding(name, "ok", text)


def skipped(name: str, text: str) -> Finding:
    return Finding(name, "skipped", text)


def warning(name: str, text: str, remedy: str) -> Finding:
    """Report a problem that does not prevent the host from joining."""
    return Finding(name, "warning", text, remedy)


def failed(name: str, text: str, remedy: str) -> Finding:
    """Report a problem that prevents the host from joining or would harm the cluster."""
    return Finding(name, "failed", text, remedy)
