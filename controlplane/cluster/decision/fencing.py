"""Keep a host that missed a recovery or restore from running the old etcd cluster.

Each recovery starts an epoch, whose number is the new etcd cluster's first revision. etcd itself keeps old
and new members apart by cluster ID, but the old members could still form a quorum among themselves. Hosts
therefore exchange epochs before they start etcd and periodically afterwards. A host that receives a newer
epoch fences its member: the host stops that member permanently and requests a replacement.
"""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.decision.actions import ExchangeEpoch, Note, SaveMembership
from controlplane.cluster.decision.cycle import Cycle
from controlplane.cluster.etcd.member_file import HostEpoch, Membership

EXCHANGE_SECONDS = 5.0


def follow_newest_epoch(cycle: Cycle, membership: Membership) -> None:
    """Exchange epochs with the peers, and fence this host's member if a peer has a newer epoch."""
    replies = [done.result for done in cycle.outcomes.values() if isinstance(done.result, HostEpoch)]
    for other in (*cycle.observation.epochs, *replies):
        known = cycle.state.newer_epoch or membership
        if other.cluster_uuid == membership.cluster_uuid and other.epoch > known.epoch:
            cycle.state.newer_epoch = other
    if (newer := cycle.state.newer_epoch) is not None:
        peers = (newer.sender, *(peer for peer in membership.peers if peer.host != newer.sender.host))
        fenced = replace(membership, phase="fenced", fresh=False, epoch=newer.epoch, peers=peers)
        fields = {"reason": f"{newer.sender.host} reports a newer recovery", "epoch": newer.epoch}
        cycle.start(SaveMembership(membership, fenced, Note("etcd member fenced", fields, warning=True)))
    for peer in membership.peers:
        cycle.start(ExchangeEpoch(membership, peer), every=EXCHANGE_SECONDS)


def asked_all_peers(cycle: Cycle, membership: Membership) -> bool:
    """Return True once an epoch exchange with each peer has completed, successfully or not."""
    return all(ExchangeEpoch(membership, peer).task in cycle.state.finished for peer in membership.peers)
