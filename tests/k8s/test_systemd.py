"""docs/deploy/install.md on a host booted with systemd, from the installer to a cache hit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import image, run, succeeds, wait_for

SHELL = ("podman", "exec", "--interactive", "systemd-host", "bash", "-euc")
INSTALLER = "/deploy/install-awide-cluster.sh"
INSTALL = f"{INSTALLER} --host storage-1 --from /wheels/akv-*.whl --capacity 64M /srv/card"
CLUSTER_UNITS = ("akv-serve", "awide-cluster", "akv-card-exporter", "akv-ping-exporter", "awide-prometheus")
GATEWAY_UNITS = ("akv-control@main", "akv-dataplane@main")
GATEWAY_YAML = """
cluster_hostname: 127.0.0.1
cluster_ca: /etc/adp/gateway/main/ca.pem
cluster_cert: /etc/adp/gateway/main/cert.pem
cluster_key: /etc/adp/gateway/main/key.pem
client_socket_group: inference
dhchap_secret_file: /etc/adp/awide-cluster/card.secret
state_dir: /var/lib/akv
"""


def shell(command: str, stdin: str = "") -> str:
    return run(*SHELL, command, stdin=stdin).strip()


def wait_command(command: str) -> None:
    wait_for(lambda: succeeds(*SHELL, command), command)


def show(unit: str, name: str) -> str:
    return shell(f"systemctl show --value --property {name} {unit}")


def wait_client(assertion: str) -> None:
    script = f'from akv_client import *; client = connect(namespace="test"); assert {assertion}'
    wait_command(f"runuser -u nobody -g inference -- /opt/awide/venv/bin/python -c '{script}'")


def wait_hit() -> None:
    wait_client('client.get(["key"], [value := bytearray(5)]) == [(Status.OK, 5)] and value == b"value"')


@pytest.fixture(scope="module", autouse=True)
def host(sandbox: None, log_dir: Path) -> Iterator[None]:
    # systemd needs SYS_ADMIN to apply the units' file system restrictions, and nsenter the next two.
    options = ("--systemd=always", "--cap-add=SYS_ADMIN,SYS_CHROOT,SYS_PTRACE,NET_RAW", "--network=none")
    run("podman", "run", "--detach", "--name=systemd-host", *options, image("systemd"))
    try:
        wait_command("systemctl is-active multi-user.target")
        shell(INSTALL)
        wait_command("test -S /run/awide-cluster/admin.sock")
        shell("clustercli create_cluster --name kv-cache")
        wait_command("test -f /srv/docker/awide/monitoring/prometheus.yml")
        shell("systemctl enable --now awide-prometheus")
        shell("clustercli pki issue --role gateway --name gpu-1 --out /etc/adp/gateway/main")
        shell("groupadd inference")
        shell("cat >/etc/adp/gateway/main.yaml", GATEWAY_YAML)
        shell("systemctl enable --now akv-control@main")
        wait_client('client.put(["key"], [b"value"]) == [Status.OK]')
        yield
    finally:
        (log_dir / "journal.log").write_text(shell("journalctl --no-pager"))
        run("podman", "rm", "--force", "--time=0", "systemd-host")


def test_units_serve_a_hit_and_report_the_card_healthy() -> None:
    def health() -> list[int]:
        [host] = json.loads(shell("clustercli --output json get_cluster"))["hosts"]
        return [card["health_xdp"] for card in host["cards"]]

    wait_hit()
    wait_for(lambda: health() == [0], "Prometheus reports the card as healthy")
    for unit in (*CLUSTER_UNITS, *GATEWAY_UNITS):
        assert (show(unit, "ActiveState"), show(unit, "NRestarts")) == ("active", "0"), unit


@pytest.mark.parametrize("unit", ["akv-card-exporter", "akv-ping-exporter"])
def test_exporter_can_read_no_secret_but_its_own(unit: str) -> None:
    pid = show(unit, "MainPID")
    user = shell(f"stat --format %u /proc/{pid}")
    enter = f"nsenter --target {pid} --mount setpriv --reuid {user} --regid awide --clear-groups"
    shell(f"{enter} test -r /var/lib/awide-exporter/key.pem")
    for path in (
        "/var/lib/awide-cluster/pki/ca.key",
        "/var/lib/awide-cluster/pki/key.pem",
        "/var/lib/etcd",
        "/etc/adp/awide-cluster/card.secret",
        "/run/awide-cluster/admin.sock",
    ):
        shell(f"test -e {path} && {enter} test ! -r {path}")


def test_second_installation_restarts_nothing() -> None:
    pid = show("awide-cluster", "MainPID")
    assert "nothing to do" in shell(INSTALL)
    assert show("awide-cluster", "MainPID") == pid


@pytest.mark.parametrize("unit", GATEWAY_UNITS)
def test_reload_keeps_the_process(unit: str) -> None:
    pid = show(unit, "MainPID")
    shell(f"systemctl reload {unit}")
    wait_command(f"journalctl --unit {unit} | grep 'Configuration reloaded'")
    assert show(unit, "MainPID") == pid


@pytest.mark.parametrize("unit", ["awide-cluster", *GATEWAY_UNITS])
def test_killed_unit_is_restarted(unit: str) -> None:
    shell(f"kill -KILL {show(unit, 'MainPID')}")
    wait_for(lambda: (show(unit, "NRestarts"), show(unit, "ActiveState")) == ("1", "active"), "a restart")
    wait_command("clustercli get_cluster")
    wait_hit()


@pytest.mark.parametrize("unit", GATEWAY_UNITS)
def test_reload_during_startup_leaves_the_unit_running(unit: str) -> None:
    # The reload command itself may fail if it kills the process.
    shell(f"systemctl restart {unit}; systemctl reload {unit} || true")
    main = f"$(systemctl show --value --property MainPID {unit})"
    # The dataplane is a child of akv-supervisor.
    status = f"$(printf '/proc/%s/status ' {main} $(cat /proc/{main}/task/*/children))"
    wait_command(f"grep '^SigCgt:.*[13579bdf]$' {status}")  # The lowest bit is SIGHUP's handler.
    wait_hit()


def test_agent_joins_the_cluster() -> None:
    shell("clustercli pki issue --role agent --name node-1 --out /etc/akv/agent")
    shell("sed -i '/^node_id:/s/:.*/: node-1/; /^cluster_hostname:/s/:.*/: 127.0.0.1/' /etc/akv/agent.yaml")
    shell("systemctl enable --now akv-shards akv-agent")
    wait_command("clustercli node node-1")


def test_installer_switches_the_host_to_a_witness() -> None:
    shell("sed -i s/^AWC_WITNESS=0/AWC_WITNESS=1/ /etc/adp/awide-cluster/awide-cluster.env")
    shell(f"{INSTALLER} --from /wheels/akv-*.whl")
    assert show("akv-card-exporter", "ActiveState") == "inactive"
    wait_command("systemctl is-active akv-witness-exporter && : </dev/tcp/127.0.0.1/7891")


def test_uninstall_leaves_no_units_or_data() -> None:
    shell(f"{INSTALLER} uninstall --purge")
    assert shell("systemctl list-units --no-legend 'akv-*' 'awide-*'") == ""
    assert shell("find /etc/systemd /opt /var/lib -name 'akv-*' -o -name 'awide*' -o -name etcd") == ""
