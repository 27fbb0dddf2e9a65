"""Decides which of the peers' clears a server adopts (docs/internals/architecture.md#clears). No I/O.

A server can never forget a clear, so every new namespace takes up room for good. The limits here keep a peer
that invents namespaces from taking the room that the users' later clears need.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, zip_longest

from controlplane.model.namespace_names import Clear, ClearTable
from controlplane.server.peers.messages import Answer

# A server adopts every clear until this many namespaces are cleared.
COMMON_CLEARS = 4096
# The room between the two limits is the reserve. See `_reserved_names`.
MAX_ADOPTED_CLEARS = 2 * COMMON_CLEARS
# A peer whose users are said to have cleared more new namespaces than this gets nothing from the reserve.
MAX_BACKLOG = 256
# A user's clear is dated after the clear that it replaces, which is impossible for a date near infinity. The
# margin is wide, so that a server whose clock was reset to 1970 still adopts clears.
_MAX_SECONDS_AHEAD = 100 * 365 * 24 * 3600


@dataclass(frozen=True, slots=True)
class Selection:
    """The result of `select_clears`.

    Attributes:
        adopted: The clears to adopt, by namespace name.
        refused: The namespaces whose clears are refused, by the address of the peer that offered them.
    """

    adopted: dict[str, Clear] = field(default_factory=dict)
    refused: dict[str, set[str]] = field(default_factory=dict)


def select_clears(
    known: Mapping[str, Clear], answers: Mapping[str, Answer], *, in_use: Collection[str], now: float
) -> Selection:
    """Choose among the clears of one round of requests.

    Args:
        known: This server's clears.
        answers: The answer of each address.
        in_use: The namespaces that have a client on this server.
        now: Unix time in seconds.
    """
    selection = Selection(refused={address: set() for address in answers})
    reserved = _reserved_names(known, answers.values(), in_use)
    clears = dict(known)
    for address, name, clear in _offers_in_turn(answers):
        if not clear.replaces(clears.get(name)):
            continue
        limit = MAX_ADOPTED_CLEARS if name in reserved else COMMON_CLEARS
        has_room = name in clears or len(clears) < limit
        if has_room and clear.time < now + _MAX_SECONDS_AHEAD:
            clears[name] = clear
            selection.adopted[name] = clear
        else:
            selection.refused[address].add(name)
    return selection


def _reserved_names(
    known: Mapping[str, Clear], answers: Collection[Answer], in_use: Collection[str]
) -> set[str]:
    """Return the namespaces that may use the reserve: those in use, and each peer's newest own clear."""
    names = set(in_use)
    for answer in answers:
        backlog = [name for name in answer.clears if name not in known]
        if len(backlog) <= MAX_BACKLOG:
            names.update(backlog[-1:])
    return names


def _offers_in_turn(answers: Mapping[str, Answer]) -> Iterator[tuple[str, str, Clear]]:
    """Yield one clear of each peer in turn, so that no peer takes all of a new server's room."""
    offers = (
        [(address, *offer) for offer in chain(answer.clears.items(), answer.relayed_clears.items())]
        for address, answer in answers.items()
    )
    return filter(None, chain.from_iterable(zip_longest(*offers)))


def own_clears(table: ClearTable) -> dict[str, Clear]:
    """Return the value of `Answer.clears`."""
    return {name: clear for name, clear in table.clears.items() if name in table.own}


def relayed_clears(table: ClearTable) -> dict[str, Clear]:
    """Return the value of `Answer.relayed_clears`, with the clears that matter most first.

    A new server adopts only the beginning of a full table. The entries that filled the table are the most
    likely to be invented, so they come after those of the reserve and after the oldest entries.
    """
    names = list(table.clears)
    ordered = names[COMMON_CLEARS:] + names[:COMMON_CLEARS]
    return {name: table.clears[name] for name in ordered if name not in table.own}


def clears_digest(table: ClearTable) -> str:
    """Return a hash that is equal for servers with the same clears."""
    return hashlib.sha256(json.dumps(table.clears, sort_keys=True).encode()).hexdigest()
