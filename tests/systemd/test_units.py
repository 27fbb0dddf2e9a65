"""docs/cluster/install.md on a host booted with systemd, from the installer to a cache hit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import wait_for
from tests.support.privileges import unit_processes
from tests.support.systemd_host import INSTALLER, PYTHON, SystemdHost, systemd_host

INSTALL = f"{INSTALLER} --host storage-1 --capacity 64M /srv/card"
CLUSTER_UNITS = ("akv-serve", "awide-cluster", "akv-card-exporter", "akv-ping-exporter", "awide-prometheus")
SETTINGS = "/etc/akv/gateway.yaml"


def wait_client(host: SystemdHost, assertion: str) -> None:
    script = f'from akv_client import *; client = connect(namespace="test"); assert {assertion}'
    host.wait(f"runuser -u nobody -g inference -- {PYTHON} -c '{script}'")


def wait_hit(host: SystemdHost) -> None:
    wait_client(
        host, 'client.get(["key"], [value := bytearray(5)]) == [(Status.OK, 5)] and value == b"value"'
    )


@pytest.fixture(scope="module")
def host(dist: Path, log_dir: Path) -> Iterator[SystemdHost]:
    with systemd_host("units", {"/dist": dist}, log_dir) as host:
        host.shell(INSTALL)
        host.wait("test -S /run/awide-cluster/admin.sock")
        host.shell("clustercli create_cluster --name kv-cache")
        host.wait("test -f /srv/docker/awide/monitoring/prometheus.yml")
        host.shell("systemctl enable --now awide-prometheus")
        host.shell("clustercli pki issue --role gateway --name gpu-1 --out /etc/akv/gateway")
        host.shell(f"cat >{SETTINGS}", "cluster_hostname: 127.0.0.1\n")
        mark = host.mark_journal()
        host.shell("systemctl reload akv-serve")
        advice = "dhchap_secret_file: /etc/adp/awide-cluster/card.secret"
        host.wait_journal("akv-serve", advice, after=mark)
        host.shell(f"echo '{advice}' >>{SETTINGS}; systemctl reload akv-serve")
        wait_client(host, 'client.put(["key"], [b"value"]) == [Status.OK]')
        yield host


def test_units_serve_a_hit_and_report_the_card_healthy(host: SystemdHost) -> None:
    def health() -> list[int]:
        [member] = json.loads(host.shell("clustercli --output json get_cluster"))["hosts"]
        return [card["health_xdp"] for card in member["cards"]]

    wait_hit(host)
    wait_for(lambda: health() == [0], "Prometheus reports the card as healthy")
    for unit in CLUSTER_UNITS:
        assert (host.show(unit, "ActiveState"), host.show(unit, "NRestarts")) == ("active", "0"), unit


@pytest.mark.parametrize("unit", ["akv-card-exporter", "akv-ping-exporter"])
def test_exporter_can_read_no_secret_but_its_own(host: SystemdHost, unit: str) -> None:
    """Threat model: an exporter cannot read the keys of the CA, the host or the cards, or etcd's data."""
    pid = host.show(unit, "MainPID")
    user = host.shell(f"stat --format %u /proc/{pid}")
    enter = f"nsenter --target {pid} --mount setpriv --reuid {user} --regid awide --clear-groups"
    host.shell(f"{enter} test -r /var/lib/awide-exporter/key.pem")
    for path in (
        "/var/lib/awide-cluster/pki/ca.key",
        "/var/lib/awide-cluster/pki/key.pem",
        "/var/lib/etcd",
        "/etc/adp/awide-cluster/card.secret",
        "/run/awide-cluster/admin.sock",
    ):
        host.shell(f"test -e {path} && {enter} test ! -r {path}")


def test_second_installation_restarts_nothing(host: SystemdHost) -> None:
    pid = host.show("awide-cluster", "MainPID")
    assert "nothing to do" in host.shell(INSTALL)
    assert host.show("awide-cluster", "MainPID") == pid


def test_reload_restarts_only_what_a_setting_needs(host: SystemdHost) -> None:
    def pid_of(command: str) -> int:
        [pid] = [process.pid for process in unit_processes(host.shell) if command in process.command]
        return pid

    card = pid_of("akv-softcard serve")
    dataplane = pid_of("-m dataplane")
    mark = host.mark_journal()
    host.shell(f"echo 'log_level: debug' >>{SETTINGS}; systemctl reload akv-serve")
    host.wait_journal("akv-serve", "Configuration reloaded.*akv-dataplane", after=mark)
    assert pid_of("-m dataplane") == dataplane

    assert not host.succeeds(f"echo 'hugepages_size: {1 << 47}' >>{SETTINGS}; systemctl reload akv-serve")
    host.shell(f"sed -i '$d' {SETTINGS}")
    assert not host.succeeds(f"echo 'port: none' >>{SETTINGS}; systemctl reload akv-serve")
    assert pid_of("-m dataplane") == dataplane

    host.shell(f"sed -i '$d' {SETTINGS}; echo 'port: 5557' >>{SETTINGS}; systemctl reload akv-serve")
    host.wait(": </dev/tcp/127.0.0.1/5557")
    wait_hit(host)
    assert pid_of("akv-softcard serve") == card


@pytest.mark.parametrize("unit", ["awide-cluster", "akv-serve"])
def test_killed_unit_is_restarted(host: SystemdHost, unit: str) -> None:
    host.shell(f"kill -KILL {host.show(unit, 'MainPID')}")
    wait_for(
        lambda: (host.show(unit, "NRestarts"), host.show(unit, "ActiveState")) == ("1", "active"), "a restart"
    )
    host.wait("clustercli get_cluster")
    wait_hit(host)


def test_reload_during_startup_leaves_the_unit_running(host: SystemdHost) -> None:
    host.shell("systemctl stop akv-serve; systemctl start --no-block akv-serve; systemctl reload akv-serve")
    wait_hit(host)
    assert host.show("akv-serve", "NRestarts") == "0"


@pytest.mark.parametrize("mistake", ["no_such_setting: 1", "core_list: 4000-4001"])
def test_cards_start_beside_a_broken_gateway(host: SystemdHost, mistake: str) -> None:
    mark = host.mark_journal()
    host.shell(f"echo '{mistake}' >>{SETTINGS}; systemctl restart akv-serve")
    host.shell("akv-softcard ctl --id xdp0 stats")
    host.wait_journal("akv-serve", mistake.partition(":")[0], after=mark)
    host.shell(f"sed -i '$d' {SETTINGS}; systemctl reload akv-serve")
    wait_hit(host)


@pytest.mark.parametrize(
    ("file", "damage"),
    [
        ("/var/lib/akv/drives.json", "1d"),
        ("/etc/adp/awide-cluster/awide-cluster.env", "s/127.0.0.1/192.0.2.9/"),
    ],
    ids=["corrupt list of drives", "foreign address"],
)
def test_gateway_starts_beside_broken_cards_and_without_its_cluster(
    host: SystemdHost, file: str, damage: str
) -> None:
    host.shell(f"systemctl stop awide-cluster; sed -i.good {damage} {file}; systemctl restart akv-serve")
    assert not host.succeeds("akv-softcard ctl --id xdp0 stats")
    host.wait("grep '^xkv_gateway_dataplane_up 1' /run/akv/status.prom && test -S /run/akv/gateway.sock")
    host.shell(f"mv {file}.good {file}; systemctl restart awide-cluster akv-serve")
    wait_hit(host)
    host.wait("clustercli get_cluster")


def test_agent_joins_the_cluster(host: SystemdHost) -> None:
    host.shell("clustercli pki issue --role agent --name node-1 --out /etc/akv/agent")
    host.shell(
        "sed -i '/^node_id:/s/:.*/: node-1/; /^cluster_hostname:/s/:.*/: 127.0.0.1/' /etc/akv/agent.yaml"
    )
    host.shell("systemctl enable --now akv-shards akv-agent")
    host.wait("clustercli fleet nodes show node-1")


def test_installer_switches_the_host_to_a_witness(host: SystemdHost) -> None:
    host.shell("sed -i s/^AWC_WITNESS=0/AWC_WITNESS=1/ /etc/adp/awide-cluster/awide-cluster.env")
    host.shell(INSTALLER)
    assert host.show("akv-card-exporter", "ActiveState") == "inactive"
    host.wait("systemctl is-active akv-witness-exporter && : </dev/tcp/127.0.0.1/7891")


def test_uninstall_leaves_no_units_or_data(host: SystemdHost) -> None:
    host.shell(f"{INSTALLER} uninstall --purge")
    assert host.shell("systemctl list-units --no-legend 'akv-*' 'awide-*'") == ""
    assert host.shell("find /etc/systemd /opt /var/lib -name 'akv-*' -o -name 'awide*' -o -name etcd") == ""
