"""Replace this host's etcd member after data loss, corruption or an address change.

1. `supervisor` detects the problem and calls `request_replacement` until it succeeds.
2. A peer stores the request in etcd (`admin`).
3. The leader removes the old member and adds a learner (`planner`, `reconciler`).
4. The peer accepts the next request, and `supervisor` starts etcd with an empty data directory.
"""

from __future__ import annotations

from dataclasses import dataclass

from controlplane.base.request_errors import NotFound, RequestError
from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.membership import peer_client
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings

NO_PEERS = (
    "no other host can replace it: run clustercli restore, or stop the service, delete member.json and "
    "create a new cluster"
)


@dataclass(frozen=True, slots=True)
class ReplacementResult:
    """Outcome of one replacement request. Exactly one field is set.

    Attributes:
        membership: The new member, ready to start.
        removed_reason: An administrator removed this host, so it must leave.
        wait_reason: The request is pending or failed, and should be repeated.
    """

    membership: Membership | None = None
    removed_reason: str | None = None
    wait_reason: str | None = None


async def request_replacement(
    settings: ClusterSettings, host_credentials: HostCredentials, membership: Membership
) -> ReplacementResult:
    """Request a new member from each known peer in turn, until one handles the request."""
    request = peer_client.join_request(settings, replaces=membership)
    failures: list[str] = []
    for peer in membership.peers:
        try:
            response = await peer_client.join(host_credentials, peer.api, request)
        except NotFound as error:
            return ReplacementResult(removed_reason=str(error))
        except RequestError as error:
            failures.append(f"{peer.host}: {error}")
            continue
        if response.accepted:
            return ReplacementResult(membership=membership_from_join(settings, response, membership.peers))
        return ReplacementResult(wait_reason=f"replacement requested: {response.reason}")
    return ReplacementResult(wait_reason="; ".join(failures) or NO_PEERS)


async def was_removed(host_credentials: HostCredentials, membership: Membership) -> bool:
    """Return True if a peer with quorum confirms that this host's member no longer exists.

    Cached member lists and those of an older epoch are ignored, because they may predate the member.
    """
    own = f"{membership.member_id:016x}"
    for peer in membership.peers:
        try:
            response = await peer_client.members_of(host_credentials, peer.api)
        except RequestError:
            continue
        if (
            response.current
            and response.cluster_uuid == membership.cluster_uuid
            and response.epoch >= membership.epoch
        ):
            return own not in {member.member_id for member in response.members}
    return False


def membership_from_join(
    settings: ClusterSettings, response: peer_client.JoinResponse, peers: tuple[PeerHost, ...]
) -> Membership:
    """Build the membership from an accepted JoinCluster response."""
    return Membership(
        phase="joining",
        host=settings.host,
        peer_url=settings.peer_url,
        cluster_uuid=response.cluster_uuid,
        cluster_name=response.cluster_name,
        initial_cluster=response.initial_cluster,
        member_id=int(response.member_id, 16),
        peers=peers,
        epoch=response.epoch,
    )
