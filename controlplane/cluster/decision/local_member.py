"""Keep this host's etcd member running, and have it replaced if it cannot run.

A member cannot run if its data is lost, is corrupt or belongs to another member, if the member was removed or
fenced, or if the host's address has changed. A replacement then takes four steps:

1. This host repeats `RequestMember`, and a peer stores the request in etcd (`membership.admin`).
2. The leader removes the old member and adds a learner (`reconcile`).
3. The peer accepts the next request, which proves that a quorum has the cluster's data.
4. Only then does this host archive its own data, which until now might have been the last copy.
"""

from __future__ import annotations

from dataclasses import replace

from controlplane.cluster.decision.actions import (
    MEMBER_TASK,
    NOSPACE_TASK,
    SAVE_TASK,
    ArchiveData,
    DeleteData,
    Note,
    ProbeLocalMember,
    RequestMember,
    RunEtcd,
    SaveMembership,
    StopEtcd,
)
from controlplane.cluster.decision.cycle import Cycle
from controlplane.cluster.decision.fencing import asked_all_peers
from controlplane.cluster.decision.observation import Failed
from controlplane.cluster.decision.state import Finished, Retry
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.etcd.runner import LOW_DISK_BYTES, EtcdExit, ExitCause, classify_exit
from controlplane.cluster.etcd.wal import MemberIds
from controlplane.cluster.membership.view import Admission

STARTING_POLL_SECONDS = 0.1
# If etcd ran for at least this long, the restart backoff and the count of corrupt-data exits are reset.
STABLE_SECONDS = 30.0
MIN_BACKOFF, MAX_BACKOFF = 0.3, 5.0
BAD_DATA_LIMIT = 3
NO_PEERS = (
    "no other host can replace it: run clustercli restore, or stop the service, delete member.json and "
    "create a new cluster"
)


def supervise(cycle: Cycle) -> None:
    """Monitor etcd if it is running. Otherwise, take the next step towards starting it."""
    membership, state = cycle.observation.membership, cycle.state
    if membership is not None and (outcome := cycle.outcomes.get(MEMBER_TASK)) is not None:
        _learn(cycle, membership, outcome)
    if isinstance(saved := cycle.result(SAVE_TASK), Failed) and SAVE_TASK in cycle.outcomes:
        _report(cycle, f"cannot write member.json: {saved.error}")
    running = state.running.get(MEMBER_TASK)
    if running is not None:
        if isinstance(running.action, RunEtcd):
            _watch(cycle, obsolete=running.obsolete)
        return
    held = cycle.observation.paused or SAVE_TASK in state.running or state.newer_epoch is not None
    if membership is not None and not held and cycle.reached(state.retry.not_before):
        _take_next_step(cycle, membership)


def _watch(cycle: Cycle, *, obsolete: bool) -> None:
    membership, state = cycle.observation.membership, cycle.state
    if state.member.stopping:
        return
    reason = "the host's membership changed"
    if membership is not None and not obsolete and state.newer_epoch is None:
        stop_reason = _reason_to_stop(cycle, membership)
        if stop_reason is None:
            _probe(cycle, membership)
            return
        reason = stop_reason
    if cycle.start(StopEtcd(reason=reason)):
        state.member = replace(state.member, stopping=True)
        _report(cycle, f"stopping etcd: {reason}")


def _reason_to_stop(cycle: Cycle, membership: Membership) -> str | None:
    disk = cycle.observation.disk
    if membership.has_run and not disk.has_data and disk.error is None:
        return "its data directory was lost"
    if cycle.observation.paused:
        return "its data is being copied for a recovery"
    if cycle.state.member.defragment:
        # Check again that the member is a learner. It may have been promoted during the compaction, and a
        # voter is defragmented without a restart.
        fresh = cycle.local_status(cycle.state.finished[NOSPACE_TASK].finished_at)
        if fresh is not None and fresh.learner:
            return "its database must be defragmented"
    status = cycle.local_status()
    if status and (reason := _mismatch(membership, MemberIds(status.member_id, status.cluster_id))):
        cycle.state.member = replace(cycle.state.member, unusable=reason)
        return reason
    return _removal(cycle, membership)


def _probe(cycle: Cycle, membership: Membership) -> None:
    """Poll the running member, and save its IDs when it first responds."""
    every = cycle.config.poll_seconds if membership.has_run else STARTING_POLL_SECONDS
    cycle.start(ProbeLocalMember(), every=every)
    status = cycle.local_status()
    if status is None:
        return
    # Clear the reported problem unless a save of member.json failed recently. A necessary save is retried at
    # every poll, so an older failure is no longer relevant.
    if not isinstance(cycle.result(SAVE_TASK, since=cycle.now - MAX_BACKOFF), Failed):
        cycle.state.problem = None
    if not membership.has_run:
        fields = {"member": f"{status.member_id:x}", "etcd_cluster": f"{status.cluster_id:x}"}
        running = membership.with_ids(status.member_id, status.cluster_id)
        cycle.start(SaveMembership(membership, running, Note("etcd member running", fields)))


def _take_next_step(cycle: Cycle, membership: Membership) -> None:
    state, disk = cycle.state, cycle.observation.disk
    last = state.finished.get(MEMBER_TASK)
    admission = last.result if last is not None and isinstance(last.result, Admission) else Admission()
    if disk.error is not None:
        _report(cycle, f"cannot run etcd: {disk.error}")
    # A full disk can look like corruption, so the data is not diagnosed until there is free space.
    elif disk.free_bytes < LOW_DISK_BYTES:
        advice = "free some space and etcd will restart with its existing data"
        _report(cycle, f"the disk of {cycle.config.data_dir} is full: {advice}")
    elif membership.fresh:
        if last is not None and not isinstance(last.result, Failed):
            cycle.start(SaveMembership(membership, replace(membership, fresh=False)))
        else:
            reason = "the host has a new etcd member" if disk.has_data else ""
            cycle.start(ArchiveData(membership, reason=reason))
    elif admission.membership is not None and membership.phase == "joining" and disk.has_data:
        # Delete the data of the failed join. Archiving it would overwrite the archive of the host's last
        # working member.
        cycle.start(DeleteData(membership, reason="its first start failed"))
    elif admission.membership is not None:
        new = replace(admission.membership, fresh=True)
        cycle.start(
            SaveMembership(membership, new, reason="the cluster has added a new member for this host")
        )
    elif admission.removed is not None:
        state.problem = admission.removed
        note = Note("host left the cluster", {"reason": admission.removed}, warning=True)
        cycle.start(SaveMembership(membership, None, note))
    elif (problem := _reason_to_replace(cycle, membership)) is not None:
        _request_member(cycle, membership, problem)
    else:
        _start(cycle, membership)


def _start(cycle: Cycle, membership: Membership) -> None:
    member = cycle.state.member
    if membership.phase == "creating" and not membership.has_run and cycle.observation.disk.has_data:
        # An interrupted first start can leave a WAL without members, on which etcd would wait forever.
        # Deleting the data is safe, because no record is written before etcd has responded.
        cycle.start(DeleteData(membership, reason="its first start was interrupted"))
    elif not membership.has_run or asked_all_peers(cycle, membership):
        reason = f"this host is in cluster {membership.cluster_name}"
        if cycle.start(RunEtcd(membership, member.defragment, reason=reason)):
            cycle.state.member = replace(member, started=True, stopping=False, defragment=False)


def _reason_to_replace(cycle: Cycle, membership: Membership) -> str | None:
    """Return the reason that the member cannot start, or None if it can."""
    disk, member, peer_url = cycle.observation.disk, cycle.state.member, cycle.config.peer_url
    if membership.phase == "fenced":
        return "its data predates the cluster's recovery"
    if membership.peer_url != peer_url:
        advice = "" if membership.peers else ": set AWC_ADDRESS and AWC_ETCD_PEER_PORT back"
        return f"the etcd peer URL of this host changed from {membership.peer_url} to {peer_url}{advice}"
    if membership.phase == "joining":
        # A joining member is started only once. An interrupted first start can leave a WAL on which etcd
        # waits forever, or a member ID that cannot be used again.
        return (member.last_exit or "its first start failed") if member.started or disk.has_data else None
    if membership.phase != "creating" and not disk.has_data:
        return "etcd data is missing"
    return (disk.ids and _mismatch(membership, disk.ids)) or _removal(cycle, membership) or member.unusable


def _request_member(cycle: Cycle, membership: Membership, reason: str) -> None:
    if not membership.peers:
        _report(cycle, f"{reason}; {NO_PEERS}")
        _back_off(cycle)
        cycle.state.member = replace(cycle.state.member, unusable=None)
        return
    peer = membership.peers[cycle.state.member.peer % len(membership.peers)]
    cycle.start(RequestMember(membership, peer, reason=reason), every=cycle.config.poll_seconds)


def _learn(cycle: Cycle, membership: Membership, outcome: Finished) -> None:
    action, result = outcome.action, outcome.result
    if isinstance(action, RequestMember):
        _learn_from_request(cycle, membership, action, result)
        return
    if outcome.finished_at - outcome.started_at >= STABLE_SECONDS:
        cycle.state.retry = Retry()
        cycle.state.member = replace(cycle.state.member, bad_exits=0)
    if isinstance(result, Failed):
        cycle.state.member = replace(cycle.state.member, last_exit=f"cannot run etcd: {result.error}")
        _report(cycle, f"cannot run etcd: {result.error}")
        _back_off(cycle)
    elif isinstance(result, EtcdExit):
        _learn_from_exit(cycle, membership, result)
        _back_off(cycle)


def _learn_from_exit(cycle: Cycle, membership: Membership, etcd_exit: EtcdExit) -> None:
    member = cycle.state.member
    cause = classify_exit(etcd_exit, cycle.observation.disk.free_bytes)
    message = f"etcd exited with code {etcd_exit.code}" + (
        f": {etcd_exit.reason}" if etcd_exit.reason else ""
    )
    bad_exits, unusable = member.bad_exits + 1 if cause is ExitCause.BAD_DATA else 0, None
    if cause is ExitCause.DISK_FULL:
        message += f"; the disk of {cycle.config.data_dir} is full: free some space, the data is kept"
    elif bad_exits >= BAD_DATA_LIMIT:
        unusable = f"{message}; its data is corrupt ({BAD_DATA_LIMIT} consecutive failures)"
    cycle.state.member = replace(member, bad_exits=bad_exits, unusable=unusable, last_exit=message)
    if unusable is None:  # an unusable member is reported later, when its replacement is requested
        _report(cycle, _removal(cycle, membership) or message)


def _learn_from_request(cycle: Cycle, membership: Membership, action: RequestMember, result: object) -> None:
    member = cycle.state.member
    if isinstance(result, Admission):
        cycle.state.member = replace(member, errors=())
        waiting = f"replacement requested: {result.waiting}" if result.waiting else None
        if waiting or cycle.state.problem is None or action.reason not in cycle.state.problem:
            _report(cycle, f"{action.reason}; {waiting}" if waiting else action.reason)
    elif isinstance(result, Failed):
        errors = (*member.errors, f"{action.peer.host}: {result.error}")
        cycle.state.member = replace(member, peer=member.peer + 1, errors=errors)
        if len(errors) >= len(membership.peers):
            # The request failed on every peer, so the cluster may have no quorum and be unable to replace the
            # member. Clear `unusable` to retry etcd on the existing data.
            cycle.state.member = replace(cycle.state.member, errors=(), unusable=None)
            _report(cycle, f"{action.reason}; {'; '.join(sorted(errors))}")
            _back_off(cycle)


def _removal(cycle: Cycle, membership: Membership) -> str | None:
    """Return a reason if the quorum no longer lists this host's member, otherwise None.

    The quorum is consulted because a member that is removed during a partition is not notified.
    """
    view = cycle.view
    if (
        view is None
        or membership.bootstrapping
        or membership.etcd_cluster_id not in {0, view.etcd_cluster_id}
    ):
        return None
    if any(member.id == membership.member_id for member in view.members):
        return None
    return "the member was removed from the cluster"


def _mismatch(membership: Membership, ids: MemberIds) -> str | None:
    if membership.member_id in {0, ids.member_id} and membership.etcd_cluster_id in {0, ids.cluster_id}:
        return None
    return (
        f"its data belongs to member {ids.member_id:x} of etcd cluster {ids.cluster_id:x}, but this host is "
        f"member {membership.member_id:x} of {membership.etcd_cluster_id:x}"
    )


def _back_off(cycle: Cycle) -> None:
    cycle.state.retry = cycle.state.retry.failed(cycle.now, MIN_BACKOFF, MAX_BACKOFF)


def _report(cycle: Cycle, problem: str) -> None:
    if problem != cycle.state.problem:
        cycle.state.problem = problem
        cycle.warn("etcd member down", reason=problem)
