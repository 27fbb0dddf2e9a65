"""One history: random, overlapping faults and an operator, followed by convergence."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache

from controlplane.cluster.decision.actions import MEMBER_TASK
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.etcd.runner import EtcdExit
from tests.simulation.etcd_model import QUOTA_BYTES, UUID, CallError, EtcdModel
from tests.simulation.host import CORRUPT, Host
from tests.simulation.world import Violation, World

CONVERGENCE_SECONDS = 400
# Faults last longer than the time between them, so most overlap.
MEAN_GAP_SECONDS = 4.0
MEAN_FAULT_SECONDS = 7.0


class HistoryFailed(AssertionError):
    """A history broke the invariant `name`. The message ends with the events that led there."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(name, message)
        self.name = name

    def __str__(self) -> str:
        return str(self.args[1])


def run_history(seed: int, faults: int) -> World:
    """Run one history, which depends only on the arguments, and return its end. Raises HistoryFailed."""
    rng = random.Random(seed)
    size = rng.choice((3, 3, 4, 5))
    # Some histories start with empty hosts, so that faults also strike the creation and the first joins.
    world = World(size) if rng.random() < 0.15 else formed_cluster(size)
    world.rng = rng
    try:
        for _ in range(faults):
            run_for(world, rng.expovariate(1 / MEAN_GAP_SECONDS))
            (fault,) = rng.choices(list(FAULTS), list(FAULTS.values()))
            host = rng.choice(list(world.hosts.values()))
            world.log(host, "FAULT", fault.__name__)
            fault(host, world.now + min(40.0, rng.expovariate(1 / MEAN_FAULT_SECONDS)))
            world.reconnect()
        converge(world)
    except Violation as violation:
        name, text = violation.args
        replay = f"python -m tests.simulation --seed {seed} --faults {faults} --histories 1 --trace"
        message = f"{name}: {text}\nreplay: {replay}\n{format_trace(world, last=60)}"
        raise HistoryFailed(name, message) from None
    return world


def format_trace(world: World, last: int = 0) -> str:
    return "\n".join(
        f"{at:8.2f} {host} {event} {details}" for at, host, event, details in world.trace[-last:]
    )


def formed_cluster(size: int) -> World:
    """Return a new copy of a healthy cluster of `size` hosts."""
    world: World = pickle.loads(_form_cluster(size))
    return world


@cache
def _form_cluster(size: int) -> bytes:
    world = World(size)
    converge(world)
    world.trace.clear()
    return pickle.dumps(world)


def run_for(world: World, seconds: float) -> None:
    end = world.now + seconds
    while world.now < end:
        world.run_until(min(end, world.now + 1.0))
        _operate(world)


def converge(world: World) -> None:
    """Wait for a healthy cluster. The operator helps only if faults have destroyed a majority's data."""
    for _ in range(CONVERGENCE_SECONDS):
        run_for(world, 1.0)
        if any(host.faults or (host.service and host.service.pausing) for host in world.hosts.values()):
            continue
        if world.unconverged() is None:
            return
        cluster = world.newest
        if cluster is None or world.has_durable_quorum(cluster):
            continue
        if cluster.records.config is not None:
            restore(world.hosts[world.rng.choice(sorted(cluster.view().enabled_hosts))], cluster)
        elif (data := world.hosts["h1"].data) is not None and data.corrupt:
            lose_disk(
                world.hosts["h1"], world.now
            )  # there is nothing to restore, so the operator starts again
    raise Violation("no-convergence", f"{world.unconverged()} after {CONVERGENCE_SECONDS} s")


# ---- The operator -----------------------------------------------------------------------------------


def _operate(world: World) -> None:
    """Run create_cluster and add_node wherever they are needed, and finish a recovery."""
    hosts = list(world.hosts.values())
    members = [host for host in hosts if host.membership is not None]
    for host in hosts:
        if host.service is None or not host.responsive or "disk full" in host.faults:
            continue
        if host.service.pausing and MEMBER_TASK not in host.service.state.running:
            host.service.pausing = False
            if host.data is not None and host.membership is not None:
                restore(host, host.data.cluster)
        elif not members and host is hosts[0]:
            created = [cluster for cluster in world.clusters if cluster.records.config is not None]
            if created:
                restore(host, created[-1])
            else:
                host.membership = Membership("creating", host.name, host.peer_url, UUID, "kv", "", fresh=True)
        elif members and host.membership is None and "removed" not in host.faults:
            with suppress(CallError):
                if admitted := host.join(world.rng.choice(members), None).membership:
                    host.membership = replace(admitted, fresh=True)


def restore(host: Host, source: EtcdModel) -> None:
    host.world.log(host, "OPERATOR", "restores or recovers")
    host.staged = host.world.create_cluster(host, source)
    peers = tuple(other.peer for other in host.world.hosts.values() if other is not host)
    restoring = Membership("restoring", host.name, host.peer_url, UUID, "kv", "", peers=peers, fresh=True)
    host.membership = replace(restoring, epoch=host.staged.cluster.epoch)


# ---- The faults, each with its host and the time at which it ends -----------------------------------


def crash_host(host: Host, until: float) -> None:
    host.service, host.faults["down"] = None, until
    host.faults.pop("service suspended", None)
    crash_etcd(host, until)


def crash_etcd(host: Host, _: float) -> None:
    host.world.disrupted_at = host.world.now
    host.end_etcd(EtcdExit(-9, ""))


def suspend_service(host: Host, until: float) -> None:
    host.faults["service suspended"] = until


def suspend_etcd(host: Host, until: float) -> None:
    host.world.disrupted_at = host.world.now
    host.faults["etcd suspended"] = until


def suspend_host(host: Host, until: float) -> None:
    suspend_service(host, until)
    suspend_etcd(host, until)


def partition(host: Host, until: float) -> None:
    host.world.disrupted_at = host.world.now
    side = host.world.rng.choice((1, 2))
    for member in (host, host.world.rng.choice(list(host.world.hosts.values())))[:side]:
        member.side, member.faults["partitioned"] = side, until


def lose_data(host: Host, until: float) -> None:
    host.data = host.staged = None
    host.world.disrupted_at = host.world.now
    if host.world.rng.random() < 0.5:  # otherwise etcd goes on with its open files
        crash_etcd(host, until)


def lose_disk(host: Host, until: float) -> None:
    crash_host(host, until)
    host.data = host.staged = host.membership = None


def corrupt_data(host: Host, _: float) -> None:
    if host.data is not None:
        host.data.corrupt = True
        host.world.disrupted_at = host.world.now
        host.end_etcd(CORRUPT)


def fill_disk(host: Host, until: float) -> None:
    host.world.disrupted_at = host.world.now
    host.faults["disk full"] = until
    host.end_etcd(EtcdExit(2, "panic: failed to save state: no space left on device"))


def fail_disk_inspection(host: Host, until: float) -> None:
    host.faults["disk unreadable"] = until


def fail_actions(host: Host, until: float) -> None:
    host.faults["failing actions"] = until


def break_card_cli(host: Host, until: float) -> None:
    host.faults["card CLI broken"] = until


def exhaust_quota(host: Host, _: float) -> None:
    cluster = host.etcd.cluster if host.etcd is not None else None
    if cluster is None or not cluster.raft_leader or host.membership is None or host.membership.bootstrapping:
        return
    cluster.uncompacted = True
    for other in host.world.hosts.values():
        if other.etcd is not None and other.etcd.cluster is cluster:
            other.etcd.size = QUOTA_BYTES


def remove_node(host: Host, until: float) -> None:
    """The operator removes a host, without the check that the real command makes, and later adds it again."""
    cluster = host.world.newest
    if cluster is not None and cluster.raft_leader and cluster.view().enabled_hosts > {host.name}:
        with suppress(CallError):
            cluster.write().hosts[host.name] = replace(host.record, enabled=False)
            cluster.records.joins.pop(host.name, None)
            host.faults["removed"] = until


def recover_in_haste(host: Host, _: float) -> None:
    """The operator recovers on a host that reaches no quorum, although the others may have one."""
    if host.service is not None and host.membership is not None and host.membership.phase == "member":
        host.service.pausing = all(cluster.network != host.side for cluster in host.world.clusters)


FAULTS: dict[Callable[[Host, float], None], int] = {
    crash_host: 4,
    crash_etcd: 2,
    suspend_service: 3,
    suspend_etcd: 1,
    suspend_host: 2,
    partition: 4,
    lose_data: 2,
    lose_disk: 1,
    corrupt_data: 1,
    fill_disk: 1,
    fail_disk_inspection: 1,
    fail_actions: 3,
    break_card_cli: 1,
    exhaust_quota: 1,
    remove_node: 1,
    recover_in_haste: 2,
}
