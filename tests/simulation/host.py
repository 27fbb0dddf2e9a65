"""A simulated host: its disk, its etcd process, and the real `decide` with a model of `executor`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from controlplane.cluster.cards.discovery import plan_cards, to_record
from controlplane.cluster.decision import actions, decide
from controlplane.cluster.decision.observation import Disk, Failed, Observation, Outcome
from controlplane.cluster.decision.reconcile import CHANGE_LEASE_SECONDS
from controlplane.cluster.decision.state import Config, State
from controlplane.cluster.etcd.member_file import HostEpoch, Membership, PeerHost
from controlplane.cluster.etcd.runner import EtcdExit
from controlplane.cluster.etcd.wal import MemberIds
from controlplane.cluster.health.updater import HealthInput, plan_health
from controlplane.cluster.membership.planner import AddLearner, Promote
from controlplane.cluster.membership.view import Admission, MemberState, Probe
from controlplane.cluster.monitoring.metric_sources import HostSample, MetricsSnapshot
from controlplane.etcd.host_reports import HostReport
from controlplane.etcd.membership import Member, MemberStatus
from controlplane.etcd.membership_records import JoinRecord
from controlplane.health.card_cli import ListedCard
from controlplane.model.cards import ClusterConfig, HostRecord, RegistryEntry
from controlplane.model.nvme import CardPath
from controlplane.model.versions import Version
from tests.simulation.etcd_model import LEASE_SECONDS, LIVE_BYTES, QUOTA_BYTES, UUID, CallError, EtcdModel

if TYPE_CHECKING:
    from tests.simulation.world import World

TIMEOUT_SECONDS = 2.0
CORRUPT = EtcdExit(2, "panic: walpb: crc mismatch")


class Unfinished(Enum):
    """The result of an action that has not taken effect yet, and of a `RunEtcd` whose etcd still runs."""

    PENDING = auto()
    RUNNING = auto()


PENDING, RUNNING = Unfinished


@dataclass
class Data:
    """A member's data directory."""

    cluster: EtcdModel
    member_id: int
    size: int = LIVE_BYTES
    corrupt: bool = False


@dataclass
class Lease:
    """The service's own knowledge of its lease."""

    cluster: EtcdModel
    term: int
    valid_until: float


@dataclass
class Task:
    """An action that takes effect at one time, and whose result arrives at `ready_at` or later.

    Attributes:
        planned_at: Time from which the observations behind a membership change were made.
    """

    action: actions.Action
    ready_at: float
    planned_at: float = 0.0
    result: object = PENDING


@dataclass
class Service:
    """The memory of one run of awide-cluster."""

    state: State
    tasks: list[Task] = field(default_factory=list)
    epochs: list[HostEpoch] = field(default_factory=list)
    lease: Lease | None = None
    client: EtcdModel | None = None
    health: tuple[int, Any] = (0, None)
    pausing: bool = False
    ready: bool = False


class Host:
    """One machine.

    Attributes:
        side: Hosts reach each other if they are on the same side.
        resolves: DNS has an address for the host.
        etcd: The data on which etcd is running, or None.
        staged: Restored data that is not in place yet.
        admitted: A quorum has added a member for this host since its data was last archived.
        faults: Active faults by name, with the time at which each ends.
    """

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.name = name = f"h{number}"
        self.peer_url = f"http://{name}:2380"
        self.peer = PeerHost(name, f"{name}:5000", f"http://{name}:2379")
        addresses = {"api": self.peer.api, "etcd_client": self.peer.client_url, "etcd_peer": self.peer_url}
        self.record = HostRecord(name, True, False, addresses)
        path = CardPath("tcp", f"192.0.2.{number}", "4420")
        self.card = ListedCard("xdp0", f"S{number}", f"nqn.2026-01.test:{number}", UUID, "running", (path,))
        self.config = Config(name, self.peer_url, "/data", 1.0, 2, 3, 12.0, 8.0, QUOTA_BYTES, "0.1.0")
        self.membership: Membership | None = None
        self.data: Data | None = None
        self.staged: Data | None = None
        self.etcd: Data | None = None
        self.service: Service | None = Service(State(self.config))
        self.admitted = False
        self.side = 0
        self.resolves = True
        self.faults: dict[str, float] = {}
        self.next_cycle_at = 0.0

    @property
    def responsive(self) -> bool:
        return self.service is not None and "service suspended" not in self.faults

    @property
    def serving(self) -> bool:
        return self.etcd is not None and "etcd suspended" not in self.faults

    def reaches(self, other: Host) -> bool:
        return other.responsive and other.side == self.side

    def cycle(self) -> None:
        """Let the unfinished actions progress, and run one cycle."""
        service, now = self.service, self.world.now
        assert service is not None
        for task in service.tasks:
            if task.result is PENDING and task.ready_at <= now:
                self._execute(task)
        self._renew_lease(service)
        tasks, service.tasks = service.tasks, []
        finished: list[Task] = []
        for task in tasks:
            waits = task.ready_at > now or isinstance(task.result, Unfinished)
            (service.tasks if waits else finished).append(task)
        planned_at = service.state.term.planned_at if service.state.term is not None else 0.0
        decision = decide.decide(service.state, self._observe(service, finished), now)
        service.state, service.epochs, service.ready = decision.state, [], decision.not_ready is None
        for note in decision.notes:
            if note.event != "cycle":
                self.world.log(self, note.event, note.fields)
        for action in decision.actions:
            self._start(service, Task(action, now, planned_at))

    def end_etcd(self, result: EtcdExit | None) -> None:
        """End the etcd process, if there is one."""
        self.etcd = None
        self.faults.pop("etcd suspended", None)
        for task in self.service.tasks if self.service is not None else ():
            if task.result is RUNNING:
                task.result = result
        self.world.reconnect()

    def quorum(self) -> EtcdModel:
        """Return the etcd cluster that responds to this host's client, which may be an outdated one."""
        service = self.service
        assert service is not None
        if service.client is None or not service.client.raft_leader or service.client.network != self.side:
            responding = [c for c in self.world.clusters if c.raft_leader and c.network == self.side]
            service.client = self.world.rng.choice(responding) if responding else None
        if service.client is None:
            raise CallError("no quorum")
        return service.client

    def read(self) -> EtcdModel:
        """Like `quorum`, with the checks of `EtcdConnection.snapshot`."""
        cluster = self.quorum()
        if self.membership is None or cluster.records.config is None or cluster.epoch < self.membership.epoch:
            assert self.service is not None
            self.service.client = None
            raise CallError("etcd holds no cluster, or an older epoch")
        return cluster

    def join(self, via: Host, previous: Membership | None) -> Admission:
        """Call JoinCluster on `via`, as `HostsAdmin` serves it."""
        served = via.membership
        if not self.reaches(via) or served is None or served.bootstrapping:
            raise CallError(f"{via.name} is unavailable")
        if previous is not None and previous.epoch > served.epoch:
            raise CallError(f"{via.name} is not yet running the current etcd cluster")
        cluster = via.read()
        if previous is not None and self.name not in cluster.view().enabled_hosts:
            return Admission(removed=f"{self.name} was removed")
        if cluster.records.hosts.get(self.name) != self.record:
            cluster.write().hosts[self.name] = self.record
        own = next((m for m in cluster.members.values() if self.peer_url in m.peer_urls), None)
        if own is not None and not own.started:
            self.admitted = True
            peers = previous.peers if previous else (via.peer, *(p for p in served.peers if p != self.peer))
            new = Membership("joining", self.name, self.peer_url, UUID, "kv", "", own.id, peers=peers)
            return Admission(membership=replace(new, epoch=served.epoch))
        join, joins = JoinRecord(self.name, self.peer_url, own.id if own else 0), cluster.records.joins
        if joins.get(self.name) != join:
            cluster.write().joins.pop(self.name, None)
            joins[self.name] = join
        return Admission(waiting="waiting for the leader")

    def _observe(self, service: Service, finished: list[Task]) -> Observation:
        data, lease = self.data, service.lease
        ids = MemberIds(data.member_id, data.cluster.id) if data is not None else None
        disk = Disk(data is not None, ids, 0 if "disk full" in self.faults else 1 << 30)
        return Observation(
            self.membership,
            Disk(error="Input/output error") if "disk unreadable" in self.faults else disk,
            service.pausing,
            lease.term if lease is not None else 0,
            max(0.0, lease.valid_until - self.world.now) if lease is not None else 0.0,
            tuple(Outcome(task.action, task.result) for task in finished),
            tuple(service.epochs),
        )

    def _start(self, service: Service, task: Task) -> None:
        action, world = task.action, self.world
        if action.reason:
            world.log(self, type(action).__name__, action.reason)
        if isinstance(action, actions.LeaderAction):
            assert service.lease is not None
            world.check_leader(self, service.lease.cluster, action)
        service.tasks.append(task)
        # A local action begins before the next cycle. Calls to other processes are sometimes slow.
        if isinstance(action, _LOCAL) or world.rng.random() < 0.9:
            self._execute(task)
        else:
            task.ready_at += world.rng.uniform(0.0, TIMEOUT_SECONDS)

    def _execute(self, task: Task) -> None:
        action, rng = task.action, self.world.rng
        try:
            if not isinstance(action, actions.StopEtcd):
                self._maybe_fail("injected failure")
            task.result = HANDLERS[type(action)](self, task, action)
            if not isinstance(action, _LOCAL):
                self._maybe_fail("the response was lost")
        except CallError as error:
            task.result = _QUIET_FAILURES.get(type(action), Failed(str(error)))
            task.ready_at = self.world.now + rng.choice((0.0, TIMEOUT_SECONDS))

    def _maybe_fail(self, error: str) -> None:
        if "failing actions" in self.faults and self.world.rng.random() < 0.3:
            raise CallError(error)

    def _renew_lease(self, service: Service) -> None:
        lease, now = service.lease, self.world.now
        if lease is None or not 0 < lease.valid_until - now <= LEASE_SECONDS * 2 / 3 + 0.5:
            return
        cluster = lease.cluster
        if cluster.raft_leader and cluster.network == self.side and cluster.is_led_in(lease.term):
            cluster.keep_alive(now)
            lease.valid_until = now + LEASE_SECONDS

    # ---- The actions ------------------------------------------------------------------------------

    def status(self) -> MemberStatus | None:
        data = self.etcd
        if data is None or not self.serving or "defragmenting" in self.faults:
            return None
        cluster = data.cluster
        if not cluster.raft_leader or data.member_id not in cluster.connected:
            return None
        learner, errors = cluster.members[data.member_id].learner, ("NOSPACE",) if cluster.nospace else ()
        ids = data.member_id, cluster.id, cluster.raft_leader
        return MemberStatus(*ids, learner, "3.5.30", 1, 1, 1, cluster.revision, data.size, data.size, errors)

    def _probe_member(self, _: Task, action: actions.ProbeMember) -> Probe:
        if not action.member.started:
            return Probe(MemberState.NOT_STARTED)
        other = self.world.hosts[action.member.name]
        status = other.status() if other.side == self.side else None
        if status is None and not other.resolves:
            return Probe(MemberState.UNRESOLVED)
        if status is None or status.member_id != action.member.id:
            raise CallError("unresponsive")
        return Probe(MemberState.STARTED, status)

    def _exchange_epoch(self, _: Task, action: actions.ExchangeEpoch) -> HostEpoch:
        other = self.world.hosts[action.peer.host]
        if not self.reaches(other) or other.service is None or other.membership is None:
            raise CallError("unavailable")
        other.service.epochs.append(HostEpoch(UUID, action.membership.announced_epoch, self.peer))
        return HostEpoch(UUID, other.membership.announced_epoch, other.peer)

    def _list_cards(self, *_: object) -> tuple[ListedCard, ...]:
        if "card CLI broken" in self.faults:
            raise CallError("the card CLI timed out")
        return (self.card,)

    def _save_membership(self, _: Task, action: actions.SaveMembership) -> None:
        if self.membership != action.old or ("disk full" in self.faults and action.new is not None):
            raise CallError("member.json was replaced, or the disk is full")
        self.membership = action.new

    def _run_etcd(self, _: Task, action: actions.RunEtcd) -> object:
        if self.data is None and (failure := self._initialize_data(action.membership)) is not None:
            return failure
        assert self.data is not None
        if self.data.corrupt:
            return CORRUPT
        if action.defragment and not self.data.cluster.uncompacted:
            self.data.size = LIVE_BYTES
        self.etcd = self.data
        self.world.reconnect()
        return RUNNING if self.etcd is not None else EtcdExit(0, "")

    def _initialize_data(self, membership: Membership) -> EtcdExit | None:
        if membership.phase == "creating":
            self.data = self.world.create_cluster(self)
            return None
        cluster = next((c for c in self.world.clusters if membership.member_id in c.members), None)
        if cluster is None or cluster.network != self.side:
            return EtcdExit(1, "cannot fetch cluster info from peer urls")
        member = cluster.members[membership.member_id]
        self.data = Data(cluster, member.id, QUOTA_BYTES if cluster.uncompacted else LIVE_BYTES)
        if member.started:
            self.world.check(member.learner, "empty-voter", f"{self.name} started a voter without its data")
            self.data.corrupt = True
            return EtcdExit(2, "panic: tocommit is out of range")
        cluster.put_member(replace(member, name=self.name, client_urls=(self.peer.client_url,)))
        return None

    def _stop_etcd(self, *_: object) -> None:
        self.world.check_stop(self)
        self.end_etcd(None)

    def _archive_data(self, _: Task, action: actions.ArchiveData | actions.DeleteData) -> None:
        if action.membership.phase != "restoring":
            self.world.check_deletion(self)
            self.data = None
        elif self.staged is not None:
            self.data, self.staged = self.staged, None
        if isinstance(action, actions.ArchiveData):
            self.admitted = False

    def _bootstrap(self, _: Task, action: actions.Bootstrap) -> None:
        if self.status() is None or self.etcd is None:
            raise CallError("no quorum")
        records = self.etcd.cluster.write()
        records.config = ClusterConfig("kv", 0.0, UUID)
        records.hosts[self.name] = self.record
        for outdated in (records.joins, records.reports, records.health):
            outdated.clear()

    def _publish_cards(self, _: Task, action: actions.PublishCards) -> None:
        if action.cards is None:
            return
        listed = [to_record(self.name, card, {}) for card in action.cards]
        if listed == [card for card in action.snapshot.cards if card.host == self.name]:
            return
        changes = plan_cards(self.name, listed, action.snapshot.cards, action.snapshot.registry)
        records = self.quorum().write()
        for card in changes.register:
            entry = RegistryEntry(card.xdp_serial, card.nqn, card.uuid, len(records.registry) + 1)
            records.registry.setdefault(card.xdp_serial, entry)
        records.cards.update((card.host, card) for card in changes.put)
        if changes.delete:
            records.cards.pop(self.name, None)

    def _publish_report(self, _: Task, action: actions.PublishReport) -> None:
        reachable = tuple(m.id for m in action.peers if self.world.hosts[m.name].side == self.side)
        report = HostReport(
            self.name, action.membership.member_id, reachable, version=Version(self.config.release)
        )
        cluster = self.quorum()
        if cluster.records.reports.get(report.member_id) != report:
            cluster.write().reports[report.member_id] = report

    def _campaign(self, *_: object) -> None:
        assert self.service is not None
        cluster, now = self.quorum(), self.world.now
        if term := cluster.campaign(self.name, now):
            self.service.lease = Lease(cluster, term, now + LEASE_SECONDS)

    def _resign(self, *_: object) -> None:
        assert self.service is not None
        lease, self.service.lease = self.service.lease, None
        if lease is not None and lease.cluster.network == self.side and lease.cluster.is_led_in(lease.term):
            lease.cluster.revoke()

    def _lease(self, action: actions.LeaderAction) -> Lease:
        lease = self.service.lease if self.service is not None else None
        if lease is None or lease.term != action.term:
            raise CallError("the term has ended")
        if not lease.cluster.raft_leader or lease.cluster.network != self.side:
            raise CallError("no quorum")
        return lease

    def _fenced(self, action: actions.LeaderAction) -> EtcdModel:
        """Return the cluster for a transaction that is conditional on the leader key."""
        cluster = self._lease(action).cluster
        if not cluster.is_led_in(action.term):
            raise CallError("leadership lost")
        return cluster

    def _update_health(self, _: Task, action: actions.UpdateHealth) -> str:
        assert self.service is not None
        snapshot, (term, damping) = action.snapshot, self.service.health
        samples = {
            other.name: HostSample({other.card.serial: 1.0})
            if self.reaches(other) and "card CLI broken" not in other.faults
            else HostSample({}, "the exporter is unreachable")
            for other in self.world.hosts.values()
        }
        inputs = HealthInput(
            snapshot.cards, snapshot.health, MetricsSnapshot(samples), 0.0, action.warming_up
        )
        plan = plan_health(inputs, damping if term == action.term else {})
        self.service.health = action.term, plan.state
        for record in plan.put:
            self._fenced(action).write().health[record.host] = record
        return "updated"

    def _clear_joins(self, _: Task, action: actions.ClearJoins) -> None:
        for host in action.hosts:
            self._fenced(action).write().joins.pop(host, None)

    def _change_membership(self, task: Task, action: actions.ChangeMembership) -> None:
        lease, change, world = self._lease(action), action.change, self.world
        if lease.valid_until - world.now < CHANGE_LEASE_SECONDS:
            raise CallError("the leader's lease is too short for the call")
        cluster = lease.cluster
        world.check_leader(self, cluster, action)
        if isinstance(change, AddLearner):
            cluster.add_learner(world.new_id(), change.peer_url, world.now)
        elif isinstance(change, Promote):
            cluster.promote(change.member_id, world.now, world.rng)
        else:
            if change.withdraws_join:
                refused = JoinRecord(change.host, change.peer_url, 0, change.reason)
                self._fenced(action).write().joins[change.host] = refused
            cluster.remove(change.member_id)
        world.check_change(cluster, action, task.planned_at)
        world.reconnect()

    def _compact(self, *_: object) -> None:
        self.quorum().uncompacted = False

    def _defragment(self, task: Task, action: actions.Defragment) -> int:
        self._probe_member(task, actions.ProbeMember(action.member))
        other = self.world.hosts[action.member.name]
        assert other.etcd is not None
        task.ready_at = other.faults["defragmenting"] = self.world.now + self.world.rng.uniform(0.0, 2.0)
        if not other.etcd.cluster.uncompacted:
            other.etcd.size = LIVE_BYTES
        return other.etcd.size

    def _disarm(self, *_: object) -> None:
        self.quorum().nospace = False
        self.world.reconnect()

    def first_member(self) -> Member:
        """Return this host as the only member of a new etcd cluster."""
        return Member(self.world.new_id(), self.name, (self.peer_url,), (self.peer.client_url,), False)


_LOCAL = (
    actions.SaveMembership,
    actions.RunEtcd,
    actions.StopEtcd,
    actions.ArchiveData,
    actions.DeleteData,
    actions.Resign,
)
_QUIET_FAILURES: dict[type, object] = {
    actions.ProbeMember: Probe(MemberState.UNREACHABLE),
    actions.ProbeLocalMember: None,
    actions.ProbeService: False,
    actions.ExchangeEpoch: None,
    actions.ListCards: None,
}
HANDLERS: dict[type, Callable[[Host, Task, Any], object]] = {
    actions.ReadCluster: lambda host, *_: host.read().view(),
    actions.ProbeLocalMember: lambda host, *_: host.status(),
    actions.ProbeMember: Host._probe_member,
    actions.ProbeService: lambda host, _, a: host.reaches(host.world.hosts[a.api.partition(":")[0]]),
    actions.ExchangeEpoch: Host._exchange_epoch,
    actions.CheckClock: lambda host, *_: "clock wrong" not in host.faults,
    actions.ListCards: Host._list_cards,
    actions.SaveMembership: Host._save_membership,
    actions.RunEtcd: Host._run_etcd,
    actions.StopEtcd: Host._stop_etcd,
    actions.ArchiveData: Host._archive_data,
    actions.DeleteData: Host._archive_data,
    actions.RequestMember: lambda host, _, a: host.join(host.world.hosts[a.peer.host], a.membership),
    actions.Bootstrap: Host._bootstrap,
    actions.PublishCards: Host._publish_cards,
    actions.PublishReport: Host._publish_report,
    actions.WriteMonitoringFiles: lambda *_: None,
    actions.Campaign: Host._campaign,
    actions.Resign: Host._resign,
    actions.UpdateHealth: Host._update_health,
    actions.ClearJoins: Host._clear_joins,
    actions.ChangeMembership: Host._change_membership,
    actions.Compact: Host._compact,
    actions.Defragment: Host._defragment,
    actions.Disarm: Host._disarm,
}
