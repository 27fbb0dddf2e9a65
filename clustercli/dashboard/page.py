"""Computes everything that the dashboard shows, so that dashboard.js only draws it. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from akv.v1 import cluster_pb2, fleet_pb2
from clustercli.dashboard.elements import Element, badge, bold, element, empty, notice, small, table, tone_of
from clustercli.dashboard.graph import fabric_graph
from clustercli.output import to_document
from clustercli.render import traffic as render
from clustercli.render.health import (
    STATUS_REQUESTS,
    fill,
    fill_text,
    memory_tier_texts,
    notices,
    status_document,
)
from clustercli.render.max_age import max_age_texts
from clustercli.render.tenants import tenant_documents, tenant_table
from clustercli.render.traffic import MEASURES, Document
from controlplane.base.units import duration_text, format_bytes, time_text
from controlplane.health.assessment import HEALTHY
from controlplane.model.alarm_names import ServerAlarm
from controlplane.model.alarms import STARTING

_HEADINGS = [heading.capitalize() for heading in render.HEADINGS]
_USAGE_HEADINGS = ["Fill", "Evicts after", "Writes per day"]
_CARD_HEADINGS = ["Serial", "Health", "Part of hit ratio", *_HEADINGS[1:], *_USAGE_HEADINGS]


@dataclass(frozen=True, slots=True)
class Reading:
    """The latest response and error of a source. `data` and the age are None until a call succeeds."""

    data: Any
    error: str | None
    age_seconds: float | None
    is_stale: bool

    @property
    def stale_text(self) -> str:
        if self.data is None:
            return "Unavailable"
        age = "age unknown" if self.age_seconds is None else f"{duration_text(self.age_seconds)} old"
        return f"Stale, {age}"


class Tile(NamedTuple):
    title: str
    value: str
    caption: str = ""
    tone: str = ""


# A panel's title, its content, and the tiles that summarize it.
Panel = tuple[str, object, list[Tile]]


def page_document(readings: Mapping[str, Reading], run_command: str) -> Document:
    """Return the page's content, from the readings of the sources that the target supports."""
    readings = dict(readings)
    alarms = readings["alarms"].data
    # Reads from etcd can succeed while the leader cannot write, so freshly read records may still be stale.
    for source in ("cards", "events") if alarms and alarms.stale else ():
        if not readings[source].is_stale:
            age = alarms.age_seconds if alarms.HasField("age_seconds") else None
            readings[source] = Reading(readings[source].data, "no leader is updating it", age, is_stale=True)
    status = _status(readings)
    tiles: list[Element] = []
    sections = []
    for key, source, (title, content, summary) in _panels(readings, status, run_command):
        tiles += (_tile(tile, readings[source]) for tile in summary)
        sections.append(_section(key, title, content, readings[source]))
    name = readings["cards"].data.cluster_name if readings["cards"].data else ""
    is_stale = any(reading.is_stale for reading in readings.values())
    return {
        "title": f"{status['health']} · akv {name}",
        "name": name,
        "connection": badge("stale data" if is_stale else "live"),
        "main": [element("div", "", tiles, id="summary"), sections],
    }


def _tile(tile: Tile, reading: Reading) -> Element:
    classes = "tile stale" if reading.is_stale else f"tile {tile.tone}"
    caption = reading.stale_text if reading.is_stale else tile.caption
    return element("div", classes, small(tile.title), element("strong", "", tile.value), small(caption))


def _section(key: str, title: str, content: object, reading: Reading) -> Element:
    warning = reading.is_stale and notice("warn", bold(reading.stale_text), small(reading.error))
    if reading.data is None:
        content = None if warning else empty("Loading")
    children = element("h2", "", title), element("div", "", warning), element("div", "content", content)
    return element("section", "stale" if warning else "", children, id=key)


def _status(readings: Mapping[str, Reading]) -> Document:
    """Return the document of `akv status`. The health is unknown if its inputs are outdated."""
    parts = {name: readings[name] for name in STATUS_REQUESTS}
    current = {name for name, part in parts.items() if part.data and not part.is_stale}
    # Outdated alarms and cards stay on the page, because their panels show their age.
    responses = {name: parts[name].data for name in current | {"alarms", "cards"} if parts[name].data}
    errors = {part.error for part in parts.values() if part.error} - {parts["alarms"].error}
    status = status_document(responses, errors)
    if "alarms" not in current or (status["health"] == HEALTHY and current != parts.keys()):
        status["health"] = "unknown"
    return status


def _panels(
    readings: Mapping[str, Reading], status: Document, run_command: str
) -> Iterator[tuple[str, str, Panel]]:
    """Yield each panel with its element ID and the name of its source. Unused features have no panel."""
    data = {name: reading.data for name, reading in readings.items() if reading.data is not None}
    traffic = to_document(data["traffic"]) if "traffic" in data else None
    series = {card["name"]: card for card in traffic["cards"]} if traffic and status["traffic"] else None
    own = [card for card in status["cards"] if not card["remote"]]
    remote = [card for card in status["cards"] if card["remote"]]
    in_cluster = "members" in data and "cards" in data
    slots = {card.xdp_serial: card.slot for card in data["cards"].cards} if in_cluster else {}
    yield "alarms", "alarms", _alarms(status)
    first_step = _first_step(traffic, run_command, "members" in readings) if traffic else None
    yield "cache", "traffic", _cache(traffic, first_step) if traffic else ("Cache", None, [])
    if traffic and traffic["tenants"]:
        listing = data["tenants"] if "tenants" in data and not readings["tenants"].is_stale else None
        yield "tenants", "traffic", _tenants(tenant_documents(listing, data["traffic"]))
    if own or not remote:
        yield "cards", "cards", _cards("Cards", own, series, slots)
    if remote:
        yield "remote-cards", "cards", _cards("Remote cards", remote, series, slots)
    if traffic:
        yield "gateways", "traffic", _gateways(traffic, status)
    if "members" in data:
        yield "quorum", "members", _quorum(data["members"], readings["cluster"])
    if data.get("fabrics"):
        yield "fabrics", "fabrics", ("Fabrics", [_fabric(*fabric) for fabric in data["fabrics"]], [])
    if "events" in data:
        yield "events", "events", _events(data["events"])
    if "nodes" in data and data["nodes"].nodes:
        yield "nodes", "nodes", _nodes(to_document(data["nodes"])["nodes"])
    if "shards" in data and (data["shards"].shards or data["shards"].unplaced):
        yield "shards", "shards", _shards(to_document(data["shards"]))


def _ratio(title: str, states: Sequence[str], wanted: str, caption: str = "") -> Tile:
    good = states.count(wanted)
    if not states:
        return Tile(title, "none", tone="muted")
    tone = "good" if good == len(states) else "warn" if good else "bad"
    if STARTING in states:
        tone = tone_of(STARTING)
    return Tile(title, f"{good} of {len(states)}", caption or wanted, tone)


def _alarms(status: Document) -> Panel:
    content = [
        notice(tone_of(label), badge(label), " ", text, small(remedy and f"Fix: {remedy}"))
        for label, text, remedy in notices(status)
    ]
    if not content:
        content = [empty("Nothing needs attention." if status["health"] == HEALTHY else "No active alarms.")]
    tiles = [Tile("Health", status["health"], tone=tone_of(status["health"]))]
    if max_age := status["max_age"]:
        tiles.append(Tile("Maximum age", *max_age_texts(max_age), "warn" if max_age["without_limit"] else ""))
    return "Alarms and notes", content, tiles


def _measures(series: Document) -> list[list[object]]:
    """Return the total, the recent rate and the plot of each measure."""
    totals = render.totals_text(series["total"])
    rates = render.rates_text(series["current"])
    plots = {key: {"plot": render.levels(series["history"], key)} for key in MEASURES}
    return [[element("strong", "", totals[key]), small(f"recent: {rates[key]}"), plots[key]] for key in plots]


def _first_step(traffic: Document, run_command: str, in_cluster: bool) -> Element | None:
    """Return the commands that connect an engine, if a gateway is ready and has no other clients."""
    gateways = [gateway for gateway in traffic["gateways"] if not gateway["late"]]
    totals = [series["total"] for series in traffic["namespaces"] if series["total"]]
    had_plain_clients = any(
        (total["blocks"] or total["read_bytes"] or total["written_bytes"]) and not total["prompt_tokens"]
        for total in totals
    )
    has_clients = traffic["engine_groups"] or any(gateway["clients"] for gateway in gateways)
    if not gateways or has_clients or had_plain_clients:
        return None
    place = " on a gateway's host" if in_cluster else ""
    text = f"No engine is connected. Serve a model{place}, in the environment of vLLM or SGLang:"
    commands = (f"{run_command} {engine} MODEL" for engine in ("vllm serve", "sglang serve --model-path"))
    return notice("info", text, [element("code", "", command) for command in commands])


def _cache(traffic: Document, first_step: Element | None) -> Panel:
    if not traffic["namespaces"]:
        return "Cache", first_step or empty("No traffic yet."), []
    rows = ([bold(series["name"]), *_measures(series)] for series in traffic["namespaces"])
    charts = zip(_HEADINGS, _measures(traffic["cluster"]), strict=True)
    content: list[object] = [
        first_step,
        element("div", "charts", [element("div", "", small(title), chart) for title, chart in charts]),
        small(f"{render.period_text(traffic)} The plots span 5 min."),
        table(["Namespace", *_HEADINGS], rows),
    ]
    for detail in render.detail_tables(traffic):
        content += [element("h3", "", detail["title"].capitalize()), _text_table(detail)]
    total = traffic["cluster"]["total"]
    caption = f"saved {render.saved_text(total)}" if total["prompt_tokens"] else "instead of computed"
    return "Cache", content, [Tile("Tokens restored", f"{total['restored_tokens']:,}", caption)]


def _tenants(tenants: list[Document]) -> Panel:
    detail = tenant_table(tenants)
    return "Tenants", [_text_table(detail), small(detail["note"])], []


def _text_table(detail: Document) -> Element:
    return table([heading.capitalize() for heading in detail["headings"]], detail["rows"])


def _cards(title: str, cards: list[Document], series: Document | None, slots: Mapping[str, int]) -> Panel:
    """`series` has the traffic by serial, and is None while the traffic is unknown."""
    rows = []
    for card in cards:
        name = [bold(card["serial"]), small(card["host"])]
        states = [badge(card["state"]), card["draining"] and badge("draining")]
        no_traffic = ["unknown" if series is None else "-"] * len(MEASURES)
        measures = _measures(series[card["serial"]]) if series and card["serial"] in series else no_traffic
        location = card["device"]
        if (slot := slots.get(card["serial"])) is not None:
            location = f"{'no slot' if slot < 0 else f'slot {slot}'} · {location}"
        rows.append([name, states, *measures, *_usage(card), [card["reason"], small(location)]])
    share, amount = fill(cards)
    space = Tile(f"Fill of {title.lower()}", "unknown" if share is None else f"{share:.0%}", amount)
    if any(card["full"] for card in cards if card["serving"]):
        space = space._replace(caption=fill_text(cards))
    content = table(_CARD_HEADINGS, rows) if rows else empty("No host reports a card.")
    return title, content, [_ratio(title, [card["state"] for card in cards], HEALTHY), space]


def _usage(card: Document) -> list[object]:
    """Return the cells for the fill, the eviction age and the wear."""
    share, _ = fill([card])
    if share is None:
        return ["unknown"] * len(_USAGE_HEADINGS)
    bar = [element("progress", "", value=share), small(fill_text([card]))]
    if card["remote"]:
        return [bar, "-", "-"]
    rate, *details = render.wear_lines(card)
    is_worn = card["wear"] and card["wear"]["above_rating"]
    return [bar, render.eviction_text(card), [badge(rate) if is_worn else rate, *map(small, details)]]


def _gateways(traffic: Document, status: Document) -> Panel:
    count = traffic["gateway_count"]
    states = ["late"] * traffic["late_gateway_count"]
    states += ["reporting"] * (count - len(states))
    # A server knows at once that its gateway is down, long before the gateway's report is late.
    if any(alarm["name"] == ServerAlarm.GATEWAY_DOWN for alarm in status["alarms"]):
        tile = Tile("Gateways", "down", tone="bad")
    elif count or traffic["window_seconds"]:
        tile = _ratio("Gateways", states, "reporting")
    else:
        tile = Tile("Gateways", "unknown", tone="muted")
    tiles = [Tile("Memory tier", *memory_tier_texts(status["memory_tier"])), tile]
    detail = render.gateway_table(traffic)
    content = _text_table(detail) if count else empty("No gateway has reported.")
    return detail["title"].capitalize() if count > len(detail["rows"]) else "Gateways", content, tiles


def _quorum(listed: cluster_pb2.GetMembersResponse, cluster: Reading) -> Panel:
    rows = []
    for member in listed.members:
        role = "learner" if member.learner else "voter"
        if listed.current and member.host == listed.leader:
            role += ", leader"
        rows.append([bold(member.host), role, badge(member.state or "unknown")])
    caption = "voters"
    if cluster.data and not cluster.is_stale:
        caption = f"failures tolerated: {cluster.data.etcd_quorum.tolerated_failures}"
    tile = _ratio("Quorum", [one.state for one in listed.members if not one.learner], "started", caption)
    lost = Tile("Quorum", "lost", "etcd is unavailable", "bad")
    return "Quorum", table(["Host", "Role", "etcd"], rows), [tile if listed.current else lost]


def _events(listed: cluster_pb2.ListEventsResponse) -> Panel:
    content = [
        element("p", "event", small(f"{time_text(one.time)} · {one.kind}"), bold(one.subject), " ", one.text)
        for one in reversed(listed.events)
    ]
    return "Recent events", content or empty("No events yet."), []


def _fabric(fabric: fleet_pb2.Fabric, details: fleet_pb2.Fabric) -> Element:
    facts = f"{fabric.kind} · nodes: {len(fabric.node_ids)}"
    if fabric.HasField("scan_age_seconds"):
        age = duration_text(fabric.scan_age_seconds)
        facts += f" · switches: {fabric.switches} · links: {fabric.links} · scanned {age} ago"
    problems = [notice("bad" if text.startswith("link lost") else "warn", text) for text in fabric.problems]
    graph = {"graph": fabric_graph(details)}
    return element("article", "", element("h3", "", fabric.name), small(facts), graph, problems)


def _nodes(nodes: list[Document]) -> Panel:
    for node in nodes:
        if node["state"] == "ready" and not node["connected"]:
            node["state"] = "disconnected"
    rows = [
        [
            bold(node["node_id"]),
            [badge(node["state"]), node["draining"] and badge("draining"), *map(small, node["problems"])],
            f"{node['gpus_free']} of {node['gpus']} free" if node["gpus"] else "-",
            format_bytes(node["memory_total_bytes"]) if node["memory_total_bytes"] else "-",
            str(node["shards"]),
        ]
        for node in sorted(nodes, key=lambda node: node["state"] == "ready")
    ]
    tile = _ratio("Nodes", [node["state"] for node in nodes], "ready")
    return "Nodes", table(["Node", "State", "GPUs", "Memory", "Shards"], rows), [tile]


def _shards(listed: Document) -> Panel:
    states = ["unplaced"] * len(listed["unplaced"])
    rows: list[list[object]] = []
    for replica in listed["unplaced"]:
        rows.append([bold(replica["replica_id"]), [badge("unplaced"), small(replica["reason"])], "", ""])
    for shard in sorted(listed["shards"], key=lambda shard: shard["state"] == "running"):
        states.append("pending" if shard["state"] == "unspecified" else shard["state"])
        state = [badge(states[-1]), small(shard["reason"])]
        rows.append([bold(shard["shard_id"]), state, shard["node_id"], shard["address"]])
    waiting = listed["waiting"] and notice("warn", listed["waiting"])
    content = [waiting, table(["Shard", "State", "Node", "Address"], rows)]
    return "Shards", content, [_ratio("Shards", states, "running")]
