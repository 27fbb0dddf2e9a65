"""The input of a cycle.

A cycle never waits for another process. Local state is read directly, and all other information comes from
the outcomes of actions that earlier cycles started.
"""

from __future__ import annotations

from dataclasses import dataclass

from controlplane.cluster.decision.actions import Action
from controlplane.cluster.etcd.member_file import HostEpoch, Membership
from controlplane.cluster.etcd.wal import MemberIds


@dataclass(frozen=True, slots=True)
class Disk:
    """etcd's data directory.

    Attributes:
        has_data: The directory contains a write-ahead log (WAL).
        ids: The member and cluster IDs in the WAL, or None if its header is unreadable.
        error: Set if the directory cannot be inspected.
    """

    has_data: bool = False
    ids: MemberIds | None = None
    free_bytes: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of an action that raised an error. The action may still have taken effect."""

    error: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """A finished action. `result` is `Failed`, or the value that the action's docstring specifies."""

    action: Action
    result: object = None


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of this host at the start of a cycle.

    Attributes:
        membership: The contents of member.json, or None outside a cluster.
        paused: A recovery is copying the data, so etcd must not run.
        term: The term that this host won and has not resigned, or 0.
        lease_seconds: Lower bound on the time that the term's lease has left.
        outcomes: The actions that finished since the previous cycle. Each action finishes exactly once.
        epochs: The epochs that other hosts announced since the previous cycle.
    """

    membership: Membership | None
    disk: Disk
    paused: bool = False
    term: int = 0
    lease_seconds: float = 0.0
    outcomes: tuple[Outcome, ...] = ()
    epochs: tuple[HostEpoch, ...] = ()
