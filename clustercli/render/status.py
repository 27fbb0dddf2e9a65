"""The alarms and the staleness notice that precede every view."""

from __future__ import annotations

from typing import Any

from rich.console import Group, RenderableType

from clustercli.render.common import new_table

MAX_BANNER_ALARMS = 8
GATEWAYS_UNKNOWN = "the gateways' reports are incomplete, as they are for 20 s after an election"
UNREACHABLE_UNKNOWN = f"Unreachable cards are unknown: {GATEWAYS_UNKNOWN}."


def age_text(status: dict[str, Any]) -> str:
    age = status["age_seconds"]
    return "age unknown" if age is None else f"{age:.0f} s old"


def banner(status: dict[str, Any], alarms_command: str = "clustercli alarms") -> list[str]:
    """Return the alarms and the staleness notice to print above a view, or an empty list if all is well."""
    alarms = status["alarms"]
    lines = [
        f"{a['severity'].upper()} {a['name']} {a['subject']}: {a['text']}" for a in alarms[:MAX_BANNER_ALARMS]
    ]
    if len(alarms) > MAX_BANNER_ALARMS:
        lines.append(f"and {len(alarms) - MAX_BANNER_ALARMS} more: see {alarms_command}")
    return lines + stale_notice(status)


def alarms_table(status: dict[str, Any]) -> RenderableType:
    unknown = [UNREACHABLE_UNKNOWN] if status["gateways_unknown"] else []
    if not status["alarms"]:
        return Group("no alarms", *unknown)
    table = new_table("alarms", ("severity", "alarm", "subject", "details", "fix"))
    for alarm in status["alarms"]:
        table.add_row(alarm["severity"], alarm["name"], alarm["subject"], alarm["text"], alarm["remedy"])
    return Group(table, *unknown, *stale_notice(status))


def stale_notice(status: dict[str, Any]) -> list[str]:
    return (
        [f"STALE ({age_text(status)}): the cluster's records are not being updated"]
        if status["stale"]
        else []
    )
