"""A cluster of storage hosts, gateways and an operator's console, with helpers to wait for its state."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import pytest

from akv.cli.local import WaitTimeoutError
from tests.hosts import HostNetwork, host_network, namespace_skip_reason
from tests.support.netns_cluster.console import Console, health_of
from tests.support.netns_cluster.gateway import DATAPLANE_READY, Gateway, is_fresh
from tests.support.netns_cluster.host import CardSpec, StorageHost, running, wait_for
from tests.support.netns_cluster.monitored_host import MonitoredHost
from tests.support.netns_cluster.traffic import ClusterTraffic, run_traffic
from tests.support.procs import Mark, wait_until

CLUSTER = "kv-cache"
SETTLE_SECONDS = 60.0
SLOW_SECONDS = 4.0
# Most polls run clustercli, so faster polling would starve the cluster of CPU.
POLL_SECONDS = 0.2
FIRST_CARDS = {"storage-1": "L0P0", "storage-2": "L1P0", "storage-3": "L2P0"}

REQUIRES_NETNS = [
    pytest.mark.root,
    pytest.mark.unavailable(namespace_skip_reason()),
]

T = TypeVar("T")


@dataclass(frozen=True)
class Intervals:
    """Timing settings of the cluster services and gateways."""

    # Hosts poll etcd once a second at this and any longer cycle. A shorter one multiplies their CPU time.
    cycle_seconds: float = 1.0
    warmup_cycles: int = 2
    poll_ms: int = 400
    # Long enough that a healthy card never times out on a loaded machine.
    io_timeout_ms: int = 4000

    def settings(self) -> dict[str, str]:
        return {
            "AWC_CYCLE_SECONDS": str(self.cycle_seconds),
            "LEADER_WARMUP_CYCLES": str(self.warmup_cycles),
        }


FAST = Intervals()


@dataclass
class ClusterFixture:
    """A running cluster. `hosts` has every host by name, and `members` those that have joined."""

    network: HostNetwork
    directory: Path
    console: Console
    intervals: Intervals = FAST
    monitored: bool = False
    secure: bool = False
    # Extra awide-cluster settings for every host.
    settings: Mapping[str, str] = field(default_factory=dict)
    hosts: dict[str, StorageHost] = field(default_factory=dict)
    members: list[StorageHost] = field(default_factory=list)
    gateways: list[Gateway] = field(default_factory=list)
    # Hosts with a killed or suspended process, in the random run.
    victims: set[str] = field(default_factory=set)
    # Waits that exceeded SLOW_SECONDS, for diagnostics.
    slow_waits: list[str] = field(default_factory=list)

    def add_host(self, name: str, *specs: CardSpec, **settings: str) -> StorageHost:
        """Create and start a host without joining it to the cluster."""
        host = self.new_host(name, *specs, **settings)
        host.start_all()
        return host

    def new_host(self, name: str, *specs: CardSpec, **settings: str) -> StorageHost:
        """Create a host without starting it."""
        kind = MonitoredHost if self.monitored else StorageHost
        host = kind.of(self.network.add(name), self.directory / name, *specs, secure=self.secure)
        self.hosts[name] = host
        host.configure(**{**self.intervals.settings(), **self.settings, **settings})
        return host

    def add_first_hosts(self) -> None:
        """Form a cluster of three hosts with one card each."""
        for name, serial in FIRST_CARDS.items():
            self.new_host(name, CardSpec(serial))
        self.start_hosts(self.hosts.values())
        first, *others = self.hosts.values()
        self.create_cluster(first)
        for host in others:
            self.join(host)

    @staticmethod
    def start_hosts(hosts: Iterable[StorageHost]) -> None:
        """Start all stopped processes of these hosts in parallel."""
        wait_for("ready", [program for host in hosts for program in host.spawn_all()])

    def add_gateway(self, name: str) -> Gateway:
        gateway = self.new_gateway(name)
        gateway.start()
        return gateway

    def start_gateways(self) -> None:
        """Start all stopped gateway processes."""
        wait_for(
            DATAPLANE_READY, [program for gateway in self.gateways for program in gateway.spawn_dataplane()]
        )
        for gateway in self.gateways:
            gateway.start()

    def new_gateway(self, name: str, **overrides: Any) -> Gateway:
        """Create a gateway without starting it. `overrides` are keys of gateway.yaml."""
        directory = self.directory / name
        settings: dict[str, Any] = {
            "cluster_hostname": ",".join(host.api for host in self.members),
            "cluster_poll_ms": self.intervals.poll_ms,
            "io_timeout_ms": self.intervals.io_timeout_ms,
            "cluster_security": "mtls" if self.secure else "insecure-loopback",
        }
        if self.secure:
            settings |= self._gateway_certificate(name, directory / "pki")
        gateway = Gateway(self.network.add(name), directory, settings | overrides)
        self.gateways.append(gateway)
        return gateway

    def _gateway_certificate(self, name: str, out: Path) -> dict[str, str]:
        """Issue a gateway certificate and return its gateway.yaml keys."""
        request = ("pki", "issue", "--role", "gateway", "--name", name, "--out", str(out))
        issued = self.request(self.members[0], *request)
        return {f"cluster_{kind}": issued[kind] for kind in ("ca", "cert", "key")}

    def create_cluster(self, host: StorageHost) -> None:
        self.console.cli(host, "create_cluster", "--name", CLUSTER).document()
        self._joined(host)

    def join(self, host: StorageHost) -> None:
        """Add a host to the cluster. It may still be a learner when this returns."""
        self.add_node(host, self.members[0])
        self._joined(host)

    def add_node(self, host: StorageHost, via: StorageHost) -> None:
        """Run `clustercli add_node` on a host, with a new join token if the cluster uses TLS."""
        token: list[str] = []
        if self.secure:
            token = ["--token", self.request(via, "pki", "token")["token"]]
        self.console.cli(host, "add_node", "-n", via.api, *token).document()

    def request(self, host: StorageHost, *arguments: str) -> dict[str, Any]:
        """Run a clustercli command that must succeed, and return its JSON output."""
        return self.console.cli(host, *arguments).document()

    def _joined(self, host: StorageHost) -> None:
        self.members.append(host)
        if isinstance(host, MonitoredHost):
            host.start_prometheus()

    def wait(
        self,
        probe: Callable[[], T | None],
        description: str,
        seconds: float = SETTLE_SECONDS,
        every: float = POLL_SECONDS,
    ) -> T:
        """Poll until `probe` returns a true value. A timeout error includes the state of the cluster."""
        started = time.monotonic()
        try:
            return wait_until(probe, description, seconds, every=every)
        except (AssertionError, WaitTimeoutError) as error:
            error.add_note(self.describe())
            raise
        finally:
            if (elapsed := time.monotonic() - started) > SLOW_SECONDS:
                self.slow_waits.append(f"{elapsed:.1f} s until {description}")

    def get_cluster(self) -> dict[str, Any] | None:
        """Return `get_cluster` from the first host that responds."""
        results = (self.console.get_cluster(host) for host in self.members if running(host.service))
        return next((result for result in results if result is not None), None)

    def leader(self, via: StorageHost | None = None) -> StorageHost:
        """Wait for a leader, according to `via` or any host."""

        def probe() -> StorageHost | None:
            document = self.console.get_cluster(via) if via is not None else self.get_cluster()
            return self.hosts.get(str(document["leader"])) if document else None

        return self.wait(probe, "a leader")

    def wait_health(self, expected: Mapping[str, int], via: StorageHost | None = None) -> dict[str, Any]:
        """Wait until the cards have the expected `health_xdp`, and return that `get_cluster` document."""

        def probe() -> dict[str, Any] | None:
            document = self.console.get_cluster(via) if via is not None else self.get_cluster()
            holds = expected.items() <= health_of(document).items()
            return document if holds else None

        return self.wait(probe, f"health {dict(expected)}")

    def wait_quorum(self, members: int, tolerated_failures: int, via: StorageHost | None = None) -> None:
        """Wait until a fault or its repair has led to this `etcd_quorum`."""
        expected = {"members": members, "tolerated_failures": tolerated_failures}

        def probe() -> bool:
            document = self.console.get_cluster(via) if via is not None else self.get_cluster()
            return document is not None and document["etcd_quorum"] == expected

        self.wait(probe, f"quorum {expected}")

    def wait_in_use(self, serials: set[str], seconds: float = SETTLE_SECONDS) -> None:
        """Wait until every gateway uses exactly these cards."""
        self.wait(lambda: self.all_gateways_use(serials), f"every gateway uses {sorted(serials)}", seconds)

    def all_gateways_use(self, serials: set[str]) -> bool:
        return all(gateway.active_cards() == serials for gateway in self.gateways)

    def wait_same_plan(self) -> str:
        """Wait until the gateways and clustercli agree on a plan fingerprint, and return it."""

        def probe() -> str | None:
            document = self.get_cluster()
            found = {gateway.fingerprint() for gateway in self.gateways}
            return found.pop() if document and found == {document["fingerprint"]} else None

        return self.wait(probe, "one fingerprint everywhere")

    @property
    def serials(self) -> set[str]:
        return {serial for host in self.members for serial in host.specs}

    def monitored_hosts(self) -> list[MonitoredHost]:
        return [host for host in self.members if isinstance(host, MonitoredHost)]

    def heal(self) -> None:
        """Undo every fault and wait for full recovery."""
        self.network.heal()
        self.victims.clear()
        for host in self.hosts.values():
            host.resume()
            host.restore_card_cli()
            host.clock.set(0)
        for gateway in self.gateways:
            gateway.clock.set(0)
        self.start_hosts(self.members)
        for host in self.monitored_hosts():
            host.allow_pings()
            host.start_prometheus()
        self.start_gateways()
        self.wait_healthy()

    def wait_healthy(self) -> None:
        """Wait until the quorum is complete and all gateways use all cards under the same plan."""
        voters = len(self.members) - (1 - len(self.members) % 2)
        self.wait(self._etcd_members_healthy, "every etcd member is healthy")
        self.wait(lambda: self._voters() == voters, f"{voters} voters")
        self.wait(self._all_healthy, f"healthy cards {sorted(self.serials)}")
        self.wait_in_use(self.serials)
        self.wait(lambda: all(map(is_fresh, self.gateways)), "every gateway is fresh")
        self.wait_same_plan()

    def logged(self, name: str, *, after: Mark) -> list[dict[str, Any]]:
        """Return the log events with this name from the services of all members."""
        return [event for host in self.members for event in host.logged(name, after=after)]

    def wait_no_alarms(self) -> None:
        self.wait(lambda: all(self.console.alarms(host) == set() for host in self.members), "no alarms")

    def _etcd_members_healthy(self) -> bool:
        return all(
            (host.data_dir / "member" / "wal").is_dir() and self.console.etcd_healthy(host)
            for host in self.members
        )

    def _voters(self) -> int:
        """Return the number of voters, or -1 if hosts disagree or a member has not started."""
        found = set()
        for host in self.members:
            document = self.console.get_members(host)
            members = document["members"] if document else []
            found.add(sum(not m["learner"] for m in members) if all(m["started"] for m in members) else -1)
        return found.pop() if len(found) == 1 else -1

    def _all_healthy(self) -> bool:
        return health_of(self.get_cluster()) == dict.fromkeys(self.serials, 0)

    def traffic(
        self, *, populate: bool = True, pause_seconds: float = 0.05
    ) -> AbstractContextManager[ClusterTraffic]:
        """Run requests through every gateway. With `populate`, all dialogs are stored first."""
        return run_traffic(self.gateways, populate=populate, pause_seconds=pause_seconds)

    def describe(self) -> str:
        """Summarize the cluster's state for a failure message."""
        lines = [f"clustercli: {json.dumps(self.get_cluster())}"]
        for gateway in self.gateways:
            lines.append(
                f"{gateway.name}: uses {sorted(gateway.active_cards())}, plan {gateway.fingerprint()}"
            )
            lines += [f"    {json.dumps(event)}" for event in gateway.events()[-8:]]
        for host in self.hosts.values():
            lines += [f"{host.name}:", host.service.tail(6) if host.service else "not started"]
        return "\n".join(lines)


@contextmanager
def empty_cluster(
    directory: Path,
    intervals: Intervals = FAST,
    *,
    monitored: bool = False,
    secure: bool = False,
    settings: Mapping[str, str] | None = None,
    etc: Path | None = None,
) -> Iterator[ClusterFixture]:
    """Create a network with only the console. All processes are killed on exit. See `NetHost.etc`."""
    with ExitStack() as stack:
        network = stack.enter_context(host_network(etc))
        console = Console(network.add("operator"))
        stack.callback(console.close)
        cluster = ClusterFixture(network, directory, console, intervals, monitored, secure, settings or {})
        stack.callback(_shut_down, cluster)
        yield cluster


@contextmanager
def three_host_cluster(
    directory: Path,
    intervals: Intervals = FAST,
    *,
    monitored: bool = False,
    secure: bool = False,
    settings: Mapping[str, str] | None = None,
) -> Iterator[ClusterFixture]:
    """Start three storage hosts with one card each, and two gateways.

    `monitored` adds Prometheus and a ping exporter to each host, `secure` enables mutual TLS on the
    control path, and `settings` are passed to awide-cluster.
    """
    with empty_cluster(
        directory, intervals, monitored=monitored, secure=secure, settings=settings
    ) as cluster:
        cluster.add_first_hosts()
        for name in ("gpu-1", "gpu-2"):
            cluster.new_gateway(name)
        cluster.start_gateways()
        cluster.wait_healthy()
        yield cluster


def _shut_down(cluster: ClusterFixture) -> None:
    for gateway in cluster.gateways:
        gateway.close()
    for host in cluster.hosts.values():
        host.kill_all()
