"""Leader election on one leased key, which also fences the leader's writes.

Functions raise `StoreError` if etcd fails.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import OutcomeUnknown, StoreError
from controlplane.etcd.lease import Lease


class LeadershipLost(StoreError):
    """This process no longer holds the leader key. Nothing was written."""


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """The current leader. `term` is the key's create revision, which grows with each new leader."""

    name: str
    term: int


@dataclass(frozen=True, slots=True)
class Leadership:
    """Fencing token of the leader: its lease and the create revision of the leader key.

    `won_at` is the start of the term in monotonic seconds.
    """

    lease: Lease
    term: int
    won_at: float = field(default_factory=time.monotonic, compare=False)

    def compares(self) -> list[pb.Compare]:
        """Return transaction conditions that are true only while this term owns the leader key."""
        return [kv.created_at(schema.LEADER_KEY, self.term), kv.has_lease(schema.LEADER_KEY, self.lease.id)]

    def is_held_by(self, pair: pb.KeyValue) -> bool:
        """Return True if `pair` is the leader key of this term."""
        return pair.create_revision == self.term and pair.lease == self.lease.id

    def outlives(self, seconds: float) -> bool:
        """Return True if the lease lasts another `seconds`.

        Check this before a leader's action that cannot be an etcd transaction, such as a membership change.
        """
        return self.lease.remaining() >= seconds


@dataclass(frozen=True, slots=True)
class ElectionState:
    """One host's view of the election.

    Attributes:
        client: This host's etcd client while `leadership` is set, otherwise None.
        leadership: Set if this host won the election.
        leader: Name of the leader, if known.
        leader_api: `ADDR:PORT` of the leader, if known.
        revoked: Names whose certificates are revoked.
    """

    client: EtcdClient | None = None
    leadership: Leadership | None = None
    leader: str = ""
    leader_api: str = ""
    revoked: frozenset[str] = frozenset()

    @property
    def leads(self) -> bool:
        """True if this host is the leader and its lease is valid."""
        return self.leadership is not None and not self.leadership.lease.lost


async def campaign(client: EtcdClient, lease: Lease, name: str) -> Leadership | None:
    """Try once to become leader, without waiting for the current leader to step down.

    Args:
        client: The etcd client.
        lease: The lease for the leader key. Leadership is lost when the lease expires or is revoked.
        name: The name that `read_leader` reports.

    Returns:
        The fencing token if `lease` acquired or already held the leader key, and otherwise None.
    """
    value = name.encode()
    try:
        response = await client.txn(
            [kv.absent(schema.LEADER_KEY)],
            [kv.put(schema.LEADER_KEY, value, lease.id)],
            [kv.get(schema.LEADER_KEY)],
        )
    except OutcomeUnknown:
        pair = await client.get(schema.LEADER_KEY)
    else:
        if response.succeeded:
            return Leadership(lease, response.header.revision)
        pairs = response.responses[0].response_range.kvs
        pair = pairs[0] if pairs else None
    if pair is None or pair.lease != lease.id:
        return None
    return Leadership(lease, pair.create_revision)


async def read_leader(client: EtcdClient, *, seconds: float | None = None) -> LeaderInfo | None:
    """Return the current leader, or None."""
    pair = await client.get(schema.LEADER_KEY, seconds=seconds)
    if pair is None:
        return None
    return LeaderInfo(pair.value.decode("utf-8", "replace"), pair.create_revision)
