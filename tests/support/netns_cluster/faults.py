"""Fault injectors for the random run. Each picks its own victim, and `ClusterFixture.heal` undoes all."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tests.support.netns_cluster.fixture import ClusterFixture
from tests.support.netns_cluster.gateway import Gateway
from tests.support.netns_cluster.host import StorageHost

Injector = Callable[[ClusterFixture, random.Random], "Fault"]


@dataclass(frozen=True)
class Fault:
    """An injected fault and the effects it is allowed to have.

    Attributes:
        may_lose: The cards that each gateway may stop using.
        members_down: Hosts whose etcd member may be unavailable.
        stale: Gateways that may be unable to read the cluster.
        restarted: Gateways whose dataplane restarts and so reconnects to every card.
        partly_cut: Gateways that may go stale if a second fault occurs.
        pings_lost: Ping exporters keep reporting loss for one window after the fault ends.
        failed_drives: Cards with a failed drive, which must not be shown as healthy although they run.
    """

    name: str
    may_lose: Mapping[str, frozenset[str]] = field(default_factory=dict)
    members_down: frozenset[str] = frozenset()
    stale: frozenset[str] = frozenset()
    restarted: frozenset[str] = frozenset()
    partly_cut: frozenset[str] = frozenset()
    pings_lost: bool = False
    failed_drives: frozenset[str] = frozenset()

    def combine(self, other: Fault) -> Fault:
        names = {*self.may_lose, *other.may_lose}
        return Fault(
            f"{self.name}; {other.name}",
            {n: self.may_lose.get(n, frozenset()) | other.may_lose.get(n, frozenset()) for n in names},
            self.members_down | other.members_down,
            self.stale | other.stale | self.partly_cut | other.partly_cut,
            self.restarted | other.restarted,
            pings_lost=self.pings_lost or other.pings_lost,
            failed_drives=self.failed_drives | other.failed_drives,
        )


def _random_host(cluster: ClusterFixture, rng: random.Random) -> StorageHost:
    return rng.choice(cluster.members)


def _victim(cluster: ClusterFixture, rng: random.Random) -> StorageHost:
    """Choose a host whose processes an overlapping fault has not already killed or suspended."""
    host = rng.choice([host for host in cluster.members if host.name not in cluster.victims])
    cluster.victims.add(host.name)
    return host


def _lost_on_all_gateways(cluster: ClusterFixture, host: StorageHost) -> dict[str, frozenset[str]]:
    return {gateway.name: frozenset(host.specs) for gateway in cluster.gateways}


def etcd_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    host.kill_etcd()
    return Fault(f"etcd of {host.name} killed", members_down=frozenset({host.name}))


def etcd_suspended(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    host.suspend(host.wait_etcd())
    return Fault(f"etcd of {host.name} suspended", members_down=frozenset({host.name}))


def etcd_data_lost(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    host.lose_disk()
    return Fault(f"etcd data of {host.name} lost", members_down=frozenset({host.name}))


def quorum_suspended(cluster: ClusterFixture, rng: random.Random) -> Fault:
    hosts = [_victim(cluster, rng) for _ in range(2)]
    for host in hosts:
        host.suspend(host.wait_etcd())
    names = sorted(host.name for host in hosts)
    return Fault(f"etcd of {' and '.join(names)} suspended", members_down=frozenset(names))


def service_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Kill a cluster service, which also kills its etcd member."""
    host = _victim(cluster, rng)
    assert host.service is not None
    host.service.kill()
    return Fault(f"service of {host.name} killed", members_down=frozenset({host.name}))


def service_stopped(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Stop a service cleanly, so that a leader releases its lease."""
    host = _victim(cluster, rng)
    assert host.service is not None
    host.service.stop()
    return Fault(f"service of {host.name} stopped", members_down=frozenset({host.name}))


def service_suspended(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Suspend a service while its etcd member keeps running."""
    host = _victim(cluster, rng)
    assert host.service is not None
    host.suspend(host.service.pid)
    return Fault(f"service of {host.name} suspended")


def leader_suspended_with_etcd(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = cluster.leader()
    cluster.victims.add(host.name)
    assert host.service is not None
    host.suspend(host.service.pid, host.wait_etcd())
    return Fault(f"leader {host.name} suspended with its etcd", members_down=frozenset({host.name}))


def exporter_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    hosts = cluster.members if rng.random() < 0.3 else [_random_host(cluster, rng)]
    for host in hosts:
        assert host.exporter is not None
        host.exporter.kill()
    return Fault(f"exporters of {', '.join(host.name for host in hosts)} killed")


def prometheus_down(cluster: ClusterFixture, rng: random.Random) -> Fault:
    hosts = cluster.monitored_hosts() if rng.random() < 0.5 else [rng.choice(cluster.monitored_hosts())]
    kill = rng.random() < 0.5
    for host in hosts:
        assert host.prometheus is not None
        if kill:
            host.prometheus.kill()
        elif host.responds(host.prometheus):
            host.suspend(host.prometheus.pid)
    action = "killed" if kill else "suspended"
    return Fault(f"Prometheus of {', '.join(host.name for host in hosts)} {action}")


def card_cli_broken(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Make the card CLI hang, fail or print garbage. This must never be read as an empty card list."""
    host = _random_host(cluster, rng)
    script = rng.choice(["exec sleep 30", "exit 1", "echo '{\"cards\": 7}'", "true", "echo '{}'"])
    host.set_cli(script)
    return Fault(f"card CLI of {host.name} is {script!r}")


def hosts_cut(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Partition one host from the other hosts, but not from the gateways.

    Pings still pass in a monitored cluster, because packet loss would rightly mark the card sick.
    """
    host = _random_host(cluster, rng)
    direction = rng.choice(["both ways", "outgoing", "incoming"])
    for other in cluster.members:
        if other is not host and direction != "incoming":
            cluster.network.cut_one_way(host.net, other.net, control_only=cluster.monitored)
        if other is not host and direction != "outgoing":
            cluster.network.cut_one_way(other.net, host.net, control_only=cluster.monitored)
    return Fault(f"{host.name} cut from the other hosts, {direction}", members_down=frozenset({host.name}))


def gateway_cut_from_control(cluster: ClusterFixture, rng: random.Random) -> Fault:
    gateway = rng.choice(cluster.gateways)
    hosts = rng.sample(cluster.members, rng.randint(1, len(cluster.members)))
    for host in hosts:
        cluster.network.cut(host.net, gateway.net, control_only=True)
    names = ", ".join(sorted(host.name for host in hosts))
    stale = frozenset({gateway.name} if len(hosts) == len(cluster.members) else ())
    return Fault(
        f"{gateway.name} cut from the control path of {names}",
        stale=stale,
        partly_cut=frozenset({gateway.name}),
    )


def gateway_control_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    gateway = rng.choice(cluster.gateways)
    assert gateway.control is not None
    gateway.control.kill()
    return Fault(f"control process of {gateway.name} killed", stale=frozenset({gateway.name}))


def dataplane_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    gateway = rng.choice(cluster.gateways)
    assert gateway.dataplane is not None
    gateway.dataplane.kill()
    return Fault(f"dataplane of {gateway.name} killed", restarted=frozenset({gateway.name}))


def card_killed(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    serial = rng.choice(sorted(host.cards))
    host.cards[serial].kill()
    return Fault(f"card {serial} killed", _lost_on_all_gateways(cluster, host))


def card_suspended(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    serial = rng.choice(sorted(host.cards))
    host.suspend(host.cards[serial].pid)
    return Fault(f"card {serial} suspended", _lost_on_all_gateways(cluster, host))


def card_slow(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Stall a card repeatedly, each time for less than the I/O timeout."""
    host = _victim(cluster, rng)
    serial = rng.choice(sorted(host.cards))
    host.slow_down(host.cards[serial].pid)
    return Fault(f"card {serial} slow")


def _break_drive(cluster: ClusterFixture, rng: random.Random, kind: str) -> tuple[StorageHost, str, str]:
    host = _victim(cluster, rng)
    serial, fault = rng.choice(sorted(host.cards)), f"{rng.choice(['file-read', 'file-write'])} {kind}"
    host.inject(serial, fault)
    return host, serial, f"drive of {serial}: {fault}"


def drive_failing(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host, serial, name = _break_drive(cluster, rng, "error error=EIO")
    return Fault(name, _lost_on_all_gateways(cluster, host), failed_drives=frozenset({serial}))


def drive_hung(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host, serial, name = _break_drive(cluster, rng, "hang")
    return Fault(name, _lost_on_all_gateways(cluster, host), failed_drives=frozenset({serial}))


def drive_slow(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Delay each drive I/O, but so briefly that even queued I/O completes within the I/O timeout."""
    _, _, name = _break_drive(cluster, rng, "delay ms=50")
    return Fault(name)


def card_sick(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _random_host(cluster, rng)
    serial = rng.choice(sorted(host.cards))
    host.report_sick(serial)
    return Fault(f"card {serial} sick by its exporter", _lost_on_all_gateways(cluster, host))


def card_unlisted(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _random_host(cluster, rng)
    serial = rng.choice(sorted(host.cards))
    host.hide_cards(serial)
    return Fault(f"card {serial} not listed", _lost_on_all_gateways(cluster, host))


def host_lost(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _victim(cluster, rng)
    host.power_off()
    return Fault(f"{host.name} lost power", _lost_on_all_gateways(cluster, host), frozenset({host.name}))


def host_isolated(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host = _random_host(cluster, rng)
    cluster.network.isolate(host.net)
    down = frozenset({host.name})
    return Fault(
        f"{host.name} isolated", _lost_on_all_gateways(cluster, host), down, pings_lost=cluster.monitored
    )


def card_cut_from_gateway(cluster: ClusterFixture, rng: random.Random) -> Fault:
    host, gateway = _random_host(cluster, rng), rng.choice(cluster.gateways)
    cluster.network.cut(host.net, gateway.net)
    lost = {gateway.name: frozenset(host.specs)}
    return Fault(f"{gateway.name} cut from {host.name}", lost, partly_cut=frozenset({gateway.name}))


def clock_jumped(cluster: ClusterFixture, rng: random.Random) -> Fault:
    """Step a wall clock by an hour, or so far that certificates are rejected."""
    hours = rng.choice([-1, 1, -400 * 24, 400 * 24])
    victims: list[StorageHost | Gateway] = [*cluster.members, *cluster.gateways]
    victim = rng.choice(victims)
    victim.clock.set(hours * 3600.0)
    name = f"clock of {victim.name} jumped by {hours} h"
    if isinstance(victim, StorageHost):
        return Fault(name, members_down=frozenset({victim.name}))
    return Fault(name, stale=frozenset({victim.name}))


INJECTORS: tuple[Injector, ...] = (
    clock_jumped,
    etcd_killed,
    etcd_suspended,
    etcd_data_lost,
    quorum_suspended,
    service_killed,
    service_stopped,
    service_suspended,
    leader_suspended_with_etcd,
    exporter_killed,
    prometheus_down,
    card_cli_broken,
    hosts_cut,
    gateway_cut_from_control,
    gateway_control_killed,
    dataplane_killed,
    card_killed,
    card_suspended,
    card_slow,
    drive_failing,
    drive_hung,
    drive_slow,
    card_sick,
    card_unlisted,
    host_lost,
    host_isolated,
    card_cut_from_gateway,
)
