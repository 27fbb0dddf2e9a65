"""`clustercli doctor` against real hosts."""

from __future__ import annotations

import json
import os
import signal
import socket
from functools import partial
from pathlib import Path
from typing import Any

from controlplane.cluster.doctor.docker_check import check_docker
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    ClusterHost,
    card,
    cards_of,
    cli_json,
    cluster_hosts,
    get_alarms,
    get_cluster,
    join_all,
)
from tests.support.procs import suspend, wait_until
from tests.support.softcard import Card


def report(host: ClusterHost, *arguments: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Run doctor and return its exit code and its checks by name."""
    outcome = run_cli("--host", host.api, "--output", "json", "doctor", *arguments)
    assert outcome.stdout, outcome.stderr
    document: dict[str, Any] = json.loads(outcome.stdout)
    checks = {check["name"]: check for check in document["checks"]}
    assert document["failed"] == sum(check["result"] == "failed" for check in checks.values())
    assert outcome.returncode == int(document["failed"] > 0)
    assert all(check["remedy"] for check in checks.values() if check["result"] in {"failed", "warning"})
    return outcome.returncode, checks


def listing(softcard: Card, serial: str) -> dict[str, Any]:
    address = {"transport": "tcp", "traddr": softcard.address[0], "trsvcid": str(softcard.address[1])}
    return card(1) | {"serial": serial, "nqn": softcard.nqn, "addresses": [address]}


def test_checks_before_joining(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with (
        Card(tmp_path / "cards", loopback_net.host(11), serial="L0P1") as softcard,
        cluster_hosts(tmp_path / "hosts", loopback_net, 2, AWC_DATA_ADDRESSES="127.0.0.1") as (first, second),
    ):
        first.set_cards()
        cli_json(first, "create_cluster", "--name", "kv-cache")
        second.set_cards(listing(softcard, "L0P1"))
        second.start_exporter()

        code, checks = report(second, "-n", first.api)
        # A busy machine may fail the disk latency check.
        failed = {name for name, check in checks.items() if check["result"] == "failed"}
        assert failed <= {"disk-latency"}, checks
        for name in ("port-2379", "port-2380", "exporter", "etcd-binary", "card-cli", "serial-xdp1"):
            assert checks[name]["result"] == "ok", checks[name]
        for name in ("cluster", "identity", "from-host-1", "clock-host-1"):
            assert checks[name]["result"] == "ok", checks[name]
        assert first.api not in checks["to-host-1"]["text"], "the API is reachable"
        assert "127.0.0.1 " not in checks["to-host-1"]["text"], "data addresses are not probed"
        assert checks["names-host-1"]["result"] == "warning", "test host names are not in DNS"
        assert checks["disk-latency"]["result"] in {"ok", "warning", "failed"}
        for port in (5000, 2379, 2380, 7891):
            assert f"{second.address}:{port}" in checks["from-host-1"]["text"]

        second.set_cards(listing(softcard, "HW-1"))
        with socket.create_server((second.address, 2380)):
            code, checks = report(second)
        assert code == 1
        assert checks["port-2380"]["result"] == "failed"
        assert checks["serial-xdp1"]["result"] == "failed"
        assert "AWC_XDP_SERIALS=xdp1:L0P1" in checks["serial-xdp1"]["remedy"]
        assert checks["cluster"]["result"] == "skipped"

        # With its backlog full, the port drops new connections as a firewall would.
        peer = (second.address, 2380)
        with socket.create_server(peer, backlog=0), socket.create_connection(peer, timeout=10):
            code, checks = report(second, "-n", first.api)
        assert code == 1
        assert checks["from-host-1"]["result"] == "failed"
        assert f"host-1 cannot reach {second.address}:2380" in checks["from-host-1"]["text"]
        assert "open these ports to host-1" in checks["from-host-1"]["remedy"]

        second.set_cli("exit 3")
        code, checks = report(second, "-n", f"{loopback_net.host(9)}:5000")
        assert code == 1
        assert checks["card-cli"]["result"] == checks["cluster"]["result"] == "failed"


def test_member_checks_and_duplicate_card_detection(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with cluster_hosts(tmp_path, loopback_net, 2) as (first, second):
        cli_json(first, "create_cluster", "--name", "kv-cache")
        wait_until(lambda: cards_of(get_cluster(first)), "its card is registered", every=0.1)
        code, checks = report(first)
        assert checks["etcd-ports"]["result"] == "skipped"
        assert checks["exporter"]["result"] == "warning"
        second.set_cards(card(1) | {"id": "xdp7", "nqn": "nqn.2026-01.test:other"})
        code, checks = report(second, "-n", first.api)
        assert code == 1
        assert "share a serial or an NQN" in checks["duplicate-xdp7"]["text"]
        outcome = run_cli("--host", second.api, "doctor", "-n", first.api)
        assert outcome.returncode == 1
        for word in ("duplicate-xdp7", "fix", "not ready"):
            assert word in outcome.stdout


def test_hung_peer_is_an_alarm_and_the_checks_still_run(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    alarm = ("service-unreachable", "host-1")
    with cluster_hosts(tmp_path, loopback_net, 2) as (first, second):
        join_all([first, second])
        suspend(first.running.pid)  # its etcd keeps running
        wait_until(lambda: alarm in get_alarms(second), "the alarm")
        _, checks = report(second)
        assert (checks["cluster"]["result"], checks["from-host-1"]["result"]) == ("ok", "warning")
        os.kill(first.running.pid, signal.SIGCONT)
        wait_until(lambda: alarm not in get_alarms(second), "the alarm clears")


def test_host_whose_own_member_is_down_is_not_ready(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with cluster_hosts(tmp_path, loopback_net, 2) as (first, second):
        join_all([first, second])
        suspend(second.etcd_pid())  # Its ports still accept connections.
        for host, result in ((first, "warning"), (second, "failed")):
            check = wait_until(partial(member_down_check, host), f"{host.name} reports the alarm")
            assert check["result"] == result


def member_down_check(host: ClusterHost) -> dict[str, str] | None:
    return report(host)[1].get("alarm-member-down")


def test_docker_check_without_a_daemon(tmp_path: Path) -> None:
    unreachable = check_docker(tmp_path / "no.sock", "etcd:v3.5.30")
    assert unreachable.result == "failed"
    assert "AWC_ETCD_RUNNER=process" in unreachable.remedy
