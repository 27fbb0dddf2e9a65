"""The context that all rules of one decision cycle read and update."""

from __future__ import annotations

from controlplane.cluster.decision.actions import (
    MEMBER_TASK,
    Action,
    Note,
    ProbeLocalMember,
    ProbeMember,
    ReadCluster,
    RunEtcd,
    SaveMembership,
)
from controlplane.cluster.decision.observation import Failed, Observation
from controlplane.cluster.decision.state import Finished, Running, State
from controlplane.cluster.membership.view import ClusterView, Probe
from controlplane.etcd.membership import Member, MemberStatus

# Maximum age of a cluster read that decisions may use. A read can be older if the process was suspended.
MAX_VIEW_AGE_SECONDS = 5.0
# When the member list changes, action results older than this are discarded, so that the results about
# removed members and peers do not accumulate.
RESULT_SECONDS = 600.0

READ_TASK = ReadCluster.__name__
_NEVER = float("-inf")


class Cycle:
    """Applies the observed outcomes to a copy of the state, and collects the decisions.

    Attributes:
        outcomes: The actions that finished since the previous cycle, by task.
        view: The result of the last cluster read, or None if that read failed or is too old.
        view_at: Start time of the read that produced `view`, in monotonic seconds.
        wake_at: Latest time for the next cycle.
    """

    def __init__(self, state: State, observation: Observation, now: float) -> None:
        self.config = state.config
        self.observation = observation
        self.now = now
        self.state = state.copy()
        self.actions: list[Action] = []
        self.notes: list[Note] = []
        self.outcomes: dict[str, Finished] = {}
        self.view: ClusterView | None = None
        self.view_at = _NEVER
        self.wake_at = now + self.config.poll_seconds
        self._collect_outcomes()
        self._forget_earlier_membership()
        self._update_view()

    def due(self, task: str, every: float = 0.0, newer_than: float = _NEVER) -> bool:
        """Return True if `task` is idle and may start again.

        Args:
            task: The `Action.task` to check.
            every: Minimum seconds between two starts. After a failure, at least the poll interval applies.
            newer_than: Ignore `every` if the task last started before this monotonic time.
        """
        if task in self.state.running:
            return False
        last = self.state.finished.get(task)
        if last is None or last.started_at < newer_than:
            return True
        if isinstance(last.result, Failed):
            every = max(every, self.config.poll_seconds)
        return self.reached(last.started_at + every)

    def start(self, action: Action, *, every: float = 0.0, newer_than: float = _NEVER) -> bool:
        """Start `action` if its task is `due`. Return True if the action was started."""
        task = action.task
        if not self.due(task, every, newer_than):
            return False
        self.state.running[task] = Running(action, self.now)
        self.actions.append(action)
        return True

    def reached(self, time: float) -> bool:
        """Return True if `time` has been reached. Otherwise, schedule a cycle for that time."""
        if self.now < time:
            self.wake_at = min(self.wake_at, time)
        return self.now >= time

    def view_includes(self, task: str) -> bool:
        """Return True if `task` is idle, and `view` was read after the task's last action finished."""
        last = self.state.finished.get(task)
        return task not in self.state.running and (last is None or last.finished_at <= self.view_at)

    def result(self, task: str, since: float = _NEVER) -> object:
        """Return the result of the task's last action if it started at or after `since`, otherwise None."""
        last = self.state.finished.get(task)
        return last.result if last is not None and last.started_at >= since else None

    def local_status(self, since: float = _NEVER) -> MemberStatus | None:
        """Return the running etcd's status from the last health probe.

        The result is None if etcd is not running, or if that probe failed or started before `since`.
        """
        run = self.state.running.get(MEMBER_TASK)
        if run is None or not isinstance(run.action, RunEtcd):
            return None
        status = self.result(ProbeLocalMember.__name__, max(since, run.started_at))
        return status if isinstance(status, MemberStatus) else None

    def probe(self, member: Member, since: float = _NEVER) -> Probe | None:
        """Return the member's last health probe if it started at or after `since`, otherwise None."""
        probe = self.result(ProbeMember(member).task, since)
        return probe if isinstance(probe, Probe) else None

    def warn(self, event: str, **fields: object) -> None:
        self.notes.append(Note(event, fields, warning=True))

    def _collect_outcomes(self) -> None:
        for outcome in self.observation.outcomes:
            action, task = outcome.action, outcome.action.task
            running = self.state.running.pop(task)
            finished = Finished(action, outcome.result, running.started_at, self.now)
            if not running.obsolete:
                self.state.finished[task] = self.outcomes[task] = finished
            if isinstance(action, SaveMembership) and action.note and not isinstance(outcome.result, Failed):
                self.notes.append(action.note)

    def _forget_earlier_membership(self) -> None:
        """Reset the state if this host's cluster, epoch or etcd member has changed."""
        membership, old = self.observation.membership, self.state
        # `identity` needs no member ID, because `fresh` is set and then cleared for every new member, and
        # each of these two changes resets the state. The second reset discards no cluster read, because the
        # cluster is not read while `fresh` is set.
        identity = membership and (membership.cluster_uuid, membership.epoch, membership.fresh and membership)
        if identity == old.identity:
            return
        running = {task: entry._replace(obsolete=True) for task, entry in old.running.items()}
        self.state = State(
            self.config, running, identity=identity, problem=old.problem, standing=old.standing
        )
        if membership is not None and membership.phase == "joining":
            # Keep the backoff. A host whose etcd keeps failing gets a new member on each attempt, so a reset
            # would keep the delay from growing.
            self.state.retry = old.retry
        self.outcomes = {}

    def _update_view(self) -> None:
        state = self.state
        read = state.finished.get(READ_TASK)
        if read is None or not isinstance(read.result, ClusterView):
            return
        if state.view is not None and state.view.members != read.result.members:
            oldest = self.now - RESULT_SECONDS
            state.finished = {
                task: last for task, last in state.finished.items() if last.finished_at > oldest
            }
        state.view = read.result
        if self.now - read.started_at < MAX_VIEW_AGE_SECONDS:
            self.view, self.view_at = read.result, read.started_at
