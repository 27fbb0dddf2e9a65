"""Hosts and etcd clusters in virtual time, and the invariants that must hold between them."""

from __future__ import annotations

import copy
import random
from math import inf
from operator import attrgetter

from controlplane.cluster.decision.actions import ChangeMembership, LeaderAction
from controlplane.cluster.decision.state import State
from controlplane.cluster.etcd.runner import EtcdExit
from controlplane.model.cards import Health
from controlplane.model.debounce import PollLimits
from controlplane.model.view import GatewayView
from tests.simulation.etcd_model import QUOTA_BYTES, EtcdModel, Records
from tests.simulation.host import Data, Host, Service

# A host runs a cycle about twice a second. Results that arrive in between are observed together.
CYCLE_GAP_SECONDS = 0.2, 0.9
PROBE_AGE_SECONDS = 2.0


class Violation(Exception):
    """An invariant does not hold. `name` identifies it."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(name, text)
        self.name = name


class World:
    """Three to five hosts.

    Attributes:
        disrupted_at: Time of the latest fault that could take a member out of its quorum.
        trace: What has happened so far, as (time, host, event, details).
    """

    def __init__(self, size: int) -> None:
        self.rng = random.Random(0)
        self.now = self.disrupted_at = 0.0
        self.clusters: list[EtcdModel] = []
        self.trace: list[tuple[float, str, str, object]] = []
        self.hosts: dict[str, Host] = {
            host.name: host for host in (Host(self, number) for number in range(1, size + 1))
        }
        self._last_id = 0
        # By etcd cluster: a gateway that follows it, the revision that it has seen, and its usable cards.
        self._gateways: dict[int, tuple[GatewayView, int, set[str]]] = {}

    def run_until(self, time: float) -> None:
        while (host := min(self.hosts.values(), key=attrgetter("next_cycle_at"))).next_cycle_at < time:
            self.now = max(self.now, host.next_cycle_at)
            host.next_cycle_at = self.now + self.rng.uniform(*CYCLE_GAP_SECONDS)
            self._end_faults(host)
            for cluster in self.clusters:
                cluster.advance(self.now, self.rng)
            if host.responsive:
                host.cycle()
        self.now = time
        self._check_cards()

    def new_id(self) -> int:
        self._last_id += 1
        return self._last_id

    def log(self, host: Host, event: str, details: object = "") -> None:
        self.trace.append((self.now, host.name, event, details))

    def create_cluster(self, host: Host, source: EtcdModel | None = None) -> Data:
        """Return the data of a new one-member etcd cluster, which is empty or restored from `source`."""
        first = host.first_member()
        if source is None:  # etcd derives the IDs from its options, so a second attempt gets the same
            first = self.clusters[0].members[min(self.clusters[0].members)] if self.clusters else first
            self.clusters[:] = [EtcdModel(1, 0, first, Records())]
        else:
            epoch = round(self.now * 1000)
            self.clusters.append(EtcdModel(self.new_id(), epoch, first, copy.deepcopy(source.records)))
        return Data(self.clusters[-1], first.id)

    def reconnect(self) -> None:
        """Apply the consequences of a change to the processes, the network or a membership."""
        for cluster in self.clusters:
            cluster.connect(self._serving(cluster), self.now)
        for host in self.hosts.values():
            data = host.etcd
            if data is None or not host.serving or data.cluster.network != host.side:
                continue
            if data.member_id not in data.cluster.members:
                host.end_etcd(EtcdExit(0, ""))
            elif data.size >= QUOTA_BYTES:
                data.cluster.nospace = True

    @property
    def newest(self) -> EtcdModel | None:
        """The etcd cluster of the newest epoch that any host knows."""
        epoch = max((host.membership.epoch for host in self.hosts.values() if host.membership), default=-1)
        return next((cluster for cluster in self.clusters if cluster.epoch == epoch), None)

    def has_durable_quorum(self, cluster: EtcdModel, without: Host | None = None) -> bool:
        """Return True if a majority of the voters could run once all temporary faults have ended."""
        intact = {
            data.member_id: 0
            for host in self.hosts.values()
            if host is not without and host.membership and host.membership.epoch <= cluster.epoch
            for data in (host.data, host.staged)
            if data is not None and data.cluster is cluster and not data.corrupt
        }
        return cluster.majority_side(intact) is not None

    def unconverged(self) -> str | None:
        """Return the first difference from a complete, healthy cluster, or None."""
        cluster, size = self.newest, len(self.hosts)
        if cluster is None or not cluster.raft_leader or cluster.nospace or cluster.leader is None:
            return "there is no quorum, no space or no leader"
        if len(cluster.connected) != size or len(cluster.voters) != size - 1 + size % 2:
            return f"{len(cluster.connected)} members are connected, and {len(cluster.voters)} vote"
        if cluster.view().joins or len(cluster.members) != size or len(cluster.view().enabled_hosts) != size:
            return "a join or a removal is pending"
        for host in self.hosts.values():
            verdict = cluster.records.health.get(host.name)
            if host.membership is None or host.membership.phase != "member":
                return f"{host.name} is not a member"
            if (
                host.name not in cluster.records.cards
                or not verdict
                or verdict.health_xdp is not Health.HEALTHY
            ):
                return f"the card of {host.name} is not healthy"
        return None

    # ---- Invariants ---------------------------------------------------------------------------------

    def check(self, holds: object, name: str, text: str) -> None:
        if not holds:
            raise Violation(name, text)

    def check_leader(self, host: Host, cluster: EtcdModel, action: LeaderAction) -> None:
        """At most one host acts as the leader: the one that holds the key."""
        text = f"{host.name} runs {type(action).__name__} while the leader is {cluster.leader}"
        self.check(cluster.is_led_in(action.term), "second-leader", text)

    def check_change(self, cluster: EtcdModel, action: ChangeMembership, planned_at: float) -> None:
        """A change keeps the quorum, unless a fault struck after it was planned, when nobody could know."""
        kept = cluster.majority_side(self._serving(cluster)) is not None
        self.check(kept or self.disrupted_at >= planned_at, "quorum-lost", action.reason)

    def check_stop(self, host: Host) -> None:
        """The service stops no sound voter of the newest cluster, unless the operator is recovering it."""
        data = host.etcd
        assert host.service is not None
        if data is None or data is not host.data or host.service.pausing or data.cluster is not self.newest:
            return
        # A learner that restarts to defragment cannot know of a promotion that follows its last probe.
        just_promoted = self.now - data.cluster.promoted_at.get(data.member_id, -inf) < PROBE_AGE_SECONDS
        self.check(
            data.member_id not in data.cluster.voters or just_promoted,
            "quorum-lost",
            f"{host.name} stopped a voter",
        )

    def check_deletion(self, host: Host) -> None:
        """Records are given up only if a quorum of other hosts has them, or has admitted this host anew."""
        data = host.data
        if data is None or data.cluster.records.config is None or host.admitted:
            return
        successors = (cluster for cluster in self.clusters if cluster.epoch >= data.cluster.epoch)
        safe = any(self.has_durable_quorum(cluster, without=host) for cluster in successors)
        self.check(safe, "last-copy", f"{host.name} gave up data that may be the last copy")

    def _check_cards(self) -> None:
        """No card ever fails here, so a real gateway must keep each one until its host is removed."""
        for cluster in self.clusters:
            known = self._gateways.get(cluster.id)
            gateway, revision, usable = known or (GatewayView(PollLimits(1, 1, 0.0), 128), -1, set())
            if cluster.revision == revision or cluster.records.config is None:
                continue
            view = cluster.view()
            gateway.observe(view.snapshot, self.now, is_poll=True)
            assert gateway.plan is not None, gateway.stale
            routable = {card.serial for card in gateway.plan.cards if card.routable}
            lost = usable - routable & {self.hosts[name].card.serial for name in view.enabled_hosts}
            self.check(not lost, "card-removed", f"gateways stopped using {sorted(lost)}")
            self._gateways[cluster.id] = gateway, cluster.revision, routable

    def _serving(self, cluster: EtcdModel) -> dict[int, int]:
        running = ((host, host.etcd) for host in self.hosts.values() if host.serving)
        return {data.member_id: host.side for host, data in running if data and data.cluster is cluster}

    def _end_faults(self, host: Host) -> None:
        for name in [name for name, until in host.faults.items() if until <= self.now]:
            del host.faults[name]
            if name == "down":
                host.service = Service(State(host.config))
            elif name == "partitioned":
                host.side, self.disrupted_at = 0, self.now  # it may leave a quorum on the other side
            if name != "defragmenting":
                self.log(host, "fault ended", name)
                self.reconnect()
