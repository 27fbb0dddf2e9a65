"""The output of a cycle: actions for `executor` to run, and notes for the log."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from controlplane.base.card_cli import ListedCard
from controlplane.cluster.etcd.member_file import Membership, PeerHost
from controlplane.cluster.membership.planner import Change
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.events import EventKind
from controlplane.store.membership import Member

# Tasks that several kinds of action share, or whose results the rules look up.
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
    """Work that runs in the background. `reason` is logged at its start; routine polls have none."""

    reason: str = field(default="", kw_only=True)

    @property
    def task(self) -> str:
        """Actions with the same task run one at a time. Different tasks never wait for each other."""
        return type(self).__name__


# ---- Observations of other processes ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadCluster(Action):
    """Read the records and members through the quorum. Result: `ClusterView`."""

    membership: Membership


@dataclass(frozen=True, slots=True)
class ProbeLocalMember(Action):
    """Result: the `MemberStatus` of this host's etcd, or None if it is unresponsive or has no leader."""


@dataclass(frozen=True, slots=True)
class ProbeMember(Action):
    """Result: `Probe`."""

    member: Member

    @property
    def task(self) -> str:
        return f"probe {self.member.id:x}"


@dataclass(frozen=True, slots=True)
class ProbeService(Action):
    """Result: True if the cluster service at `api` passes a health check."""

    api: str

    @property
    def task(self) -> str:
        return f"probe {self.api}"


@dataclass(frozen=True, slots=True)
class ExchangeEpoch(Action):
    """Announce this host's epoch. Result: the peer's `HostEpoch`, or None if it does not respond."""

    membership: Membership
    peer: PeerHost

    @property
    def task(self) -> str:
        return f"epoch {self.peer.host}"


@dataclass(frozen=True, slots=True)
class CheckClock(Action):
    """Result: False if the host's date is outside the validity of its CA or certificate."""


@dataclass(frozen=True, slots=True)
class ListCards(Action):
    """Run the card CLI. Result: a tuple of `ListedCard`, or None if it fails."""


# ---- The local etcd member --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SaveMembership(Action):
    """Replace member.json, or delete it if `new` is None. Fails if a request has replaced `old` meanwhile.

    `note` is logged after it has succeeded.
    """

    old: Membership
    new: Membership | None
    note: Note | None = None

    @property
    def task(self) -> str:
        return SAVE_TASK


@dataclass(frozen=True, slots=True)
class MemberAction(Action):
    """An action that needs the data directory to itself."""

    membership: Membership

    @property
    def task(self) -> str:
        return MEMBER_TASK


@dataclass(frozen=True, slots=True)
class RunEtcd(MemberAction):
    """Run etcd to its end. Result: `EtcdExit`, or None after `StopEtcd`."""

    defragment: bool = False


@dataclass(frozen=True, slots=True)
class ArchiveData(MemberAction):
    """Set the data aside for a new member and, in a restore, put the restored data in its place."""


@dataclass(frozen=True, slots=True)
class DeleteData(MemberAction):
    """Delete the data, keeping the archive of earlier data."""


@dataclass(frozen=True, slots=True)
class RequestMember(MemberAction):
    """Ask a peer to replace this host's member. Result: `Admission`."""

    peer: PeerHost


@dataclass(frozen=True, slots=True)
class StopEtcd(Action):
    """End the running `RunEtcd`."""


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
    """Take the leader key if it is vacant. `Observation.term` shows a victory."""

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
    """An action that fails once `term` has ended."""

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
        handover: The Raft leader that is leaving, and the voter that should take over first.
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
