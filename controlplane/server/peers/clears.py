"""Decides which of the peers' clears a server adopts (docs/internals/architecture.md#clears). No I/O.

A server can never forget a clear, so every new namespace takes up room for good. The limits here keep a peer
that invents namespaces from taking the room that the users' later clears need. Tenants have a
room of their own.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import NamedTuple

from controlplane.model.namespace_names import Clear, ClearTable, is_tenant, of_kind
from controlplane.server.peers.messages import Answer, Inquiry

# A server adopts every clear until this many namespaces are cleared.
COMMON_CLEARS = 4096
COMMON_TENANT_CLEARS = 8192
# The further room for the clears of `_reserved_names`.
RESERVE_CLEARS = 4096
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


class Digests(NamedTuple):
    """Hashes that are equal for servers with the same clears of namespaces, and of tenants."""

    namespaces: str = ""
    tenants: str = ""

    @classmethod
    def of(cls, table: ClearTable) -> Digests:
        return cls(
            _digest(of_kind(table.clears, tenants=False)), _digest(of_kind(table.clears, tenants=True))
        )


def common_limit(*, tenants: bool) -> int:
    return COMMON_TENANT_CLEARS if tenants else COMMON_CLEARS


def select_clears(
    known: Mapping[str, Clear], answers: Mapping[str, Answer], *, in_use: Collection[str], now: float
) -> Selection:
    """Choose among the clears of one round of requests.

    Args:
        known: This server's clears.
        answers: The answer of each address.
        in_use: The namespaces and tenants that have a client on this server.
        now: Unix time in seconds.
    """
    selection = Selection(refused={address: set() for address in answers})
    for tenants in (False, True):
        offers = {address: _only_kind(answer, tenants=tenants) for address, answer in answers.items()}
        _select(of_kind(known, tenants=tenants), offers, in_use, now, selection)
    return selection


def _only_kind(answer: Answer, *, tenants: bool) -> Answer:
    clears = of_kind(answer.clears, tenants=tenants)
    relayed = of_kind(answer.relayed_clears, tenants=tenants)
    return answer.model_copy(update={"clears": clears, "relayed_clears": relayed})


def _select(
    known: Mapping[str, Clear],
    answers: Mapping[str, Answer],
    in_use: Collection[str],
    now: float,
    selection: Selection,
) -> None:
    reserved = _reserved_names(known, answers.values(), in_use)
    clears = dict(known)
    for address, name, clear in _offers_in_turn(answers):
        if not clear.replaces(clears.get(name)):
            continue
        limit = common_limit(tenants=is_tenant(name)) + (RESERVE_CLEARS if name in reserved else 0)
        has_room = name in clears or len(clears) < limit
        if has_room and clear.time < now + _MAX_SECONDS_AHEAD:
            clears[name] = clear
            selection.adopted[name] = clear
        else:
            selection.refused[address].add(name)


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
    ordered = []
    for tenants in (False, True):
        names = list(of_kind(table.clears, tenants=tenants))
        common = common_limit(tenants=tenants)
        ordered += names[common:] + names[:common]
    return {name: table.clears[name] for name in ordered if name not in table.own}


def clears_for(inquiry: Inquiry, table: ClearTable, digests: Digests) -> dict[str, dict[str, Clear]]:
    """Return the fields of the answer with the clears, of each kind that the caller may lack."""
    sends_namespaces = inquiry.clears_digest != digests.namespaces
    sends_tenants = inquiry.tenant_clears_digest not in (None, digests.tenants)
    if not (sends_namespaces or sends_tenants):
        return {}
    clears = _filter(table.clears, namespaces=sends_namespaces, tenants=sends_tenants)
    sent = ClearTable(clears, table.own)
    return {"clears": own_clears(sent), "relayed_clears": relayed_clears(sent)}


def with_omitted_clears(answer: Answer, known: Mapping[str, Clear], digests: Digests) -> Answer:
    """Add the clears that the peer has omitted because they equal `known`, whose hashes are `digests`."""
    omitted = _filter(
        known,
        namespaces=answer.clears_digest == digests.namespaces,
        tenants=answer.tenant_clears_digest == digests.tenants,
    )
    return answer.model_copy(update={"relayed_clears": omitted | answer.relayed_clears})


def _filter(clears: Mapping[str, Clear], *, namespaces: bool, tenants: bool) -> dict[str, Clear]:
    if namespaces == tenants:
        return dict(clears) if namespaces else {}
    return of_kind(clears, tenants=tenants)


def _digest(clears: Mapping[str, Clear]) -> str:
    return hashlib.sha256(json.dumps(clears, sort_keys=True).encode()).hexdigest()
