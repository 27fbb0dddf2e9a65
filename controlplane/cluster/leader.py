"""Leader election and the leader's cycle: update card health, then make at most one membership change.

Leadership is an etcd lease, which fences every write. Followers poll for a vacancy.
"""

from __future__ import annotations

from controlplane.base.logging import get_logger
from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.events import EventSink
from controlplane.cluster.health.updater import HealthUpdater
from controlplane.cluster.membership.reconciler import MembershipReconciler
from controlplane.cluster.membership.supervisor import MemberSupervisor
from controlplane.cluster.periodic import ChangeDetector
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings
from controlplane.model.alarms import Alarm
from controlplane.model.cards import ClusterSnapshot
from controlplane.store.codec import RecordError
from controlplane.store.election import ElectionState, Leadership, LeadershipLost, campaign, read_leader
from controlplane.store.errors import StoreError
from controlplane.store.lease import Lease
from controlplane.store.membership import list_members

# The lease is renewed every third of this. The remainder must cover a membership call (2 s) and its margin.
LEASE_SECONDS = 5
FOLLOWER_POLL_SECONDS = 1.0

log = get_logger("leader")


class Leader:
    """Takes part in the election and runs the leader's tasks while elected."""

    def __init__(
        self,
        settings: ClusterSettings,
        supervisor: MemberSupervisor,
        connection: EtcdConnection,
        health: HealthUpdater,
        events: EventSink,
        host_credentials: HostCredentials,
    ) -> None:
        self._settings = settings
        self._supervisor = supervisor
        self._connection = connection
        self._health = health
        self._events = events
        self._credentials = host_credentials
        self._leadership: Leadership | None = None
        self._leader_host = ""
        self._apis: dict[str, str] = {}
        self._cycles_led = 0
        self._progress: list[str] = []
        self._reconciler = MembershipReconciler(settings, connection, events, host_credentials)
        self._log_dedup = ChangeDetector()

    @property
    def election_state(self) -> ElectionState:
        """This host's current view of the election."""
        if self._leadership is None:
            return ElectionState(None, None, self._leader_host, self._apis.get(self._leader_host, ""))
        host = self._settings.host
        return ElectionState(self._connection.client, self._leadership, host, self._settings.api_endpoint)

    @property
    def interval(self) -> float:
        """Seconds from one cycle to the next."""
        cycle = self._settings.cycle_seconds
        return cycle if self._leadership is not None else min(cycle, FOLLOWER_POLL_SECONDS)

    def alarms(self) -> list[Alarm]:
        """Return the alarms of this term, or none on a follower."""
        return [*self._health.alarms(), *self._reconciler.alarms()] if self._leadership is not None else []

    async def cycle(self) -> None:
        """Run one cycle and log its summary.

        A leader logs every cycle, and a follower only on change. Errors are compared by type, because their
        text varies during an outage.
        """
        self._progress = []
        try:
            kind = summary = await self._cycle()
        except (StoreError, RequestError, RecordError) as error:
            await self._check_lease(error)
            done = "; ".join(self._progress)
            summary = f"{done}; aborted: {error}" if done else f"skipped: {error}"
            kind = type(error).__name__
        if self._leadership is not None or self._log_dedup.changed(kind):
            log.info("cycle", summary=summary)

    async def resign(self) -> None:
        """Release the lease so that another host can take over without waiting for it to expire."""
        leadership, self._leadership = self._leadership, None
        if leadership is not None:
            await leadership.lease.close()

    async def _check_lease(self, error: Exception) -> None:
        if self._leadership is not None and (
            isinstance(error, LeadershipLost) or self._leadership.lease.lost
        ):
            log.warning("leadership lost", reason=str(error))
            await self.resign()

    async def _cycle(self) -> str:
        membership = self._supervisor.membership
        if membership is None or not membership.has_run or self._supervisor.address_changed:
            await self.resign()
            return "not leading: this host has no etcd member"
        if self._leadership is not None and self._leadership.term < membership.epoch:
            await self.resign()  # a restored snapshot keeps the lease alive, but not the leader key
        if membership.bootstrapping:
            return "not leading: the cluster is being created or restored"
        snapshot = await self._connection.snapshot(membership)
        self._apis = {record.host: record.addresses.get("api", "") for record in snapshot.hosts}
        if self._settings.host not in {record.host for record in snapshot.hosts if record.enabled}:
            await self.resign()
            return "not leading: this host is disabled"
        leadership = await self._acquire_leadership()
        if leadership is None:
            return await self._follow()
        return await self._run_leader_tasks(leadership, snapshot)

    async def _acquire_leadership(self) -> Leadership | None:
        """Campaign if there is no leader. Return this host's leadership, if it holds it."""
        if self._leadership is not None and self._leadership.lease.lost:
            log.warning("leadership lost", reason="lease expired")
            await self.resign()
        client = self._connection.client
        if self._leadership is None and await read_leader(client) is None:
            lease = await Lease.grant(client, LEASE_SECONDS)
            won = None
            try:
                won = await campaign(client, lease, self._settings.host)
            finally:
                if won is None:
                    await lease.close()
            if won is not None:
                self._leadership, self._cycles_led = won, 0
                self._reconciler = MembershipReconciler(
                    self._settings, self._connection, self._events, self._credentials
                )
                self._health.begin_term()
                log.info("leadership won", term=won.term)
                self._events.record("leader", self._settings.host, f"became leader (term {won.term})")
        return self._leadership

    async def _follow(self) -> str:
        self._connection.update_endpoints(await list_members(self._connection.client))
        leader = await read_leader(self._connection.client)
        self._leader_host = leader.name if leader is not None else ""
        return f"following {leader.name}" if leader is not None else "following: no leader yet"

    async def _run_leader_tasks(self, leadership: Leadership, snapshot: ClusterSnapshot) -> str:
        warming_up = self._cycles_led < self._settings.warmup_cycles
        self._cycles_led += 1
        suffix = " (warming up)" if warming_up else ""
        self._progress.append(f"leading{suffix}")
        health = await self._health.run(self._connection.client, leadership, snapshot, warming_up)
        self._progress = [f"leading{suffix}: {health}"]
        self._progress.append(await self._reconciler.reconcile(leadership, snapshot, warming_up))
        return "; ".join(self._progress)
