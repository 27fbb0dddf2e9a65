"""Formats the document of `akv.cli.status.report` for a terminal. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from clustercli.render.health import fill_text, memory_tier_texts, notices
from clustercli.render.max_age import max_age_texts
from clustercli.render.status import stale_notice
from clustercli.render.traffic import (
    Document,
    eviction_text,
    milliseconds_text,
    peer_text,
    rates_text,
    saved_text,
    tokens_text,
    totals_text,
    window_text,
)
from controlplane.base.units import duration_text, format_bytes
from controlplane.health.assessment import CONNECTED, HEALTHY
from controlplane.model.token_sources import TOKEN_SOURCES

# There can be 64 cards or peers, which would not fit on the screen.
_MAX_LISTED = 8
_LABEL_COLUMNS = 12
_TOTAL_COLUMNS = 26
_SOURCE_COLUMNS = 16
_TOKEN_COLUMNS = 20
_LOCAL_IO_LABELS = {"local-reads": "Local reads", "local-writes": "Local writes"}


def status_text(status: Document) -> str:
    of_peers = {serial for peer in status["peers"] for serial in peer["serials"]}
    listed = [card for card in status["cards"] if card["serial"] not in of_peers]
    own_cards = [card for card in listed if not card["remote"]]
    sections = [
        _summary(status, own_cards or status["cards"]),
        _traffic(status["traffic"]) if status["traffic"] else (),
        _sources(status["traffic"]) if status["traffic"] else (),
        [*stale_notice(status), *_cards(listed, status["host"])] if listed else (),
        _local_io(status["checks"]) if any(card["serving"] for card in listed) else (),
        [*_peers(status["peers"], status["cards"]), *_network(status["checks"])],
        _attention(status),
    ]
    return "\n\n".join(filter(None, map("\n".join, sections)))


def _row(label: str, text: str, recent: str = "") -> str:
    return f"{label:<{_LABEL_COLUMNS}}{text:<{_TOTAL_COLUMNS}}  {recent}".rstrip()


def _summary(status: Document, cards: list[Document]) -> Iterator[str]:
    yield _row("Health:", status["health"] + (f" ({status['host']})" if status["host"] else ""))
    serving = [card for card in cards if card["serving"]]
    yield _row("Space:", fill_text(serving) if serving or not cards else "no card is in service")
    yield _row("Memory:", _memory_tier(status["memory_tier"]))
    if status["max_age"]:
        yield _row("Max age:", "; ".join(max_age_texts(status["max_age"])))
    if traffic := status["traffic"]:
        yield _row("Engines:", _engines(traffic))


def _memory_tier(tier: Document | None) -> str:
    value, details = memory_tier_texts(tier)
    return f"off: {details}" if value == "off" else details or value


def _engines(traffic: Document) -> str:
    if traffic["engines"]:
        return f"{traffic['engines']} ({', '.join(traffic['models'])})"
    return f"none connected; other clients: {traffic['clients']}" if traffic["clients"] else "none connected"


def _traffic(traffic: Document) -> Iterator[str]:
    total = totals_text(traffic["total"])
    recent = rates_text(traffic["recent"])
    window = window_text(traffic["recent_seconds"], traffic["recent_age_seconds"])
    recent_heading = f"recent ({window})" if traffic["recent"] else "recent"
    yield _row("", f"total ({duration_text(traffic['total_seconds'])})", recent_heading)
    yield _row("Hit ratio:", total["hit_ratio"], recent["hit_ratio"])
    yield _row("Restored:", f"{traffic['total']['restored_tokens']:,} tokens")
    if traffic["total"]["prompt_tokens"]:
        yield _row("Saved:", saved_text(traffic["total"]))
    yield _row("Read:", total["read"], recent["read"])
    if traffic["from_peers"]:
        yield from _from_peers(traffic["from_peers"])
    yield _row("Mean read:", _read_time(traffic["total"]), _read_time(traffic["recent"]))
    yield _row("Written:", total["write"], recent["write"])


def _sources(traffic: Document) -> Iterator[str]:
    if not traffic["total"]["prompt_tokens"]:
        return
    yield "Prompt tokens by source (the hit ratio leaves out those from the engine's cache):"
    for source, words in TOKEN_SOURCES.items():
        if source != "peers" or traffic["from_peers"]:
            total = tokens_text(traffic["total"], source)
            recent = tokens_text(traffic["recent"], source)
            yield f"  {words:<{_SOURCE_COLUMNS}}{total:<{_TOKEN_COLUMNS}}  {recent}"


def _from_peers(reads: Document) -> Iterator[str]:
    share = "" if reads["share"] is None else f" ({reads['share']:.1%} of all read)"
    yield _row("From peers:", format_bytes(reads["read_bytes"]) + share)
    for source in reads["sources"][:_MAX_LISTED]:
        yield f"  {peer_text(source)}: {format_bytes(source['read_bytes'])}"
    if len(reads["sources"]) > _MAX_LISTED:
        yield f"  {len(reads['sources']) - _MAX_LISTED} more are listed with --json."


def _read_time(numbers: Document | None) -> str:
    if numbers is None:
        return "measuring"
    if numbers["mean_read_seconds"] is None:
        return "no reads"
    return (
        f"{format_bytes(numbers['mean_read_bytes'])} in {milliseconds_text(numbers['mean_read_seconds'])} ms"
    )


def _cards(cards: list[Document], host: str | None) -> Iterator[str]:
    for card in cards[:_MAX_LISTED]:
        text = fill_text([card]) if card["serving"] else "NOT SERVING"
        if card["serving"] and card["eviction"] and card["eviction"]["idle_seconds"] is not None:
            text += f", evictions: {eviction_text(card)}"
        if card["state"] != HEALTHY:
            text += f", {card['state']}"
        if card["draining"]:
            text += ", draining"
        if host and card["host"] not in ("", host):
            text += f", on {card['host']}"
        yield f"Card {card['serial']}: {text}"
        if card["remote"] and card["reason"] and not card["serving"]:
            yield f"  {card['reason']}"
        for state in sorted(set(card["drives"].values())):
            paths = (path for path, own in card["drives"].items() if own == state)
            yield f"  {state.replace('-', ' ')}: {', '.join(paths)}"
    if len(cards) > _MAX_LISTED:
        yield f"{len(cards) - _MAX_LISTED} more cards are listed with --json."


def _local_io(checks: list[Document]) -> Iterator[str]:
    """Show the checks that passed. `_attention` shows the others with their fixes."""
    for check in checks:
        if check["name"] in _LOCAL_IO_LABELS and check["result"] == "ok":
            yield f"{_LOCAL_IO_LABELS[check['name']]}: {check['text']}"


def _peers(peers: list[Document], cards: list[Document]) -> Iterator[str]:
    for peer in sorted(peers, key=lambda peer: peer["state"] == CONNECTED)[:_MAX_LISTED]:
        text = peer["state"]
        if serving := [card for card in cards if card["serial"] in peer["serials"] and card["serving"]]:
            text += f", {fill_text(serving)}"
        elif peer["state"] == CONNECTED and not peer["serials"]:
            text += ", no drives"
        yield f"Peer {peer_text(peer)}: {text}"
    if len(peers) > _MAX_LISTED:
        yield f"{len(peers) - _MAX_LISTED} more peers are listed with --json."


def _network(checks: list[Document]) -> Iterator[str]:
    return (f"Network: {check['text']}" for check in checks if check["name"] == "encryption")


def _attention(status: Document) -> list[str]:
    lines = []
    for label, text, remedy in notices(status):
        lines.append(f"{label.upper()} {text}")
        if remedy:
            lines.append(f"  Fix: {remedy}")
    return ["Nothing needs attention."] if status["health"] == HEALTHY and not lines else lines
