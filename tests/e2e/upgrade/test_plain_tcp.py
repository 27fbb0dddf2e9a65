"""The rolling upgrade from f5619578, whose programs speak only plain TCP. `make test-upgrade` builds them."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from akv.cli.local.gateway import GatewayMonitor
from tests.support.netns_cluster.fixture import FIRST_CARDS, REQUIRES_NETNS, ClusterFixture, empty_cluster
from tests.support.netns_cluster.gateway import Gateway
from tests.support.netns_cluster.host import CardSpec, StorageHost
from tests.support.paths import REPO_ROOT
from tests.support.peers import Chat, PeerGroup, PeerServer, peer_group
from tests.support.releases import THIS, Build
from tests.support.softcard import new_secret_file

pytestmark = REQUIRES_NETNS

CAPACITY = "--capacity=256M"
ALLOW_PLAIN_TCP = "--allow-plain-tcp"
PAUSE_SECONDS = 0.05


@pytest.fixture
def old() -> Build:
    last = os.environ.get("AKV_LAST_RELEASE")
    if not last or not Build(REPO_ROOT / last).commit.startswith("f5619578"):
        pytest.skip("AKV_LAST_RELEASE is not a build of f5619578; run make test-upgrade")
    return Build(REPO_ROOT / last)


def protections(gateway: GatewayMonitor) -> list[str]:
    return sorted(path.protection for card in gateway.status().cards for path in card.paths)


def start_peers(group: PeerGroup, build: Build) -> None:
    for server in group.servers:
        server.launcher = build.launcher
    group.start(CAPACITY)


def restart_peer(group: PeerGroup, server: PeerServer, *options: str) -> None:
    server.stop()
    server.launcher = THIS.launcher
    server.start(*group.options, *options)


@contextmanager
def peer_traffic(servers: Sequence[PeerServer]) -> Iterator[None]:
    """Store chats on each server and read them on all servers. A wrong block fails the test."""
    stopping = threading.Event()

    def run() -> int:
        hits = 0
        with ExitStack() as stack:
            clients = [stack.enter_context(server.connect("traffic")) for server in servers]
            while not stopping.wait(PAUSE_SECONDS):
                for writer in clients:
                    chat = Chat(blocks=1, block_bytes=4096)
                    chat.store(writer)
                    hits += sum(chat.restore(reader) for reader in clients)
        return hits

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            stopping.set()
        assert running.result() > 0


def test_peers_upgrade_and_then_require_tls(short_path: Path, old: Build) -> None:
    with peer_group(short_path, 3) as group:
        start_peers(group, old)
        chats: list[Chat] = []

        def assert_all_share() -> None:
            """Store a chat on each server, and read the chats of all stages on all servers."""
            group.wait_connected()
            chats.extend(server.store() for server in group.servers)
            for server in group.servers:
                for chat in chats:
                    server.wait_restored(chat)

        with peer_traffic(group.servers):
            assert_all_share()
            for options in ([ALLOW_PLAIN_TCP], []):
                for server in group.servers:
                    restart_peer(group, server, *options)
                    assert_all_share()
                remote = "none" if options else "tls"
                for server in group.servers:
                    with closing(GatewayMonitor(server.directory)) as gateway:
                        assert protections(gateway) == sorted(["same-host", remote, remote])


def test_peer_upgrade_and_no_setting_costs_only_misses(short_path: Path, old: Build) -> None:
    with peer_group(short_path, 2) as group:
        upgraded, other = group.servers
        start_peers(group, old)
        own = upgraded.store()
        remote = other.store()

        restart_peer(group, upgraded)
        alarm = upgraded.wait_alarm("card-unreachable")
        assert "tls-failed" in alarm["text"]
        assert ALLOW_PLAIN_TCP in alarm["remedy"]
        other.wait_peers({upgraded: "card-unreachable"})
        assert upgraded.restore(remote) == other.restore(own) == 0
        upgraded.wait_restored(own)
        other.wait_restored(remote)

        restart_peer(group, upgraded, ALLOW_PLAIN_TCP)
        group.wait_connected()
        upgraded.wait_restored(remote)
        other.wait_restored(own)


def start_cluster(cluster: ClusterFixture, build: Build, secret: str) -> None:
    for name, serial in FIRST_CARDS.items():
        host = cluster.new_host(name, CardSpec(serial))
        host.launcher = build.launcher
        host.card_options = [f"--dhchap-secret-file={secret}"]
    cluster.start_hosts(cluster.hosts.values())
    first, *others = cluster.hosts.values()
    cluster.create_cluster(first)
    for host in others:
        cluster.join(host)
    for name in ("gpu-1", "gpu-2"):
        cluster.new_gateway(name, dhchap_secret_file=secret).launcher = build.launcher
    cluster.start_gateways()
    cluster.wait_healthy()


def restart_host(cluster: ClusterFixture, host: StorageHost | Gateway, *, allow_plain_tcp: bool) -> None:
    """Restart all programs of a host from this build, and wait until all gateways use all cards."""
    host.launcher = THIS.launcher
    if isinstance(host, Gateway):
        host.restart(allow_plain_tcp=allow_plain_tcp)
    else:
        for program in host.processes():
            program.stop()
        settings = {**cluster.intervals.settings(), **cluster.settings}
        host.configure(**settings, AWC_ALLOW_PLAIN_TCP=str(int(allow_plain_tcp)))
        host.card_options = [f"--dhchap-secret-file={settings['AWC_DHCHAP_SECRET_FILE']}"]
        host.card_options += [ALLOW_PLAIN_TCP] if allow_plain_tcp else []
        host.start_all()
    cluster.wait_healthy()


def test_cluster_upgrade_and_then_require_tls(short_path: Path, old: Build) -> None:
    secret = str(new_secret_file(short_path))
    with empty_cluster(short_path, settings={"AWC_DHCHAP_SECRET_FILE": secret}) as cluster:
        start_cluster(cluster, old, secret)
        assert protections(cluster.gateways[0]) == [""] * 3, "the old programs report no protection"
        first, *others = cluster.members
        # In this order, each kind of gateway meets each kind of card.
        hosts: list[StorageHost | Gateway] = [first, cluster.gateways[0], *others, cluster.gateways[1]]
        with cluster.traffic() as traffic:
            for allow_plain_tcp in (True, False):
                for host in hosts:
                    restart_host(cluster, host, allow_plain_tcp=allow_plain_tcp)
                    traffic.wait_connected()
                    traffic.assert_all_hits()
                for gateway in cluster.gateways:
                    assert protections(gateway) == ["none" if allow_plain_tcp else "tls"] * 3
        cluster.wait_no_alarms()
