"""Collects the document that `akv status --json` prints (docs/operate/status.md)."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from operator import itemgetter

from google.protobuf.message import Message

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.call import CallError
from clustercli.commands.diagnostics import CHECK_SECONDS
from clustercli.output import to_document
from clustercli.render.traffic import Document, traffic_warnings
from clustercli.session import READ_SECONDS, Session
from controlplane.model.cards import Health

HEALTHY = "healthy"
CONNECTED = "connected"


def fetch_status(session: Session) -> Document:
    """Query a server or a cluster host. The calls run concurrently, because a hung process delays each call.

    Only the alarms are required. If another call fails, as it does in a cluster without a quorum, the
    document lists the error and leaves that part unknown.

    Raises:
        CallError: The target did not list its alarms.
    """
    errors: list[str] = []

    def call(request: Message, seconds: float = READ_SECONDS) -> Document:
        return to_document(session.call("status", request, seconds))

    def optional(result: Future[Document]) -> Document:
        try:
            return result.result()
        except CallError as error:
            errors.append(str(error))
            return {}

    # Ask for the alarms first, so that an unresponsive server costs only the shortest deadline.
    alarms = call(cluster_pb2.ListAlarmsRequest())["alarms"]
    with ThreadPoolExecutor() as pool:
        calls = [
            pool.submit(call, cluster_pb2.CheckHostRequest(), CHECK_SECONDS),
            pool.submit(call, cluster_pb2.ListCardsRequest()),
            pool.submit(call, cluster_pb2.GetCardUsageRequest()),
            pool.submit(call, cache_pb2.GetTrafficRequest()),
        ]
        host, listed, usage, traffic = map(optional, calls)
    checks = [check for check in host.get("checks", ()) if not check["name"].startswith("alarm")]
    usage_by_serial = {card["xdp_serial"]: card for card in usage.get("cards", ())}
    cards = [_card(card, usage_by_serial.get(card["xdp_serial"])) for card in listed.get("cards", ())]
    peers = sorted(listed.get("peers", ()), key=itemgetter("host", "address"))
    has_failure = (
        bool(errors)
        or any(check["result"] == "failed" for check in checks)
        or any(peer["state"] != CONNECTED for peer in peers)
    )
    return {
        "host": host.get("host"),
        "health": _health(alarms, cards, has_failure=has_failure),
        "alarms": alarms,
        "checks": checks,
        "errors": sorted(set(errors)),
        "memory_tier": _memory_tier(traffic.get("gateways", [])),
        "cards": cards,
        "peers": peers,
        "traffic": _traffic(traffic) if traffic else None,
    }


def _health(alarms: list[Document], cards: list[Document], *, has_failure: bool) -> str:
    serving = [card["serving"] for card in cards]
    all_cards_down = bool(cards) and not any(serving)
    if all_cards_down or any(alarm["severity"] == "critical" for alarm in alarms):
        return "critical"
    return "degraded" if alarms or has_failure or not all(serving) else HEALTHY


def _card(card: Document, usage: Document | None) -> Document:
    places = [place for place in card["places"] if place["in_use"]]
    known = usage if usage and not usage["error"] else {}
    return {
        "serial": card["xdp_serial"],
        "serving": any(place["health_xdp"] != Health.SICK for place in places),
        "drives": {path: state for place in places for path, state in place["drives"].items()},
        **{key: known.get(key) for key in ("capacity_bytes", "used_bytes", "eviction")},
    }


def _memory_tier(gateways: list[Document]) -> Document | None:
    """Sum the tiers of the gateways whose reports are current. Return None if there is no such report."""
    tiers = [gateway["memory_tier"] for gateway in gateways if gateway["memory_tier"] and not gateway["late"]]
    if not tiers:
        return None
    reasons = [tier["off_reason"] for tier in tiers if tier["off_reason"]]
    return {
        "size_bytes": sum(tier["size_bytes"] for tier in tiers),
        "used_bytes": sum(tier["used_bytes"] for tier in tiers),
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
        "models": sorted({model for group in traffic["engine_groups"] for model in group["models"]}),
        "warnings": traffic_warnings(traffic),
    }
