"""Connectivity between etcd's peer URLs.

A learner catches up over connections that it opens itself, so it looks healthy even if its own peer port is
blocked. Two members with blocked ports cannot exchange votes, however. Every host therefore probes the other
members' peer URLs and publishes the result in its `HostReport`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from itertools import combinations

import aiohttp

from controlplane.base.http_connector import new_connector
from controlplane.etcd.host_reports import HostReport
from controlplane.etcd.membership import Member
from controlplane.security.http_tls import HttpTls

PROBE_SECONDS = 2.0

Reports = Mapping[int, HostReport]


class Link(Enum):
    """Result of a new connection to a peer URL. REJECTED means that the port is open but TLS failed."""

    OPEN = auto()
    BLOCKED = auto()
    REJECTED = auto()


async def probe_peer(member: Member, tls: HttpTls | None) -> Link | None:
    """Probe whether a member's peer URL is reachable, over plain HTTP if `tls` is None.

    Returns:
        The result, or None if the URL's host name does not resolve.

    Raises:
        CredentialsError: This host's certificate cannot be loaded.
    """
    context = tls.context() if tls is not None else True
    url, timeout = f"{member.peer_urls[0]}/version", aiohttp.ClientTimeout(total=PROBE_SECONDS)
    try:
        async with (
            aiohttp.ClientSession(connector=new_connector(PROBE_SECONDS / 2), timeout=timeout) as session,
            session.get(url, ssl=context, allow_redirects=False) as response,
        ):
            return Link.OPEN if response.ok else Link.BLOCKED
    except aiohttp.ClientConnectorDNSError:
        return None
    except aiohttp.ClientSSLError:
        return Link.REJECTED
    except (aiohttp.ClientConnectorError, TimeoutError):
        return Link.BLOCKED
    except (aiohttp.ClientError, OSError):  # in TLS 1.3, a server rejects the client after the handshake
        return Link.REJECTED if tls is not None else Link.BLOCKED


def is_blocked(reports: Reports, source: int, target: int) -> bool:
    """Return True if the host of member `source` reports that it cannot reach member `target`."""
    return source in reports and target in reports[source].unreachable


def is_rejected(reports: Reports, source: int, target: int) -> bool:
    """Return True if `source` cannot reach `target` because of TLS, rather than the network."""
    return source in reports and target in reports[source].rejected


def blocked_message(reports: Reports, source: Member, target: Member) -> str:
    failure = "fails the TLS handshake with" if is_rejected(reports, source.id, target.id) else "cannot reach"
    return f"{source.name} {failure} the etcd peer URL of {target.name} ({target.peer_urls[0]})"


def link_problem(learner: Member, voters: Iterable[Member], reports: Reports) -> str | None:
    """Describe a blocked or untested link between the learner and a voter. Return None if all links work."""
    links = [link for voter in voters for link in ((voter, learner), (learner, voter))]
    for source, target in links:
        if is_blocked(reports, source.id, target.id):
            return blocked_message(reports, source, target)
    for source, target in links:
        if source.id not in reports or target.id not in reports[source.id].reachable:
            return f"{source.name} has not probed the etcd peer URL of {target.name} yet"
    return None


def tolerated_failures(voters: int, live: Collection[int], reports: Reports) -> int:
    """Return the number of further voter failures that leave an election possible in the worst case.

    Args:
        voters: Number of voters, including those that are down.
        live: IDs of the voters that respond.
        reports: The hosts' connectivity reports, by member ID. Two members count as linked unless both
            directions are blocked, because Raft needs a connection in only one direction.
    """
    majority = voters // 2 + 1

    def linked(one: int, other: int) -> bool:
        return not (is_blocked(reports, one, other) and is_blocked(reports, other, one))

    def can_elect(group: Sequence[int]) -> bool:
        return any(sum(linked(candidate, other) for other in group) >= majority for candidate in group)

    sizes = range(majority, len(live))
    return next((len(live) - size for size in sizes if all(map(can_elect, combinations(live, size)))), 0)
