"""The status document, from which `akv status` and the dashboard both draw.

See docs/reference/json.md#akv-status.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from operator import itemgetter
from typing import Any, NamedTuple

from google.protobuf.message import Message

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.output import to_document
from clustercli.render.advice import engine_notes, size_note
from clustercli.render.max_age import max_age_document
from clustercli.render.status import UNREACHABLE_UNKNOWN
from clustercli.render.traffic import Document, backlog_text, peer_text, traffic_warnings
from controlplane.base.units import format_bytes
from controlplane.health.assessment import HEALTHY, assess
from controlplane.model.alarms import STARTING

STATUS_REQUESTS: dict[str, Message] = {
    "alarms": cluster_pb2.ListAlarmsRequest(),
    "checks": cluster_pb2.CheckHostRequest(),
    "cards": cluster_pb2.ListCardsRequest(),
    "usage": cluster_pb2.GetCardUsageRequest(),
    "traffic": cache_pb2.GetTrafficRequest(),
}
_USAGE_KEYS = ("capacity_bytes", "used_bytes", "full", "eviction", "wear", "age")


def status_document(responses: Mapping[str, Any], errors: Iterable[str]) -> Document:
    """Combine the responses to STATUS_REQUESTS, by name. `errors` explains the missing responses."""
    alarms = responses.get("alarms", cluster_pb2.ListAlarmsResponse())
    host = responses.get("checks", cluster_pb2.CheckHostResponse())
    listed = responses.get("cards", cluster_pb2.ListCardsResponse())
    usage = responses.get("usage", cluster_pb2.GetCardUsageResponse())
    traffic = to_document(responses["traffic"]) if "traffic" in responses else None
    errors = sorted(set(errors))
    checks = [to_document(check) for check in host.checks if not check.name.startswith("alarm")]
    has_failure = bool(errors) or any(check["result"] == "failed" for check in checks)
    health, cards = assess(alarms.alarms, listed, has_failure=has_failure)
    readings = {card.xdp_serial: to_document(card) for card in usage.cards if not card.error}
    card_documents = [
        asdict(card) | {key: readings.get(card.serial, {}).get(key) for key in _USAGE_KEYS} for card in cards
    ]
    status = {
        "host": host.host or None,
        "health": health,
        "alarms": list(map(to_document, alarms.alarms)),
        "gateways_unknown": alarms.gateways_unknown,
        "stale": alarms.stale,
        "age_seconds": alarms.age_seconds if alarms.HasField("age_seconds") else None,
        "checks": checks,
        "errors": errors,
        "memory_tier": _memory_tier(traffic["gateways"]) if traffic else None,
        "max_age": max_age_document(card_documents, traffic["gateways"] if traffic else []),
        "cards": card_documents,
        "peers": sorted(map(to_document, listed.peers), key=itemgetter("host", "address")),
        "traffic": _traffic(traffic) if traffic else None,
    }
    if traffic:
        checks += map(asdict, engine_notes(traffic["engine_groups"]))
        checks += map(asdict, size_note(traffic, *_cache_sizes(status)))
    return status


def _cache_sizes(status: Document) -> tuple[int, int]:
    """Return the capacities of the cards that take new blocks, and of the memory tier. 0 is unknown."""
    cards = [card for card in status["cards"] if not card["remote"]] or status["cards"]
    capacities = [card["capacity_bytes"] for card in cards]
    tier = status["memory_tier"]
    card_bytes = sum(capacities) if all(capacities) else 0
    memory_bytes = tier["size_bytes"] if tier else 0
    return card_bytes, memory_bytes


def _memory_tier(gateways: list[Document]) -> Document | None:
    """Sum the tiers of the gateways whose reports are current. Return None if there is no such report."""
    tiers = [gateway["memory_tier"] for gateway in gateways if gateway["memory_tier"] and not gateway["late"]]
    if not tiers:
        return None
    reasons = [tier["off_reason"] for tier in tiers if tier["off_reason"]]
    return {
        "size_bytes": sum(tier["size_bytes"] for tier in tiers),
        "used_bytes": sum(tier["used_bytes"] for tier in tiers),
        "backlog_bytes": sum(tier["backlog_bytes"] for tier in tiers),
        "gateways": len(tiers),
        "gateways_off": len(reasons),
        "off_reasons": sorted(set(reasons)),
    }


def _traffic(traffic: Document) -> Document:
    return {
        "total": traffic["cluster"]["total"],
        "total_seconds": traffic["total_seconds"],
        "recent": traffic["cluster"]["current"],
        "recent_seconds": traffic["window_seconds"],
        "recent_age_seconds": traffic["age_seconds"],
        "from_peers": traffic["from_peers"],
        "engines": sum(group["engines"] for group in traffic["engine_groups"]),
        "clients": sum(gateway["clients"] for gateway in traffic["gateways"] if not gateway["late"]),
        "models": sorted({model for group in traffic["engine_groups"] for model in group["models"]}),
        "warnings": traffic_warnings(traffic),
    }


def fill(cards: Iterable[Document]) -> tuple[float | None, str]:
    """Return the used share and a text with the bytes, of the serving cards that report their space."""
    serving = [card for card in cards if card["serving"]]
    known = [card for card in serving if card["capacity_bytes"]]
    if not known:
        return None, ""
    capacity = sum(card["capacity_bytes"] for card in known)
    used = sum(card["used_bytes"] for card in known)
    text = f"{format_bytes(used)} of {format_bytes(capacity)} used"
    if len(known) < len(serving):
        text += f" on {len(known)} of {len(serving)} cards"
    return used / capacity, text


def fill_text(cards: Sequence[Document]) -> str:
    """Describe the space of the serving cards. A software card is full well below 100 %."""
    share, amount = fill(cards)
    if share is None:
        return "unknown"
    text = f"{amount} ({share:.0%})"
    states = [card["full"] for card in cards if card["serving"]]
    if all(states):
        return f"{text}, full"
    return f"{text}, {states.count(True)} of {len(states)} cards full" if any(states) else text


def memory_tier_texts(tier: Document | None) -> tuple[str, str]:
    """Return the used share of a status document's `memory_tier`, or its state, and the details."""
    if tier is None:
        return "unknown", ""
    # Further reasons are listed with --json, and in the table of gateways.
    reason = next(iter(tier["off_reasons"]), "")
    if tier["gateways_off"] == tier["gateways"]:
        return "off", reason
    text = (
        f"{format_bytes(tier['used_bytes'])} of {format_bytes(tier['size_bytes'])} used{backlog_text(tier)}"
    )
    if tier["gateways_off"]:
        text += f"; off on {tier['gateways_off']} of {tier['gateways']} gateways: {reason}"
    elif tier["gateways"] > 1:
        text += f", on {tier['gateways']} gateways"
    return f"{tier['used_bytes'] / max(tier['size_bytes'], 1):.0%}", text


class Notice(NamedTuple):
    """One entry of the list of what needs attention."""

    label: str
    text: str
    remedy: str = ""


def notices(status: Document) -> Iterator[Notice]:
    """Yield the alarms, the errors, the checks that did not pass, and the notes of a status document."""
    for alarm in status["alarms"]:
        text = f"{alarm['subject']}: {alarm['text'].removeprefix(alarm['subject'] + ': ')}"
        if alarm["name"] == STARTING:
            yield Notice(STARTING, text)
        else:
            yield Notice(alarm["severity"], f"{alarm['name']} {text}", alarm["remedy"])
    yield from (Notice("failed", error) for error in status["errors"])
    for check in status["checks"]:
        if label := {"failed": "failed", "warning": "note"}.get(check["result"]):
            yield Notice(label, f"{check['name']}: {check['text']}", check["remedy"])
    for peer in status["peers"]:
        if peer["state"] == "connecting":
            yield Notice("note", f"The gateway is connecting to the cards of {peer_text(peer)}.")
    yield from _card_note(status)
    if status["gateways_unknown"]:
        yield Notice("note", UNREACHABLE_UNKNOWN)
    if status["traffic"]:
        yield from (Notice("note", warning) for warning in status["traffic"]["warnings"])


def _card_note(status: Document) -> Iterator[Notice]:
    """Explain the passing states that degrade the health before an alarm is due, such as `connecting`."""
    explained = {alarm["subject"] for alarm in status["alarms"]}
    explained |= {serial for peer in status["peers"] for serial in peer["serials"]}
    cards = [card for card in status["cards"] if card["state"] != HEALTHY and card["serial"] not in explained]
    if cards and status["health"] != STARTING:
        first, *others = cards
        reason = f" ({first['reason']})" if first["reason"] else ""
        more = f"; further cards that are not healthy: {len(others)}" if others else ""
        yield Notice("note", f"The state of card {first['serial']} is {first['state']}{reason}{more}.")
