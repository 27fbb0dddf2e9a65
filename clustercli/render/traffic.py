"""Output of the stats command. The dashboard reuses these formatters, so that both show the same values."""

from __future__ import annotations

from collections import Counter
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.output import to_document
from clustercli.render.common import new_table, text_table, version_text
from clustercli.render.tenants import tenant_documents, tenant_section
from controlplane.base.units import duration_text, format_bytes
from controlplane.health.savings import saving_text
from controlplane.model.misses import MISS_REASONS
from controlplane.model.token_sources import TOKEN_SOURCES

Document = dict[str, Any]

# If a card's last eviction is older than this, its eviction age is shown as a past value.
RECENT_EVICTION_SECONDS = 120
_BARS = "▁▂▃▄▅▆▇█"
_SPARKLINE_STEPS = 12
# Maps each key in the result of `rates_text` to the TrafficRates field that its sparkline plots.
MEASURES = {
    "hit_ratio": "hit_ratio",
    "read": "read_bytes_per_second",
    "write": "written_bytes_per_second",
    "latency": "lookup_p99_seconds",
}
NO_GATEWAY = (
    "No gateway reports to the cluster. Start a gateway on each GPU host (docs/cluster/gateways.md), or run "
    "akv status on a host that has one."
)
HEADINGS = ("hit ratio", "read", "write", "lookup p50 / p99")


def rates_text(rates: Document | None) -> dict[str, str]:
    """Format a `TrafficRates`, with the keys `hit_ratio`, `read`, `write` and `latency`.

    `rates` is None from a service start or leader election until the first measurement.
    """
    if rates is None:
        return dict.fromkeys(MEASURES, "measuring")
    return {
        "hit_ratio": _ratio_text(rates),
        "read": f"{format_bytes(rates['read_bytes_per_second'])}/s",
        "write": f"{format_bytes(rates['written_bytes_per_second'])}/s",
        "latency": _latency_text(rates),
    }


def totals_text(totals: Document | None) -> dict[str, str]:
    """Format a `TrafficTotals`, with the keys of `rates_text`."""
    if totals is None:
        return dict.fromkeys(MEASURES, "unknown")
    return {
        "hit_ratio": _ratio_text(totals),
        "read": format_bytes(totals["read_bytes"]),
        "write": format_bytes(totals["written_bytes"]),
        "latency": _latency_text(totals),
    }


def _ratio_text(numbers: Document) -> str:
    return "no lookups" if numbers["hit_ratio"] is None else f"{numbers['hit_ratio']:.1%}"


def tokens_text(numbers: Document | None, source: str) -> str:
    """Format one source of the prompt tokens in a `TrafficTotals` or a `TrafficRates`, with its share."""
    tokens = numbers["prompt_tokens"] if numbers else {}
    total = sum(tokens.values())
    return f"{tokens[source]:,} ({tokens[source] / total:.1%})" if total else "-"


def saved_text(totals: Document) -> str:
    return saving_text(totals["saved_prefill_seconds"])


def _latency_text(numbers: Document) -> str:
    median, tail = numbers["lookup_p50_seconds"], numbers["lookup_p99_seconds"]
    return "no lookups" if median is None else f"{milliseconds_text(median)} / {milliseconds_text(tail)} ms"


def _memory_tier_text(tier: Document | None) -> str:
    """Describe the use and size in a `MemoryTier`."""
    if tier is None:
        return "unknown"
    if tier["off_reason"]:
        return f"off: {tier['off_reason']}"
    return f"{format_bytes(tier['used_bytes'])} of {format_bytes(tier['size_bytes'])}{backlog_text(tier)}"


def backlog_text(tier: Document) -> str:
    """Return a suffix with the backlog in a `MemoryTier`, if it has one."""
    return f" ({format_bytes(tier['backlog_bytes'])} waiting for a drive)" if tier["backlog_bytes"] else ""


def eviction_text(usage: Document) -> str:
    """Describe the eviction age in a `CardUsage`: the time for which evicted blocks had been unused."""
    eviction = usage["eviction"]
    if usage.get("error"):
        return "unknown"
    if eviction is None:
        return "not reported by this card"
    if eviction["idle_seconds"] is None:
        return "no evictions yet"
    idle = f"{'at least ' if eviction['lower_bound'] else ''}{duration_text(eviction['idle_seconds'])} idle"
    if eviction["age_seconds"] > RECENT_EVICTION_SECONDS:
        return f"none for {duration_text(eviction['age_seconds'])} (was {idle})"
    return idle


def wear_lines(usage: Document) -> list[str]:
    """Describe the wear in a `CardUsage`: drive writes per day, bytes written and write amplification."""
    wear = usage["wear"]
    if usage.get("error"):
        return ["unknown"]
    if wear is None:
        return ["not reported"]
    if wear["in_memory"]:
        return ["none (RAM)"]
    if wear["dwpd"] is not None:
        decimals = 2 if wear["dwpd"] < 10 else 0
        rate = f"{wear['dwpd']:,.{decimals}f} (rated {wear['rated_dwpd']:g})"
    elif wear["window_seconds"]:
        rate = "drive unknown"
    else:
        return ["measuring"]
    lines = [rate, f"{format_bytes(wear['written_bytes'])} in {duration_text(wear['window_seconds'])}"]
    if wear["amplification"] is not None:
        lines.append(f"amplification {wear['amplification']:,.2f}")
    return lines


def period_text(traffic: Document) -> str:
    totals = f"Totals cover the last {duration_text(traffic['total_seconds'])}."
    if not traffic["window_seconds"]:
        return f"{totals} Recent rates follow after 25 s."
    window, age = traffic["window_seconds"], traffic["age_seconds"]
    return f"{totals} Recent rates are averages over {window_text(window, age)}."


def window_text(seconds: float, age_seconds: float) -> str:
    """Describe the period of the recent rates, which ends earlier only in a cluster."""
    if age_seconds < 1:
        return f"the last {seconds:.0f} s"
    return f"{seconds:.0f} s, until {age_seconds:.0f} s ago"


def traffic_warnings(traffic: Document) -> list[str]:
    """Return warnings about engines of one model that share no blocks, and about missing traffic reports."""
    warnings = _fingerprint_warnings(traffic)
    if traffic["lacks_gateway"]:
        warnings.append(NO_GATEWAY)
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
    """Return the `title`, `headings` and `rows` of each non-empty table that explains the hits and misses."""
    tables: list[Document] = [
        {
            "title": "prompt tokens by source",
            "headings": ["namespace", "source", "tokens", "recent"],
            "rows": _source_rows(traffic),
        },
        {
            "title": "misses",
            "headings": ["namespace", "reason", "blocks", "of all asked", "recent", "meaning"],
            "rows": _miss_rows(traffic),
        },
        {
            "title": "read from peers",
            "headings": ["peer", "read", "of all read"],
            "rows": _peer_rows(traffic),
        },
        {
            "title": "engines by fingerprint",
            "headings": ["namespace", "model", "engines", "hosts", "fingerprint"],
            "rows": _engine_rows(traffic["engine_groups"]),
        },
    ]
    return [table for table in tables if table["rows"]]


def _source_rows(traffic: Document) -> list[list[str]]:
    return [
        [series["name"], words, tokens_text(series["total"], source), tokens_text(series["current"], source)]
        for series in traffic["namespaces"]
        if series["total"] and series["total"]["prompt_tokens"]
        for source, words in TOKEN_SOURCES.items()
    ]


def _miss_rows(traffic: Document) -> list[list[str]]:
    rows = []
    for series in traffic["namespaces"]:
        total = series["total"]
        missed = total["missed_blocks"] if total else {}
        for reason, blocks in sorted(missed.items(), key=lambda item: (-item[1], item[0])):
            share = _share_text(blocks, total["blocks"])
            recent = _recent_share(series, reason, traffic["window_seconds"])
            rows.append([series["name"], reason, f"{blocks:,}", share, recent, MISS_REASONS.get(reason, "")])
    return rows


def _recent_share(series: Document, reason: str, seconds: float) -> str:
    if reason not in series["missed_blocks"]:
        return "-"
    return _share_text(series["missed_blocks"][reason], series["current"]["blocks_per_second"] * seconds)


def _share_text(blocks: float, asked: float) -> str:
    # Cap the share at 100 %. A load can miss in this period although its lookup was counted before the
    # period.
    return f"{blocks / max(asked, blocks):.1%}"


def peer_text(peer: Document) -> str:
    """Format a peer's `host` and `address`, either of which may be empty."""
    if peer["host"] in ("", peer["address"]):
        return str(peer["address"])
    return f"{peer['host']} ({peer['address']})" if peer["address"] else str(peer["host"])


def _peer_rows(traffic: Document) -> list[list[str]]:
    reads = traffic["from_peers"]
    if not reads or not reads["read_bytes"]:
        return []
    amounts = [("(all)", reads["read_bytes"])]
    amounts += [(peer_text(source), source["read_bytes"]) for source in reads["sources"]]
    all_read = traffic["cluster"]["total"]["read_bytes"]
    return [[name, format_bytes(amount), _share_text(amount, all_read)] for name, amount in amounts]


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
    traffic: cache_pb2.GetTrafficResponse,
    usage: cluster_pb2.GetCardUsageResponse,
    listing: cache_pb2.ListNamespacesResponse | None = None,
) -> Document:
    tenants = tenant_documents(listing, traffic)
    return {**to_document(traffic), "tenants": tenants, "usage": to_document(usage)["cards"]}


def stats_tables(document: Document) -> RenderableType:
    namespaces = new_table("cache", ("namespace", *HEADINGS))
    _add_series(namespaces, "(all)", document["cluster"])
    namespaces.add_section()
    for series in document["namespaces"]:
        _add_series(namespaces, series["name"], series)

    by_serial = {series["name"]: series for series in document["cards"]}
    cards = new_table("cards", ("serial", "part of hit ratio", *HEADINGS[1:], "fill", "evicts after"))
    for usage in document["usage"]:
        series, capacity = by_serial.get(usage["xdp_serial"]), usage["capacity_bytes"]
        fill = f"{usage['used_bytes'] / capacity:.0%} of {format_bytes(capacity)}" if capacity else "unknown"
        if usage["full"]:
            fill += ", full"
        _add_series(cards, usage["xdp_serial"], series, fill, eviction_text(usage))

    details = [*map(text_table, detail_tables(document)), *tenant_section(document["tenants"])]
    gateways = text_table(gateway_table(document))
    period = f"{period_text(document)} Each bar is {document['step_seconds']:.0f} s."
    wear = _wear_table(document["usage"])
    total = document["cluster"]["total"]
    saved = [f"Saved: {saved_text(total)}"] if total and total["prompt_tokens"] else []
    return Group(namespaces, *saved, *details, cards, wear, gateways, period, *traffic_warnings(document))


def gateway_table(traffic: Document) -> Document:
    """Return the `title`, `headings` and `rows` of the table of gateways."""
    gateways = traffic["gateways"]
    identity = {"host": "hostname"}
    if any(gateway["certificate"] for gateway in gateways):  # A gateway without a cluster has none.
        identity["certificate"] = "certificate"
    rows = []
    for gateway in gateways:
        age = f"{duration_text(gateway['age_seconds'])} ago"
        if gateway["late"]:
            state = ("unknown", "unknown", f"{age} (late)")
        else:
            state = (str(gateway["clients"]), _memory_tier_text(gateway["memory_tier"]), age)
        control = version_text(gateway["control_version"])
        dataplane = version_text(gateway["dataplane_version"])
        release = control if control == dataplane else f"control {control}\ndataplane {dataplane}"
        rows.append(
            [*(gateway[key] for key in identity.values()), gateway["gateway_id"][:8], *state, release]
        )
    return {
        "title": f"gateways ({len(gateways)} of {traffic['gateway_count']})",
        "headings": [*identity, "id", "clients", "memory", "last report", "release"],
        "rows": rows,
    }


def _wear_table(cards: list[Document]) -> RenderableType:
    table = new_table("wear", ("serial", "drive writes per day"))
    for usage in cards:
        lines = wear_lines(usage)
        if usage["wear"] and usage["wear"]["above_rating"]:
            lines.append("above its rating")
        table.add_row(usage["xdp_serial"], ", ".join(lines))
    return table


def _add_series(table: Table, name: str, series: Document | None, *further_cells: str) -> None:
    """Add a row with the totals and, if recent rates have been measured, a second row with the rates."""
    if series is None:
        table.add_row(name, *["-"] * len(MEASURES), *further_cells)
        return
    table.add_row(name, *totals_text(series["total"]).values(), *further_cells)
    if series["current"] is not None:
        table.add_row("  recent", *_rate_cells(series))


def _rate_cells(series: Document) -> list[str]:
    texts = rates_text(series["current"])
    history = series["history"][-_SPARKLINE_STEPS:]
    return [f"{texts[key]}\n{_sparkline(levels(history, key))}".rstrip() for key in MEASURES]


def levels(history: list[Document], key: str) -> list[float | None]:
    """Scale the history of one of MEASURES to the range from 0 to 1. A step without lookups may be None."""
    values = [rates[MEASURES[key]] for rates in history]
    top = 1 if key == "hit_ratio" else max(filter(None, values), default=1)
    return [value and value / top for value in values]


def _sparkline(steps: list[float | None]) -> str:
    return "".join("·" if level is None else _BARS[round(level * (len(_BARS) - 1))] for level in steps)


def milliseconds_text(seconds: float) -> str:
    return f"{seconds * 1000:.2g}" if seconds < 0.01 else f"{seconds * 1000:.0f}"
