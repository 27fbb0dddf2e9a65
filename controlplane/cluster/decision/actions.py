"""The output of a cycle: actions for `executor` to run, and notes for the log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.membership.planner import Change
from controlplane.etcd.membership import Member
from controlplane.health.card_cli import ListedCard
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.events import EventKind

# Values of `Action.task` that several action types share, or under which the rules look up a result.
MEMBER_TASK = "member"
SAVE_TASK = "member.json"
ELECTION_TASK = "election"
NOSPACE_TASK = "nospace"


class EventRecord(NamedTuple):
    """An entry for `clustercli events`."""

    kind: EventKind
    subject: str
    text: str


@dataclass(frozen=True, slots=True)
class Note:
    """A log line."""

    event: str
    fields: Mapping[str, object] = field(default_factory=dict)
    warning: bool = False
    record: EventRecord | None = None


@dataclass(frozen=True, slots=True)
class Action:
    """Work that runs in the background. `reason` is logged at the start, and is empty for routine polls."""

    reason: str = field(default="", kw_only=True)

    @property
    def task(self) -> str:
        """The serialization key. Actions with the same key run one at a time; all others run concurrently."""
        return type(self).__name__


# ---- Observations of other processes ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadCluster(Action):
    """Read the records and members through the quorum. Result: `ClusterView`."""

    membership: Membership


@dataclass(frozen=True, slots=True)
class ProbeLocalMember(Action):
    """Probe the local etcd's health. Result: `MemberStatus`, or None if unresponsive or without a leader."""


@dataclass(frozen=True, slots=True)
class ProbeMember(Action):
    """Probe an etcd member's health with a status request. Result: `Probe`."""

    member: Member

    @property
    def task(self) -> str:
        return f"probe {self.member.id:x}"


@dataclass(frozen=True, slots=True)
class ProbeService(Action):
    """Send a gRPC health check to the cluster service at `api`. Result: True if the check passes."""

    api: str

    @property
    def task(self) -> str:
        return f"probe {self.api}"


@dataclass(frozen=True, slots=True)
class ExchangeEpoch(Action):
    """Exchange recovery epochs (see `fencing`). Result: the peer's `HostEpoch`, or None on failure."""

    membership: Membership
    peer: PeerHost

    @property
    def task(self) -> str:
        return f"epoch {self.peer.host}"


@dataclass(frozen=True, slots=True)
class CheckClock(Action):
    """Check the clock. Result: False if the date is outside the validity of the host's CA or certificate."""


@dataclass(frozen=True, slots=True)
class ListCards(Action):
    """Run the card CLI. Result: a tuple of `ListedCard`, or None if it fails."""


# ---- The local etcd member --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SaveMembership(Action):
    """Replace member.json with `new`, or delete the file if `new` is None.

    The action fails if the file no longer contains `old`, because an API request has changed it. `note` is
    logged after a successful save.
    """

    old: Membership
    new: Membership | None
    note: Note | None = None

    @property
    def task(self) -> str:
        return SAVE_TASK


@dataclass(frozen=True, slots=True)
class MemberAction(Action):
    """An action that needs exclusive access to etcd's data directory."""

    membership: Membership

    @property
    def task(self) -> str:
        return MEMBER_TASK


@dataclass(frozen=True, slots=True)
class RunEtcd(MemberAction):
    """Start etcd and wait until it exits. Result: `EtcdExit`, or None after `StopEtcd`."""

    defragment: bool = False


@dataclass(frozen=True, slots=True)
class ArchiveData(MemberAction):
    """Archive etcd's data before a new member starts. In a restore, also move the restored data in."""


@dataclass(frozen=True, slots=True)
class DeleteData(MemberAction):
    """Delete etcd's current data. An existing archive of earlier data is kept."""


@dataclass(frozen=True, slots=True)
class RequestMember(MemberAction):
    """Request a replacement for this host's etcd member from a peer. Result: `Admission`."""

    peer: PeerHost


@dataclass(frozen=True, slots=True)
class StopEtcd(Action):
    """Stop etcd, which completes the running `RunEtcd` action."""


@dataclass(frozen=True, slots=True)
class Bootstrap(Action):
    """Write the initial records of a new or restored cluster. Idempotent."""

    membership: Membership


# ---- This host's records ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PublishCards(Action):
    """Update the host's record, and its card records unless `cards` is None."""

    snapshot: ClusterSnapshot
    cards: tuple[ListedCard, ...] | None


@dataclass(frozen=True, slots=True)
class PublishReport(Action):
    """Probe the peer URLs of `peers`, and update the host's `HostReport` and certificate record."""

    membership: Membership
    peers: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class WriteMonitoringFiles(Action):
    """Update the files for Prometheus and the ping exporter."""

    snapshot: ClusterSnapshot


# ---- Leadership -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Campaign(Action):
    """Acquire the leader key if no host holds it. On success, `Observation.term` becomes nonzero."""

    @property
    def task(self) -> str:
        return ELECTION_TASK


@dataclass(frozen=True, slots=True)
class Resign(Action):
    """Release the lease, so that another host need not wait for it to expire."""

    @property
    def task(self) -> str:
        return ELECTION_TASK


@dataclass(frozen=True, slots=True)
class LeaderAction(Action):
    """An action that fails unless this host is still the leader in the term `term`."""

    term: int


@dataclass(frozen=True, slots=True)
class UpdateHealth(LeaderAction):
    """Read the metrics and write the cards' health. Result: a summary for the log."""

    snapshot: ClusterSnapshot
    warming_up: bool


@dataclass(frozen=True, slots=True)
class ClearJoins(LeaderAction):
    """Delete the join requests of `hosts`."""

    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ChangeMembership(LeaderAction):
    """Add, promote or remove an etcd member.

    Attributes:
        handover: Set if the Raft leader is being removed. The pair is that member and the voter to which Raft
            leadership is transferred before the removal.
    """

    change: Change
    handover: tuple[Member, Member] | None = None


# ---- NOSPACE recovery -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NospaceAction(Action):
    """One step of the recovery from etcd's NOSPACE alarm."""

    @property
    def task(self) -> str:
        return NOSPACE_TASK


@dataclass(frozen=True, slots=True)
class Compact(NospaceAction):
    """Discard etcd's history."""


@dataclass(frozen=True, slots=True)
class Defragment(NospaceAction):
    """Shrink a member's database and wait until it serves again. Result: its size in bytes."""

    member: Member


@dataclass(frozen=True, slots=True)
class Disarm(NospaceAction):
    """Clear the NOSPACE alarm of every member."""
