"""Send a membership change to etcd."""

from __future__ import annotations

from controlplane.base.logging import get_logger
from controlplane.cluster.membership.planner import AddLearner, Change, Promote
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.election import Leadership, LeadershipLost
from controlplane.etcd.endpoints import canonical_endpoint
from controlplane.etcd.errors import StoreError
from controlplane.etcd.membership import Member, add_learner, move_raft_leader, promote_member, remove_member
from controlplane.etcd.membership_records import JoinRecord, write_join

log = get_logger("membership")


async def apply_change(
    client: EtcdClient,
    leadership: Leadership,
    change: Change,
    handover: tuple[Member, Member] | None,
    lease_seconds: float,
) -> None:
    """Add, promote or remove one etcd member.

    Args:
        client: The etcd client.
        leadership: The term in which the change was planned.
        change: The change.
        handover: Move Raft leadership from the first member to the second beforehand, if possible.
        lease_seconds: Minimum remaining time of the lease. The lease is checked right before each attempt to
            send the change, in case the process was suspended.

    Raises:
        LeadershipLost: The change was not sent.
        StoreError: etcd rejected the change or did not respond.
    """

    def guard() -> None:
        if not leadership.outlives(lease_seconds):
            raise LeadershipLost("the leader's lease is too short for the call")

    if isinstance(change, AddLearner):
        await add_learner(client, change.peer_url, guard=guard)
    elif isinstance(change, Promote):
        await promote_member(client, change.member_id, guard=guard)
    else:
        # Mark the host's join request as refused, so that other waiting hosts are admitted first.
        if change.withdraws_join:
            await write_join(client, JoinRecord(change.host, change.peer_url, 0, change.reason), leadership)
        if handover is not None:
            await _hand_over(client, *handover)
        await remove_member(client, change.member_id, guard=guard)


async def _hand_over(client: EtcdClient, leaving: Member, successor: Member) -> None:
    try:
        await move_raft_leader(client, canonical_endpoint(leaving.client_urls[0]), successor.id)
    except (StoreError, KeyError) as error:
        log.info("raft leadership transfer failed", host=leaving.name, reason=str(error))
    else:
        log.info("raft leadership transferred", leaving=leaving.name, to=successor.name)
