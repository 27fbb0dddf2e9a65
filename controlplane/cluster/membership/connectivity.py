"""Connectivity between etcd's peer URLs.

A learner catches up over connections that it opens itself, so it looks healthy even if its own peer port is
blocked. Two such members cannot elect each other. Every host therefore probes the other members' peer URLs
and publishes the result in its `HostReport`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import combinations

import aiohttp

from controlplane.base.security.http_tls import HttpTls
from controlplane.store.host_reports import HostReport
from controlplane.store.membership import Member

PROBE_SECONDS = 2.0

Reports = Mapping[int, HostReport]


async def probe_peers(members: Sequence[Member], tls: HttpTls | None) -> dict[int, bool]:
    """Return by member ID whether its peer URL responds on a new connection. Raises CredentialsError."""
    context = tls.context() if tls is not None else True

    async def responds(session: aiohttp.ClientSession, member: Member) -> bool:
        try:
            async with session.get(
                f"{member.peer_urls[0]}/version", ssl=context, allow_redirects=False
            ) as response:
                return response.ok
        except (aiohttp.ClientError, OSError):
            return False

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PROBE_SECONDS)) as session:
        results = await asyncio.gather(*(responds(session, member) for member in members))
    return {member.id: result for member, result in zip(members, results, strict=True)}


def is_blocked(reports: Reports, source: int, target: int) -> bool:
    """Return True if the host of member `source` reports that it cannot reach member `target`."""
    return source in reports and target in reports[source].unreachable


def blocked_message(source: Member, target: Member) -> str:
    return f"{source.name} cannot reach the etcd peer URL of {target.name} ({target.peer_urls[0]})"


def link_problem(learner: Member, voters: Iterable[Member], reports: Reports) -> str | None:
    """Return None if the learner and each voter have reached each other, or else the reason."""
    links = [link for voter in voters for link in ((voter, learner), (learner, voter))]
    for source, target in links:
        if is_blocked(reports, source.id, target.id):
            return blocked_message(source, target)
    for source, target in links:
        if source.id not in reports or target.id not in reports[source.id].reachable:
            return f"{source.name} has not probed the etcd peer URL of {target.name} yet"
    return None


def tolerated_failures(voters: int, live: Collection[int], reports: Reports) -> int:
    """Return how many more voters may fail, whichever they are, with the rest still able to elect a leader.

    Args:
        voters: Number of voters, including those that are down.
        live: IDs of the voters that respond.
        reports: Raft works between two members as long as one of them can connect to the other.
    """
    majority = voters // 2 + 1

    def linked(one: int, other: int) -> bool:
        return not (is_blocked(reports, one, other) and is_blocked(reports, other, one))

    def can_elect(group: Sequence[int]) -> bool:
        return any(sum(linked(candidate, other) for other in group) >= majority for candidate in group)

    sizes = range(majority, len(live))
    return next((len(live) - size for size in sizes if all(map(can_elect, combinations(live, size)))), 0)
