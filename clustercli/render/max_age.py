"""The maximum age and the oldest block, for `akv status` and the dashboard. No I/O."""

from __future__ import annotations

from clustercli.render.traffic import Document
from controlplane.base.units import duration_text
from controlplane.model.max_age import format_max_age

_MAX_NAMED = 3


def max_age_document(cards: list[Document], gateways: list[Document]) -> Document | None:
    """Return the key `max_age` of the status, or None if no card and no gateway reports a limit.

    Args:
        cards: The cards of the status. A remote card is covered by the status of its own server.
        gateways: The `ConnectedGateway` of each gateway.
    """
    own = [card for card in cards if not card["remote"]]
    current = [gateway for gateway in gateways if gateway["memory_tier"] and not gateway["late"]]
    read = [card for card in own if card["capacity_bytes"] is not None]
    holders = [(f"card {card['serial']}", card["age"]) for card in read]
    holders += [(f"gateway {gateway['hostname']}", gateway["memory_tier"]) for gateway in current]
    limited = [age for _, age in holders if age and age["max_age_seconds"]]
    if not limited:
        return None
    ages = (age["oldest_block_seconds"] for age in limited if age["oldest_block_seconds"])
    return {
        "seconds": max(age["max_age_seconds"] for age in limited),
        "oldest_block_seconds": max(ages, default=None),
        "complete": len(holders) == len(own) + len(gateways),
        "without_limit": sorted({name for name, age in holders if not age or not age["max_age_seconds"]}),
    }


def max_age_texts(max_age: Document) -> tuple[str, str]:
    """Return the limit, and a clause about the oldest block."""
    limit = format_max_age(max_age["seconds"])
    if names := max_age["without_limit"]:
        more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
        return limit, f"NOT ENFORCED by {', '.join(names[:_MAX_NAMED])}{more}"
    if not max_age["complete"]:
        return limit, "the oldest block is unknown"
    oldest = max_age["oldest_block_seconds"]
    return (
        limit,
        "no block is stored" if oldest is None else f"the oldest block is {duration_text(oldest)} old",
    )
