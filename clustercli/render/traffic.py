"""Output of the stats command. The dashboard shows the same texts, so the two cannot disagree."""

from __future__ import annotations

from collections import Counter
from typing import Any

from akv.v1 import cache_pb2, cluster_pb2
from rich.console import Group, RenderableType

from clustercli.output import to_document
from clustercli.render.common import new_table, version_text
from controlplane.base.misses import MISS_REASONS
from controlplane.base.units import format_bytes

Document = dict[str, Any]

# A card that has evicted nothing for this long is not evicting now.
RECENT_EVICTION_SECONDS = 120
_BARS = "▁▂▃▄▅▆▇█"
_SPARKLINE_STEPS = 12
# The key of each measure in `rates_text`, and the field that its history shows.
_MEASURES = {
    "hit_ratio": "hit_ratio",
    "read": "read_bytes_per_second",
    "write": "written_bytes_per_second",
    "latency": "lookup_p99_seconds",
}
_HEADINGS = ("hit ratio", "read", "write", "lookup p50 / p99")


def rates_text(rates: Document | None) -> dict[str, str]:
    """Format a `TrafficRates`, or its absence under a new leader."""
    if rates is None:
        return dict.fromkeys(_MEASURES, "unknown")
    ratio, median, tail = rates["hit_ratio"], rates["lookup_p50_seconds"], rates["lookup_p99_seconds"]
    return {
        "hit_ratio": "no lookups" if ratio is None else f"{ratio:.1%}",
        "read": f"{format_bytes(rates['read_bytes_per_second'])}/s",
        "write": f"{format_bytes(rates['written_bytes_per_second'])}/s",
        "latency": "no lookups" if median is None else f"{_milliseconds(median)} / {_milliseconds(tail)} ms",
    }


def eviction_text(usage: Document) -> str:
    """Describe the eviction age in a `CardUsage`."""
    eviction = usage["eviction"]
    if usage["error"]:
        return "unknown"
    if eviction is None:
        return "not reported by this card"
    if eviction["idle_seconds"] is None:
        return "no evictions yet"
    idle = f"{'at least ' if eviction['lower_bound'] else ''}{_duration(eviction['idle_seconds'])} idle"
    if eviction["age_seconds"] > RECENT_EVICTION_SECONDS:
        return f"none for {_duration(eviction['age_seconds'])} (was {idle})"
    return idle


def wear_lines(usage: Document) -> list[str]:
    """Describe the wear in a `CardUsage`: the drive writes per day, and then their details."""
    wear = usage["wear"]
    if usage["error"]:
        return ["unknown"]
    if wear is None:
        return ["not reported"]
    if wear["in_memory"]:
        return ["none (RAM)"]
    if wear["dwpd"] is None:
        return ["measuring"]
    decimals = 2 if wear["dwpd"] < 10 else 0
    lines = [
        f"{wear['dwpd']:,.{decimals}f} (rated {wear['rated_dwpd']:g})",
        f"{format_bytes(wear['written_bytes'])} in {_duration(wear['window_seconds'])}",
    ]
    if wear["amplification"] is not None:
        lines.append(f"amplification {wear['amplification']:,.2f}")
    return lines


def period_text(traffic: Document) -> str:
    if not traffic["window_seconds"]:
        return "The first numbers come 25 s after a start or a leader's election."
    return f"Averages over {traffic['window_seconds']:.0f} s, until {traffic['age_seconds']:.0f} s ago."


def traffic_warnings(traffic: Document) -> list[str]:
    """Name the replicas that share no blocks, and the reasons why traffic may be missing."""
    warnings = _fingerprint_warnings(traffic)
    if late := traffic["late_gateway_count"]:
        warnings.append(
            f"The recent traffic of late gateways is missing: {late} of {traffic['gateway_count']}."
        )
    if names := traffic["over_quota"]:
        warnings.append(f"Traffic is missing from certificates over their quota: {', '.join(names)}.")
    return warnings


def _fingerprint_warnings(traffic: Document) -> list[str]:
    differing: dict[str, set[str]] = {}
    for group in traffic["engine_groups"]:
        differing.setdefault(group["namespace"], set()).update(group["differing_parts"])
    warnings = [
        f"Engines of one model in namespace {namespace} have different fingerprints and share no blocks. "
        f"They differ in: {', '.join(sorted(parts))}."
        for namespace, parts in differing.items()
        if parts
    ]
    if unlisted := traffic["unlisted_engine_groups"]:
        warnings.append(f"Fingerprints that are not listed: {unlisted}.")
    return warnings


def detail_tables(traffic: Document) -> list[Document]:
    """Return the `title`, `headings` and `rows` of the tables that explain the hit ratio and have rows."""
    tables: list[Document] = [
        {
            "title": "misses",
            "headings": ["namespace", "reason", "blocks", "of all asked", "meaning"],
            "rows": _miss_rows(traffic),
        },
        {
            "title": "engines by fingerprint",
            "headings": ["namespace", "model", "engines", "hosts", "fingerprint"],
            "rows": _engine_rows(traffic["engine_groups"]),
        },
    ]
    return [table for table in tables if table["rows"]]


def _miss_rows(traffic: Document) -> list[list[str]]:
    rows = []
    for series in traffic["namespaces"]:
        for reason, blocks in sorted(series["missed_blocks"].items(), key=lambda item: (-item[1], item[0])):
            asked = series["current"]["blocks_per_second"] * traffic["window_seconds"]
            share = blocks / max(asked, blocks)  # A load's lookup may have been before the period.
            meaning = MISS_REASONS.get(reason, "")
            rows.append([series["name"], reason, f"{max(blocks, 1):,.0f}", f"{share:.1%}", meaning])
    return rows


def _engine_rows(groups: list[Document]) -> list[list[str]]:
    fingerprints = Counter(group["namespace"] for group in groups)
    rows = []
    for group in groups:
        if names := group["differing_parts"]:
            text = "differs: " + " ".join(f"{name}={group['parts'].get(name, 'none')}" for name in names)
        elif fingerprints[group["namespace"]] > 1:
            text = "separate model"
        else:
            text = "all the same"
        models = ", ".join(group["models"])
        rows.append([group["namespace"], models, str(group["engines"]), ", ".join(group["hosts"]), text])
    return rows


def stats_document(
    traffic: cache_pb2.GetTrafficResponse, usage: cluster_pb2.GetCardUsageResponse
) -> Document:
    return {**to_document(traffic), "usage": to_document(usage)["cards"]}


def stats_tables(document: Document) -> RenderableType:
    namespaces = new_table("cache", ("namespace", *_HEADINGS))
    namespaces.add_row("(all)", *_series_cells(document["cluster"]), end_section=True)
    for series in document["namespaces"]:
        namespaces.add_row(series["name"], *_series_cells(series))

    details = []
    for table in detail_tables(document):
        details.append(new_table(table["title"], table["headings"]))
        for row in table["rows"]:
            details[-1].add_row(*row)

    by_serial = {series["name"]: series for series in document["cards"]}
    cards = new_table("cards", ("serial", "part of hit ratio", *_HEADINGS[1:], "fill", "evicts after"))
    absent = ["-" if document["window_seconds"] else "unknown"] * len(_MEASURES)
    for usage in document["usage"]:
        series, capacity = by_serial.get(usage["xdp_serial"]), usage["capacity_bytes"]
        fill = f"{usage['used_bytes'] / capacity:.0%} of {format_bytes(capacity)}" if capacity else "unknown"
        cells = _series_cells(series) if series else absent
        cards.add_row(usage["xdp_serial"], *cells, fill, eviction_text(usage))

    title = f"gateways ({len(document['gateways'])} of {document['gateway_count']})"
    gateways = new_table(title, ("host", "id", "certificate", "clients", "last report", "release"))
    for gateway in document["gateways"]:
        age = f"{_duration(gateway['age_seconds'])} ago"
        state = ("unknown", f"{age} (late)") if gateway["late"] else (str(gateway["clients"]), age)
        control = version_text(gateway["control_version"])
        dataplane = version_text(gateway["dataplane_version"])
        release = control if control == dataplane else f"control {control}\ndataplane {dataplane}"
        gateways.add_row(
            gateway["hostname"], gateway["gateway_id"][:8], gateway["certificate"], *state, release
        )
    period = f"{period_text(document)} Each bar is {document['step_seconds']:.0f} s."
    wear = _wear_table(document["usage"])
    return Group(namespaces, *details, cards, wear, gateways, period, *traffic_warnings(document))


def _wear_table(cards: list[Document]) -> RenderableType:
    table = new_table("wear", ("serial", "drive writes per day"))
    for usage in cards:
        lines = wear_lines(usage)
        if usage["wear"] and usage["wear"]["above_rating"]:
            lines.append("above its rating")
        table.add_row(usage["xdp_serial"], ", ".join(lines))
    return table


def _series_cells(series: Document) -> list[str]:
    texts, history = rates_text(series["current"]), series["history"][-_SPARKLINE_STEPS:]
    return [f"{texts[key]}\n{_sparkline(history, field)}".rstrip() for key, field in _MEASURES.items()]


def _sparkline(history: list[Document], field: str) -> str:
    values = [rates[field] for rates in history]
    top = 1 if field == "hit_ratio" else max(filter(None, values), default=1)
    return "".join("·" if value is None else _BARS[round(value / top * (len(_BARS) - 1))] for value in values)


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.2g}" if seconds < 0.01 else f"{seconds * 1000:.0f}"


def _duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"
