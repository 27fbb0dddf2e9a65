"""docs/cluster/install.md on three storage hosts and a GPU host, with restarts and upgrades under load."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.k8s.capture import capture
from tests.support.k8s.commands import run, wait_for
from tests.support.next_release import version_of
from tests.support.systemd_host import INSTALLER, SystemdHost, systemd_host
from tests.support.systemd_load import Load
from tests.support.systemd_load_main import keys_of, value_of
from tests.support.systemd_upgrades import assert_runs, roll_back, upgrade

ADDRESSES = {
    "storage-1": "192.0.2.10",
    "storage-2": "192.0.2.11",
    "storage-3": "192.0.2.12",
    "gpu-1": "192.0.2.20",
}
BRIDGE = "hosts"
SECRET = "/etc/adp/awide-cluster/card.secret"
GATEWAY_YAML = f"""
cluster_hostname: storage-1,storage-2,storage-3
dhchap_secret_file: {SECRET}
"""


@dataclass(frozen=True)
class Site:
    storage: list[SystemdHost]
    gpu: SystemdHost
    load: Load

    def wait_healthy(self) -> None:
        """Wait for what an operator waits for before the next host, and then for the hits."""

        def cards(host: SystemdHost) -> list[tuple[bool, int]]:
            slots = json.loads(host.shell("clustercli --output json plan || echo '{\"slots\": []}'"))["slots"]
            return [(slot["routable"], slot["health_xdp"]) for slot in slots]

        for host in self.storage:
            host.wait("clustercli --output json alarms | grep -F '\"alarms\": []'")
        wait_for(lambda: cards(self.storage[0]) == [(True, 0)] * 3, "all cards are in service")
        self.load.wait_hits()

    def exposes_blocks(self) -> bool:
        """Return True if the GPU host's link shows the content of blocks that the load reads."""
        with capture(self.gpu.name) as packets:
            self.load.wait_hits()
        return any(value_of(key)[:32] in packets for key in keys_of("kept 0"))


@contextmanager
def network_of(name: str) -> Iterator[str]:
    """Attach a new network namespace to the bridge, and yield it as podman names it."""
    run("ip", "netns", "add", name)
    try:
        run("ip", "link", "add", name, "up", "master", BRIDGE, "type", "veth", "peer", "eth0", "netns", name)
        commands = f"link set lo up\nlink set eth0 up\naddress add {ADDRESSES[name]}/24 dev eth0\n"
        run("ip", "-netns", name, "-batch", "-", stdin=commands)
        yield f"ns:/run/netns/{name}"
    finally:
        run("ip", "netns", "delete", name)


def copy(source: SystemdHost, target: SystemdHost, *paths: str) -> None:
    target.shell("base64 -d | tar -xC /", source.shell(f"tar -c {' '.join(paths)} | base64"))


def install(host: SystemdHost, options: str = "") -> None:
    host.shell(
        f"{INSTALLER} --host {host.name} --address {ADDRESSES[host.name]} {options} --capacity 512M /srv/card"
    )
    host.wait("test -S /run/awide-cluster/admin.sock")


def install_without_options(host: SystemdHost) -> None:
    """Begin as the operator's manual does. The later `install` must correct the address."""
    host.shell(INSTALLER)
    host.wait("test -S /run/awide-cluster/admin.sock")
    for command in ("doctor", "add_node -n storage-2"):
        assert "--address" in host.shell(f"! clustercli {command} 2>&1")


def form_cluster(first: SystemdHost, others: list[SystemdHost], gpu: SystemdHost) -> None:
    with ThreadPoolExecutor(2) as pool:
        gateway = pool.submit(gpu.shell, f"{INSTALLER} --no-start")
        install_without_options(first)
        install(first)
        for host in others:
            host.shell("umask 077 && cat >/root/card.secret", first.shell(f"cat {SECRET}"))
        list(pool.map(lambda host: install(host, "--card-secret /root/card.secret"), others))
        gateway.result()
    first.shell("clustercli create_cluster --name kv-cache")
    for host in others:
        host.shell(f"clustercli add_node -n {first.name} --token {first.shell('clustercli pki token')}")
    for host in (first, *others):
        host.shell("systemctl enable --now awide-prometheus")
    first.shell("clustercli pki issue --role gateway --name gpu-1 --out /etc/akv/gateway")
    copy(first, gpu, "/etc/akv/gateway", SECRET)
    gpu.shell("cat >/etc/akv/gateway.yaml", GATEWAY_YAML)
    gpu.shell("systemctl enable --now akv-serve")
    gpu.wait("grep '^xkv_gateway_storage_groups_active.* 3' /run/akv/status.prom")
    for host in (gpu, first):
        host.wait("[ $(akv status | grep -c '^Card .* used') = 3 ]")


@pytest.fixture(scope="module")
def site(releases: dict[str, Path], log_dir: Path) -> Iterator[Site]:
    names = [f"--add-host={name}:{address}" for name, address in ADDRESSES.items()]
    with ExitStack() as stack:
        run("ip", "link", "add", BRIDGE, "up", "type", "bridge")
        stack.callback(run, "ip", "link", "delete", BRIDGE)
        *storage, gpu = (
            stack.enter_context(
                systemd_host(name, releases, log_dir, names, stack.enter_context(network_of(name)))
            )
            for name in ADDRESSES
        )
        form_cluster(storage[0], storage[1:], gpu)
        site = Site(storage, gpu, Load(gpu))
        site.wait_healthy()
        yield site


def test_every_host_serves_with_least_privilege(site: Site, dist: Path) -> None:
    for host in (*site.storage, site.gpu):
        assert_runs(host, version_of(dist))
    assert not site.gpu.succeeds("systemctl is-active awide-cluster")


def test_blocks_survive_restarts_and_reboots(site: Site) -> None:
    first, second, _ = site.storage
    first.shell("systemctl restart akv-serve awide-cluster")
    site.wait_healthy()
    site.gpu.shell("systemctl restart akv-serve")
    site.wait_healthy()
    for rebooting in ([second], [*site.storage, site.gpu]):
        for host in rebooting:
            host.power_off()
        for host in rebooting:
            host.power_on()
        site.wait_healthy()


def test_upgrade_and_rollback_keep_the_blocks_and_the_old_client(
    site: Site, releases: dict[str, Path]
) -> None:
    for change, release in ((upgrade, "/next"), (roll_back, "/dist")):
        version = version_of(releases[release])
        hosts = [*site.storage, site.gpu]
        for host in hosts if change is upgrade else reversed(hosts):
            if host is site.gpu:
                change(host)
                assert not host.succeeds("systemctl is-active awide-cluster")
            else:
                prometheus = host.show("awide-prometheus", "MainPID")
                output = change(host)
                assert "drain the cards" in output
                assert "without a drain" not in output
                assert host.show("awide-prometheus", "MainPID") != prometheus
            site.wait_healthy()
            assert_runs(host, version)


def test_plain_tcp_is_allowed_and_removed_host_by_host(site: Site) -> None:
    assert not site.exposes_blocks()
    for option, exposed in (("--allow-plain-tcp", True), ("--no-allow-plain-tcp", False)):
        for host in (*site.storage, site.gpu):
            host.shell(f"{INSTALLER} {option} --drain-seconds 5")
            site.wait_healthy()
        assert site.exposes_blocks() == exposed


def test_host_moves_with_one_edit_of_its_address(site: Site) -> None:
    host = site.storage[2]
    old = ADDRESSES[host.name]
    new = "192.0.2.13"
    assert "remove_node" in host.shell(f"! {INSTALLER} --address {new} 2>&1")
    commands = f"address delete {old}/24 dev eth0\naddress add {new}/24 dev eth0\n"
    run("ip", "-netns", host.name, "-batch", "-", stdin=commands)
    host.shell(f"sed -i s/{old}/{new}/ /etc/adp/awide-cluster/awide-cluster.env")
    host.shell("systemctl restart akv-serve awide-cluster akv-card-exporter akv-ping-exporter")
    site.storage[0].wait(f"clustercli --output json cards | grep -F {new}:4420")
    site.wait_healthy()
