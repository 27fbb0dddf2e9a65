"""Recover from etcd's NOSPACE alarm: compact, defragment each voter in turn, disarm.

The alarm blocks lease grants, so no cluster leader can be elected. Recovery therefore runs on the host whose
member is the Raft leader. If live data fills the quota, the alarm stays on and is reported.

A learner rejects the Defragment call, yet raises the alarm again for as long as its own database is too
large. Replacing the learner does not help, because a new learner fills its database by replaying the Raft
log. The learner's host therefore restarts etcd with the option to defragment at startup. The restart does not
affect the quorum, because a learner has no vote.
"""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.decision.actions import NOSPACE_TASK, Compact, Defragment, Disarm, EventRecord, Note
from controlplane.cluster.decision.cycle import Cycle
from controlplane.cluster.decision.observation import Failed
from controlplane.cluster.decision.state import Finished, NospaceMemory
from controlplane.etcd.membership import Member, MemberStatus

# Above this fraction of the quota, the alarm would return almost immediately.
MAX_USAGE_RATIO = 0.9
# Defragmentation blocks a member, so unsuccessful attempts back off (seconds).
MIN_BACKOFF, MAX_BACKOFF = 10.0, 120.0


def recover(cycle: Cycle) -> None:
    """Take the local member's next step of the recovery."""
    if (outcome := cycle.outcomes.get(NOSPACE_TASK)) is not None:
        _continue(cycle, outcome)
    if NOSPACE_TASK in cycle.state.running:
        return
    last = cycle.state.finished.get(NOSPACE_TASK)
    status = cycle.local_status(last.finished_at) if last is not None else cycle.local_status()
    if status is None:
        return
    if status.learner and _too_large(cycle, status.db_size):
        _begin(cycle, (), "the database of this learner is nearly full")
    elif status.learner or not status.alarms:
        cycle.state.nospace = NospaceMemory()
    elif status.leader_id != status.member_id:
        return
    elif "NOSPACE" not in status.alarms:
        _report(
            cycle,
            "etcd raised alarm CORRUPT: one member's data differs from the others. Stop that host's "
            "service, delete its data directory and restart it to replace the member",
        )
    elif (voters := _defragment_order(cycle, status)) and _begin(cycle, voters, "etcd raised alarm NOSPACE"):
        cycle.warn("etcd is out of space", quota=cycle.config.etcd_quota_bytes)


def _begin(cycle: Cycle, voters: tuple[Member, ...], reason: str) -> bool:
    memory = cycle.state.nospace
    if not cycle.reached(memory.retry.not_before) or not cycle.start(Compact(reason=reason)):
        return False
    retry = memory.retry.failed(cycle.now, MIN_BACKOFF, MAX_BACKOFF)
    cycle.state.nospace = replace(memory, retry=retry, remaining=voters, used_bytes=0)
    return True


def _continue(cycle: Cycle, outcome: Finished) -> None:
    """Start the recovery step that follows `outcome`.

    A failure aborts the attempt. The member may still be defragmenting, and the next step would block a
    second member.
    """
    state, quota = cycle.state, cycle.config.etcd_quota_bytes
    remaining, result = state.nospace.remaining, outcome.result
    used = max(state.nospace.used_bytes, result if isinstance(result, int) else 0)
    state.nospace = replace(state.nospace, remaining=remaining[1:], used_bytes=used)
    if isinstance(result, Failed):
        _report(cycle, result.error)
    elif isinstance(outcome.action, Disarm):
        text = f"etcd was out of space and accepts writes again; {used} of {quota} bytes used"
        cycle.notes.append(
            Note("etcd alarm disarmed", {"used": used}, record=EventRecord("alarm", cycle.config.host, text))
        )
        state.nospace = NospaceMemory()
    elif remaining:
        cycle.start(Defragment(remaining[0], reason=f"the database of {remaining[0].name} must shrink"))
    # Only a learner compacts with an empty list of voters. The learner defragments by restarting.
    elif isinstance(outcome.action, Compact):
        state.member = replace(state.member, defragment=True)
    elif _too_large(cycle, used):
        advice = "delete unrelated keys, or raise AWC_ETCD_QUOTA_BYTES on every host"
        _report(cycle, f"live data uses {used} of {quota} bytes: {advice}")
    else:
        cycle.start(Disarm(reason=f"the largest database uses {used} of {quota} bytes"))


def _defragment_order(cycle: Cycle, leader: MemberStatus) -> tuple[Member, ...]:
    """Return the responsive voters. The Raft leader is last, because defragmenting it blocks all writes."""
    voters = [member for member in cycle.view.members if not member.learner] if cycle.view else []
    probes = [cycle.probe(voter) for voter in voters]
    if None in probes:
        return ()
    responsive = (voter for voter, probe in zip(voters, probes, strict=True) if probe and probe.responsive)
    return tuple(sorted(responsive, key=lambda voter: (voter.id == leader.member_id, voter.name)))


def _too_large(cycle: Cycle, size: int) -> bool:
    return size > cycle.config.etcd_quota_bytes * MAX_USAGE_RATIO


def _report(cycle: Cycle, problem: str) -> None:
    if problem != cycle.state.nospace.problem:
        cycle.state.nospace = replace(cycle.state.nospace, problem=problem)
        record = EventRecord("alarm", cycle.config.host, problem)
        cycle.notes.append(Note("etcd alarm not cleared", {"reason": problem}, warning=True, record=record))
