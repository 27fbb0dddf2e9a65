"""The loop at the centre of the cluster service: observe, decide, act."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from controlplane.base.disk_errors import error_text
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait, take_event
from controlplane.base.version import package_version
from controlplane.cluster.decision.actions import MEMBER_TASK, Action, Note
from controlplane.cluster.decision.decide import decide
from controlplane.cluster.decision.observation import Disk, Failed, Observation, Outcome
from controlplane.cluster.decision.reconcile import blocked_alarms
from controlplane.cluster.decision.state import Config, State
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.runner import free_bytes
from controlplane.cluster.etcd.wal import has_data, read_member_ids
from controlplane.cluster.events import EventSink
from controlplane.cluster.executor import ACTION_ERRORS, Executor
from controlplane.cluster.membership.local import LocalMember
from controlplane.cluster.settings import ClusterSettings
from controlplane.etcd.election import ElectionState
from controlplane.model.alarms import Alarm
from controlplane.model.cards import ClusterSnapshot

log = get_logger("controller")


class Controller:
    """Calls `decide` after every change, and runs each action that it returns as a task.

    Attributes:
        enabled: A quorum has just confirmed that this host is in the cluster.
        not_ready: The reason that the quorum cannot rely on this host's etcd member, or None.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        local: LocalMember,
        connection: EtcdConnection,
        executor: Executor,
        events: EventSink,
    ) -> None:
        self._settings = settings
        self._local = local
        self._connection = connection
        self._executor = executor
        self._events = events
        self._state = State(_config(settings))
        self.enabled = False
        self.not_ready: str | None = "starting"
        self._tasks: dict[asyncio.Task[object], Action] = {}
        # The last logged start and error of each `Action.task`, so that an action that repeats or keeps
        # failing is logged only once.
        self._last_start: dict[str, tuple[str, str]] = {}
        self._last_error: dict[str, type[Exception]] = {}

    @property
    def election_state(self) -> ElectionState:
        """This host's current view of the election."""
        leadership, view = self._executor.leadership, self._state.view
        if leadership is not None and self._state.term is not None:
            host, api = self._settings.host, self._settings.api_endpoint
            return ElectionState(self._connection.client, leadership, host, api)
        if view is None or view.leader is None:
            return ElectionState()
        return ElectionState(None, None, view.leader.name, view.api_of(view.leader.name))

    @property
    def snapshot(self) -> ClusterSnapshot | None:
        """The cluster's records from the last few seconds, or None unless this host is `enabled`."""
        view = self._state.view
        return view.snapshot if self.enabled and view is not None else None

    def alarms(self) -> list[Alarm]:
        """Return the leader's alarms about the membership."""
        return blocked_alarms(self._state)

    async def run(self) -> None:
        """Run until cancelled or until an action raises an unexpected error, then resign and stop etcd."""
        try:
            while True:
                await self._connection.sync_membership(self._local.membership)
                wake_at = self._cycle()
                await take_event(self._local.changed, max(0.0, wake_at - time.monotonic()))
        finally:
            await cancel_and_wait(*self._tasks)
            await self._executor.close()

    def _cycle(self) -> float:
        decision = decide(self._state, self._observe(), time.monotonic())
        self._state, self.enabled, self.not_ready = decision.state, decision.enabled, decision.not_ready
        for note in decision.notes:
            self._log(note)
        for action in decision.actions:
            task = asyncio.create_task(self._act(action), name=action.task)
            task.add_done_callback(lambda _: self._local.changed.set())
            self._tasks[task] = action
        self._local.end_cycle(self._state.problem, data_in_use=MEMBER_TASK in self._state.running)
        return decision.wake_at

    def _observe(self) -> Observation:
        local, leadership = self._local, self._executor.leadership
        finished = [task for task in self._tasks if task.done()]
        epochs, local.epochs = tuple(local.epochs), []
        return Observation(
            membership=local.membership,
            disk=_inspect(self._settings.data_dir) if local.membership is not None else Disk(),
            paused=local.pausing,
            term=leadership.term if leadership is not None else 0,
            lease_seconds=leadership.lease.remaining() if leadership is not None else 0.0,
            outcomes=tuple(Outcome(self._tasks.pop(task), task.result()) for task in finished),
            epochs=epochs,
        )

    async def _act(self, action: Action) -> object:
        name, task = type(action).__name__, action.task
        if action.reason and self._last_start.get(task) != (name, action.reason):
            self._last_start[task] = name, action.reason
            log.info("action", action=name, reason=action.reason)
        try:
            result = await self._executor.run(action)
        except ACTION_ERRORS as error:
            text = error_text(error) or type(error).__name__
            # Errors are compared by type, because their text varies during an outage.
            if self._last_error.get(task) is not type(error):
                self._last_error[task] = type(error)
                log.warning("action failed", action=name, reason=text)
            return Failed(text)
        if self._last_error.pop(task, None) is not None:
            log.info("action succeeded again", action=name)
        return result

    def _log(self, note: Note) -> None:
        (log.warning if note.warning else log.info)(note.event, **note.fields)
        if note.record is not None:
            self._events.record(*note.record)


def _inspect(data_dir: Path) -> Disk:
    try:
        existing = next(path for path in (data_dir, *data_dir.parents) if path.exists())
        return Disk(has_data(data_dir), read_member_ids(data_dir), free_bytes(existing))
    except OSError as error:
        return Disk(error=str(error))


def _config(settings: ClusterSettings) -> Config:
    return Config(
        host=settings.host,
        peer_url=settings.peer_url,
        data_dir=str(settings.data_dir),
        cycle_seconds=settings.cycle_seconds,
        warmup_cycles=settings.warmup_cycles,
        bad_member_strikes=settings.bad_member_strikes,
        learner_seconds=settings.learner_seconds,
        even_voters_seconds=settings.even_voters_seconds,
        etcd_quota_bytes=settings.etcd_quota_bytes,
        release=package_version(),
    )
