"""The gateways' reports are lost with the leader, and unknown until the next one has them all."""

from __future__ import annotations

import json
from typing import Any

from akv.cli.local.cluster import LocalCluster
from akv.cli.local.host import LocalHost
from tests.support.cli import run_cli
from tests.support.procs import wait_until

SETTINGS = {"cluster_etcd_timeout_ms": 2000, "thread_pool_size": 1}


def query(host: LocalHost, *arguments: str) -> Any:
    """Return the command's JSON output, or None if it fails, as it may during an election."""
    outcome = run_cli("--host", host.endpoint, "--output", "json", *arguments)
    return json.loads(outcome.stdout) if outcome.returncode == 0 else None


def wait_confirmed(host: LocalHost, serial: str) -> dict[str, Any]:
    """Return the first progress of the drain that is not unknown."""

    def known() -> dict[str, Any] | None:
        drain = query(host, "cards", "drain", serial)
        return drain if drain is not None and drain["gateways"] is not None else None

    return wait_until(known, f"{host.name} to know the gateways", every=1.0)


def test_reports_are_unknown_after_a_failover_and_then_complete() -> None:
    with (
        LocalCluster(cards=3, hosts=3, gateways=2, settings=SETTINGS) as cluster,
        cluster.gateways[0].connect("chat"),
        cluster.gateways[1].connect("chat"),
    ):
        # The first host is usually both the leader and the host that the gateways report to.
        name = wait_until(lambda: cluster.hosts[0].get_cluster().leader, "a leader")
        leader = next(host for host in cluster.hosts if host.name == name)
        survivors = [host for host in cluster.hosts if host is not leader]
        serial = cluster.cards[0].serial
        wait_until(lambda: wait_confirmed(survivors[0], serial)["gateways"] == 2, "both gateways to drain")

        leader.service.kill()
        listing = wait_until(lambda: query(survivors[0], "namespace", "list"), "a survivor to answer")
        assert listing["gateways_unknown"]
        assert listing["status"]["gateways_unknown"]
        assert all(namespace["gateways"] is None for namespace in listing["namespaces"])

        for host in survivors:
            drain = wait_confirmed(host, serial)
            assert (drain["gateways"], drain["gateways_behind"]) == (2, 0)
            listing = query(host, "namespace", "list")
            assert not listing["status"]["gateways_unknown"]
            assert [(row["name"], row["gateways"]) for row in listing["namespaces"]] == [("chat", 2)]
