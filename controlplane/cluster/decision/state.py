"""The state that one cycle passes to the next. A restart may safely discard it at any point."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from controlplane.cluster.decision.actions import Action
from controlplane.cluster.etcd.member_file import HostEpoch
from controlplane.cluster.membership.planner import Change
from controlplane.cluster.membership.view import ClusterView
from controlplane.etcd.membership import Member


@dataclass(frozen=True, slots=True)
class Config:
    """The settings that decisions use (see `ClusterSettings`), and the akv `release` of this host."""

    host: str
    peer_url: str
    data_dir: str
    cycle_seconds: float
    warmup_cycles: int
    bad_member_strikes: int
    learner_seconds: float
    even_voters_seconds: float
    etcd_quota_bytes: int
    release: str

    @property
    def poll_seconds(self) -> float:
        """Interval of the cluster reads and health probes."""
        return min(1.0, self.cycle_seconds)


class Running(NamedTuple):
    """An unfinished action. An `obsolete` action began under an earlier membership: its result is ignored."""

    action: Action
    started_at: float
    obsolete: bool = False


class Finished(NamedTuple):
    """The last action of a task, with its result."""

    action: Action
    result: object
    started_at: float
    finished_at: float


@dataclass(frozen=True, slots=True)
class Retry:
    """Exponential backoff."""

    failures: int = 0
    not_before: float = 0.0

    def failed(self, now: float, first: float, cap: float) -> Retry:
        """Return the backoff after one more failure. Delays double from `first` to `cap` seconds."""
        return Retry(self.failures + 1, now + min(cap, first * 2 ** min(self.failures, 16)))


@dataclass(frozen=True, slots=True)
class MemberMemory:
    """Progress of the local etcd member.

    Attributes:
        started: etcd was started at least once with this membership.
        stopping: `StopEtcd` was issued for the running etcd.
        defragment: The next start must defragment the database.
        bad_exits: Consecutive exits that were classified as corrupt data.
        last_exit: Description of the last exit or failed start.
        unusable: The reason that etcd cannot run on the current data, if running etcd has revealed a reason.
        peer: Round-robin index of the peer that receives the next request for a replacement.
        errors: Errors of the consecutive failed requests for a replacement.
    """

    started: bool = False
    stopping: bool = False
    defragment: bool = False
    bad_exits: int = 0
    last_exit: str | None = None
    unusable: str | None = None
    peer: int = 0
    errors: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Term:
    """The leader's state for one term, which is discarded when leadership is lost.

    Attributes:
        health_cycles: Health updates started so far.
        membership_cycles: Membership plans made so far, the last one at `planned_at`.
        strikes: Consecutive cycles without a response, by member ID.
        behind_since: Time from which a learner has not been promotable, by member ID.
        even_since: Time from which the voter count has been even.
        planned: The change that awaits confirmation by observations made after `planned_at`.
        blocked: Reason for which a needed change has been held back since `blocked_since`.
        summary: The membership part of the cycle's log line.
    """

    number: int
    won_at: float
    health_cycles: int = 0
    membership_cycles: int = 0
    strikes: Mapping[int, int] = field(default_factory=dict)
    behind_since: Mapping[int, float] = field(default_factory=dict)
    even_since: float | None = None
    planned: Change | None = None
    planned_at: float = float("-inf")
    blocked: str | None = None
    blocked_since: float = 0.0
    summary: str = "members not probed yet"


@dataclass(frozen=True, slots=True)
class NospaceMemory:
    """Progress of the NOSPACE recovery.

    Attributes:
        remaining: The voters that this attempt has yet to defragment.
        used_bytes: Size of the largest database that this attempt has defragmented.
        problem: The last logged reason that the alarm could not be cleared.
    """

    retry: Retry = Retry()
    remaining: tuple[Member, ...] = ()
    used_bytes: int = 0
    problem: str | None = None


@dataclass
class State:
    """All state that is kept between cycles. `decide` changes only a copy.

    Attributes:
        running: Unfinished actions by task.
        finished: The last finished action of each task.
        identity: Identifies the membership that this state describes. A change resets the state.
        view: The last successful read of the cluster, however old.
        newer_epoch: A newer epoch that a peer has announced, and that is not yet saved in member.json.
        problem: The reason that the local etcd is not running, or None.
        retry: Backoff of the local member's next step.
        standing: The last logged role of a host that does not lead.
        refused_hosts: The hosts that were last found to have an incompatible release, with the reason.
    """

    config: Config
    running: dict[str, Running] = field(default_factory=dict)
    finished: dict[str, Finished] = field(default_factory=dict)
    identity: object = None
    view: ClusterView | None = None
    newer_epoch: HostEpoch | None = None
    problem: str | None = None
    retry: Retry = Retry()
    member: MemberMemory = MemberMemory()
    term: Term | None = None
    nospace: NospaceMemory = NospaceMemory()
    standing: str | None = None
    refused_hosts: Mapping[str, str] = field(default_factory=dict)

    def copy(self) -> State:
        """Return an independent copy. Only `running` and `finished` are mutable and need copying."""
        return State(**{**vars(self), "running": dict(self.running), "finished": dict(self.finished)})
