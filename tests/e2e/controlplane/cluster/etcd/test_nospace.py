"""Recovery from etcd's NOSPACE alarm."""

from __future__ import annotations

import asyncio
import re
import shutil
from functools import partial
from pathlib import Path
from uuid import uuid4

from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import OutcomeUnknown, StoreUnavailable
from controlplane.security.credentials import CredentialFiles
from controlplane.security.tls import ReloadingCredentials
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli
from tests.support.cluster_hosts import (
    ClusterHost,
    card,
    cli_json,
    cluster_hosts,
    get_alarms,
    join_all,
    wait_voters,
)
from tests.support.procs import START, mark_logs, wait_until
from tests.support.runbook import follow_runbook

QUOTA = 2 << 20


async def overwrite(client: EtcdClient, key: bytes, times: int = 200) -> None:
    for _ in range(times):
        await client.txn([], [kv.put(key, b"x" * 100_000)])


def test_service_recovers_and_records_an_event(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    quota = {"AWC_ETCD_QUOTA_BYTES": str(QUOTA)}
    with cluster_hosts(tmp_path, loopback_net, 1, secure=True, **quota) as (host,):
        cli_json(host, "create_cluster", "--name", "kv-cache")
        mark = mark_logs()
        asyncio.run(fill(host))
        host.running.wait_event("etcd is out of space", after=mark)
        host.running.wait_event("etcd alarm disarmed", after=mark)
        logged = wait_until(
            lambda: [e for e in cli_json(host, "events")["events"] if "out of space" in e["text"]],
            "the event",
            30.0,
        )
        assert logged[0]["kind"] == "alarm"


def test_recovery_in_every_membership_state(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    quota = 16 << 20
    with cluster_hosts(tmp_path, loopback_net, 3, AWC_ETCD_QUOTA_BYTES=str(quota)) as (first, second, third):

        def wait_recovered(*running: ClusterHost) -> None:
            def recovered() -> bool:
                try:
                    statuses = [host.etcd.call("maintenance/status") for host in running]
                except OSError:
                    return False
                caught_up = len({status["header"]["revision"] for status in statuses}) == 1
                return caught_up and all(int(s["dbSize"]) < quota and not s.get("errors") for s in statuses)

            wait_until(recovered, "every member is below the quota and has no alarm", 180, every=0.3)

        # With a learner.
        join_all([first, second])
        asyncio.run(fill(first))
        wait_recovered(first, second)
        # During a join. The new member replays the log that filled the others.
        cli_json(third, "add_node", "-n", first.api)
        wait_voters(first, 3, 180)
        wait_recovered(first, second, third)
        # With a dead voter, and then during its replacement.
        third.running.kill()
        shutil.rmtree(third.data_dir)
        asyncio.run(fill(first))
        third.start()
        third.running.wait_event("etcd member running", 180, after=START)
        wait_voters(first, 3, 180)
        wait_recovered(first, second, third)
        # Only a registered card can go missing, and the alarms may have delayed its registration.
        wait_until(lambda: "L0P3" in run_cli("--host", first.api, "plan").stdout, "its card", 180, every=0.3)
        third.set_cards(card(7))
        wait_until(lambda: ("card-missing", "L0P3") in get_alarms(first), "writes work", 180, every=0.3)


def test_every_view_shows_a_lasting_alarm(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with (
        cluster_hosts(tmp_path, loopback_net, 1, secure=True, AWC_ETCD_QUOTA_BYTES=str(QUOTA)) as (host,),
        follow_runbook("Free space in etcd", {"storage-1": host}, tmp_path) as runbook,
    ):
        cli = partial(run_cli, "--host", host.cli_target, "--output=table")
        host.start_exporter()
        assert re.search(r"exporter +skipped", cli("doctor").stdout), "it is waiting for a certificate"
        cli_json(host, "create_cluster", "--name", "kv-cache")
        wait_until(lambda: "0 healthy" in cli("get_cluster").stdout, "a healthy card", 60, every=0.3)

        mark = mark_logs()

        def is_full() -> bool:
            asyncio.run(fill(host, distinct_keys=True))
            return any(
                "live data" in e["reason"] for e in host.running.events("etcd alarm not cleared", after=mark)
            )

        wait_until(is_full, "live data fills the quota", 120, every=0.5)
        host.set_cards(card(1, "stopped"))
        for view in ("get_cluster", "get_members", "cards", "plan", "events", "fleet nodes", "pki show"):
            shown = cli(*view.split())
            assert re.search(r"CRITICAL etcd-nospace.*STALE \(\d+ s old\)", shown.stderr, re.DOTALL), view
            assert "0 healthy" not in shown.stdout
            assert cli_json(host, *view.split())["status"]["stale"]
        assert re.search(r"alarm-etcd-nospace +failed.*not ready", cli("doctor").stdout, re.DOTALL)

        variables = {"ADDRESS": host.address, "PKI": host.pki_dir, "PREFIX": "/junk/"}
        assert "etcd-nospace" in runbook.step(code=1)
        assert "junk" in runbook.step(variables)
        runbook.step(variables)
        wait_until(lambda: get_alarms(host) == {("card-sick", "L0P1")}, "health is current", 180, every=0.3)
        wait_until(lambda: "etcd was out of space" in cli("events").stdout, "the event", every=0.3)
        assert "etcd was out of space" in runbook.step()


async def fill(host: ClusterHost, *, distinct_keys: bool = False) -> None:
    """Write until etcd is out of space. The service may recover concurrently."""
    credentials = ReloadingCredentials(CredentialFiles.in_directory(host.pki_dir)) if host.secure else None
    async with EtcdClient([f"{host.address}:2379"], call_seconds=5.0, credentials=credentials) as client:
        async with asyncio.timeout(120):
            while True:
                try:
                    await overwrite(client, b"/junk/" + (uuid4().hex.encode() if distinct_keys else b""), 1)
                except (StoreUnavailable, OutcomeUnknown) as error:
                    if "space exceeded" in str(error):
                        return
