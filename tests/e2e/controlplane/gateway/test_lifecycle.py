"""Probes, signals and restarts of a gateway's two processes."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
import yaml
from akv_client import Status

from akv.cli.local import LocalCluster
from akv.cli.local.gateway import LocalGateway
from akv.cli.local.process import suspend
from tests.support.addresses import LoopbackNet
from tests.support.blocks import assert_round_trip, count_hits, store_blocks
from tests.support.dataplane import Dataplane, TestCard
from tests.support.engine_log import LogMark
from tests.support.kubelet import mount_secret, probe
from tests.support.procs import mark_logs, wait_until
from tests.support.softcard import Card

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT, WAIT_ALL = 17, 0x4206, 0x4207, 0x40000000


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=2, hosts=1, http=True, settings={"lookup_timeout_ms": 4000}) as cluster:
        yield cluster


def probes(gateway: LocalGateway) -> set[int | None]:
    addresses = (gateway.settings["metrics"], gateway.settings["dataplane_probes"])
    return {probe(address, path) for address in addresses for path in ("/livez", "/readyz")}


def wait_metric(cluster: LocalCluster, name: str, value: int, label: str = "") -> None:
    key = (f"xkv_gateway_{name}", label)
    cluster.wait_until(lambda: cluster.gateway.metrics().get(key) == value, f"{key} = {value}")


@contextmanager
def frozen_worker(pid: int) -> Iterator[None]:
    """Stop one worker thread while the rest of the process runs."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    thread = next(int(task.name) for task in tasks if (task / "comm").read_text() == "akv-worker-0\n")
    ptrace = ctypes.CDLL(None).ptrace
    if ptrace(PTRACE_SEIZE, thread, None, None) != 0:
        pytest.skip("needs ptrace")
    ptrace(PTRACE_INTERRUPT, thread, None, None)
    os.waitpid(thread, WAIT_ALL)
    try:
        yield
    finally:
        if ptrace(PTRACE_DETACH, thread, None, None) != 0:
            os.waitpid(thread, WAIT_ALL)  # The process has exited, and its tracer must reap the thread.


def test_sighup_applies_what_it_can_and_survives_an_invalid_file(cluster: LocalCluster) -> None:
    gateway = cluster.gateway
    processes = {"control": gateway.control, "dataplane": gateway.dataplane}

    def reload(successful: int, **changes: object) -> None:
        gateway.config_file.write_text(yaml.safe_dump(gateway.settings | changes))
        for process in processes.values():
            os.kill(process.pid, signal.SIGHUP)
        for name in processes:
            wait_metric(cluster, "config_last_reload_successful", successful, name)

    logs = [LogMark(process) for process in processes.values()]
    with gateway.connect(timeout=60) as client:
        reload(0, log_level="loud")
        reload(1, log_format="keyvalue", num_dbs=7)
        assert_round_trip(client)
        assert client.counters["sessions"] == 1
    assert gateway.plan().num_dbs == 128
    for log in logs:
        log.wait_line("log_level: 'loud' is not allowed")
        assert "num_dbs" in log.wait_line('event="Restart required"')


def test_both_processes_restart_from_the_saved_plan_while_etcd_is_down(cluster: LocalCluster) -> None:
    gateway, etcd = cluster.gateway, cluster.hosts[0].etcd_pid()
    with gateway.connect(timeout=60) as client:
        blocks = {key: value for _ in range(30) for key, value in store_blocks(client, 10).items()}
    suspend(etcd)
    cluster.hosts[0].service.suspend()
    try:
        gateway.control.stop()
        gateway.dataplane.kill()
        gateway.start()
        cluster.wait_active()
        with gateway.connect(timeout=60) as client:
            assert count_hits(client, blocks) == 300
            assert count_hits(client, store_blocks(client, 10)) == 10
        wait_metric(cluster, "cluster_answered", 0)
        assert probes(gateway) == {200}
    finally:
        os.kill(etcd, signal.SIGCONT)
        cluster.hosts[0].service.resume()
    wait_metric(cluster, "cluster_answered", 1)


def test_probes_pass_without_any_card(cluster: LocalCluster) -> None:
    for card in cluster.cards:
        card.kill()
    wait_metric(cluster, "storage_groups_active", 0)
    assert probes(cluster.gateway) == {200}
    for card in cluster.cards:
        card.start()
    cluster.wait_active()


def test_hung_process_fails_only_its_own_probe(cluster: LocalCluster) -> None:
    gateway = cluster.gateway
    control, dataplane = gateway.settings["metrics"], gateway.settings["dataplane_probes"]
    for process, own, other in (
        (gateway.control, control, dataplane),
        (gateway.dataplane, dataplane, control),
    ):
        process.suspend()
        assert probe(own, "/livez", seconds=0.5) is None
        if process is gateway.dataplane:
            wait_metric(cluster, "dataplane_up", 0)
        assert probe(other, "/readyz") == 200
        process.resume()


def test_hung_worker_fails_liveness_until_it_resumes(cluster: LocalCluster) -> None:
    gateway = cluster.gateway
    with frozen_worker(gateway.dataplane.pid):
        wait_until(
            lambda: probe(gateway.settings["dataplane_probes"], "/livez") == 503, "a failure", every=0.5
        )
        wait_until(lambda: gateway.metrics().get(("xkv_gateway_worker_stall_seconds", "")), "the metric")
        assert probe(gateway.settings["metrics"], "/livez") == 200
    wait_until(lambda: probes(gateway) == {200}, "the probes pass")
    # The stall outlasted the keep-alive timeout, so the cards have to reconnect.
    with gateway.connect(timeout=60) as client:
        wait_until(lambda: client.put(["key"], [b"value"]) == [Status.OK], "the gateway serves again")


@pytest.mark.parametrize(("card_resumes", "drain_timeout_ms"), [(True, 60_000), (False, 200)])
def test_sigterm_waits_for_a_read_until_the_drain_timeout(
    tmp_path: Path, loopback_net: LoopbackNet, card_resumes: bool, drain_timeout_ms: int
) -> None:
    address = f"{loopback_net.host(3)}:9558"
    dataplane = Dataplane(
        tmp_path,
        io_timeout_ms=600_000,
        drain_timeout_ms=drain_timeout_ms,
        dataplane_probes=address,
    )
    with Card(tmp_path / "card", loopback_net.host(2)) as card, dataplane, ThreadPoolExecutor() as pool:
        dataplane.apply([TestCard.of(card)])
        with dataplane.client(strict=False) as client:
            block = store_blocks(client, 1)
            card.suspend()
            hits = pool.submit(count_hits, client, block)
            wait_until(lambda: dataplane.card(card.serial).metrics["queue_depth"], "the read is in flight")
            os.kill(dataplane.running.pid, signal.SIGTERM)
            if card_resumes:
                wait_until(lambda: probe(address, "/readyz") == 503, "the dataplane is draining")
                assert probe(address, "/livez") == 200
                wait_until(lambda: not dataplane.client_socket.exists(), "the path is free for a successor")
                dataplane.client_socket.touch()
                card.resume()
            assert dataplane.running.wait_exit() == 0
            assert dataplane.client_socket.exists() == card_resumes
            assert hits.result() == card_resumes


def test_sigterm_ends_a_dataplane_with_a_hung_worker(tmp_path: Path) -> None:
    with Dataplane(tmp_path, drain_timeout_ms=0) as dataplane:
        process = psutil.Process(dataplane.running.pid)
        with frozen_worker(process.pid):
            process.terminate()
            wait_until(lambda: process.status() == psutil.STATUS_ZOMBIE, "the process exits")
        assert dataplane.running.wait_exit() == 1


def test_replaced_secret_volume_ends_only_the_affected_sessions(tmp_path: Path) -> None:
    old, new = os.urandom(32), os.urandom(32)

    def mount(**secrets: bytes) -> None:
        text = yaml.safe_dump({name: secret.hex() for name, secret in secrets.items()})
        mount_secret(tmp_path / "secret", {"secrets.yaml": text.encode()})

    mount(kept=old, rotated=old, removed=old)
    with Dataplane(tmp_path, namespace_secrets=str(tmp_path / "secret/secrets.yaml")) as dataplane:
        dataplane.apply([TestCard("M0")])
        with (
            dataplane.client("kept", secret=old) as kept,
            dataplane.client("rotated", secret=old, strict=False) as rotated,
            dataplane.client("removed", secret=old, strict=False) as removed,
        ):
            blocks = [store_blocks(client, 1) for client in (kept, rotated, removed)]
            mark = mark_logs()
            mount(kept=old, rotated=new, added=new)
            dataplane.running.wait_event("Configuration reloaded", after=mark)
            assert list(map(count_hits, (kept, rotated, removed), blocks)) == [1, 0, 0]
            assert kept.counters["sessions"] == 1
        for name in ("rotated", "added"):
            with dataplane.client(name, secret=new) as client:
                assert_round_trip(client)
