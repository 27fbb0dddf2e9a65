"""The ping and witness exporters as programs: real ICMP over loopback, scraped over HTTP."""

from __future__ import annotations

import asyncio
import os
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from controlplane.apps.akv_exporter.main import main
from controlplane.exporters.ping_targets import PingTarget, PingTargets, encode_targets
from controlplane.exporters.pinger import IcmpProbe
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_main
from tests.support.procs import START, Program, python_module, wait_until
from tests.support.prometheus import run_promtool, scrape_checked

PORT = 9427
FAST = ("--interval", "0.2", "--window", "4")


def scrape(address: str) -> dict[tuple[str, str], float]:
    """Samples of a program by (name, destination)."""
    with urllib.request.urlopen(f"http://{address}:{PORT}/metrics", timeout=15) as response:
        families = list(text_string_to_metric_families(response.read().decode()))
    return {(s.name, s.labels.get("destination", "")): s.value for f in families for s in f.samples}


def wait_metrics(
    address: str, predicate: Callable[[dict[tuple[str, str], float]], bool]
) -> dict[tuple[str, str], float]:
    def probe() -> dict[tuple[str, str], float] | None:
        metrics = scrape(address)
        return metrics if predicate(metrics) else None

    return wait_until(probe, "metrics as wanted", 30.0, every=0.1)


@pytest.fixture
def targets(tmp_path: Path) -> Path:
    return tmp_path / "targets.json"


@pytest.fixture
def exporter(loopback_net: LoopbackNet, targets: Path) -> Iterator[Program]:
    arguments = ["--listen", f"{loopback_net.host(1)}:{PORT}", "--source", loopback_net.host(1)]
    command = python_module(
        "controlplane.apps.akv_exporter", "ping", *arguments, "--targets", str(targets), *FAST
    )
    with Program(command) as program:
        program.wait_event("ready", after=START)
        yield program


@pytest.mark.root
def test_loss_per_destination_and_target_reload(
    exporter: Program, targets: Path, loopback_net: LoopbackNet
) -> None:
    source = loopback_net.host(1)
    exporter.wait_event("targets file not usable", after=START)
    # 192.0.2.0/24 is for documentation: a datagram from a loopback source never leaves this machine.
    peers = (PingTarget("near", loopback_net.host(2)), PingTarget("far", "192.0.2.1"))
    targets.write_bytes(encode_targets(PingTargets("storage-1", peers)))
    far, near = ("ping_loss_percent", "far"), ("ping_loss_percent", "near")
    metrics = wait_metrics(source, lambda m: m.get(far) == 100 and m.get(near, 100) == 0)
    assert metrics["ping_round_trip_seconds", "near"] > 0
    assert metrics["ping_received_total", "far"] == 0
    assert metrics["ping_socket_up", ""] == 1
    scrape_checked(f"{source}:{PORT}")
    targets.write_bytes(encode_targets(PingTargets("storage-1", peers[:1])))
    wait_metrics(source, lambda m: ("ping_sent_total", "far") not in m and m["ping_sent_total", "near"] > 0)
    assert exporter.stop() == 0


@pytest.mark.root
@pytest.mark.programs("setpriv")
def test_missing_cap_net_raw_is_reported_without_loss(loopback_net: LoopbackNet, targets: Path) -> None:
    low, high = map(int, Path("/proc/sys/net/ipv4/ping_group_range").read_text().split())
    if low <= os.getegid() <= high:
        pytest.skip("this machine lets every process ping")
    targets.write_bytes(encode_targets(PingTargets("s", (PingTarget("near", loopback_net.host(2)),))))
    arguments = ["--listen", f"{loopback_net.host(1)}:{PORT}", "--targets", str(targets), *FAST]
    command = ["setpriv", "--bounding-set", "-net_raw"]
    with Program([*command, *python_module("controlplane.apps.akv_exporter", "ping", *arguments)]) as program:
        assert "CAP_NET_RAW" in program.wait_event("cannot ping", after=START)["reason"]
        program.wait_event("ready", after=START)
        metrics = wait_metrics(loopback_net.host(1), lambda m: m["ping_socket_up", ""] == 0)
        assert ("ping_loss_percent", "near") not in metrics
        assert len(program.events("cannot ping")) == 1


@pytest.mark.root
@pytest.mark.parametrize("bound", [True, False])
async def test_concurrent_probes_get_their_own_replies(loopback_net: LoopbackNet, bound: bool) -> None:
    probe = IcmpProbe(loopback_net.host(1) if bound else "")
    before = len(os.listdir("/proc/self/fd"))
    addresses = [loopback_net.host(number) for number in range(2, 202)]
    round_trips = await asyncio.gather(*(probe(address, 15.0) for address in addresses))
    assert None not in round_trips
    # The count may drop if another test's sockets are garbage collected.
    assert len(os.listdir("/proc/self/fd")) <= before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--listen", "192.0.2.1"), "not a loopback"),
        (("--source", "here"), "not an IPv4 or IPv6"),
        (("--window", "2"), "fewer than 5 pings"),
        (("--window", "nan"), "600"),
        (("--interval", "nan"), "60"),
    ],
)
def test_invalid_options_are_rejected(arguments: tuple[str, ...], message: str) -> None:
    result = run_main(main, "akv-exporter", "ping", *arguments)
    assert result.returncode == 2
    assert message in " ".join(result.stderr.replace("│", " ").split())


def test_witness_exports_no_card_metrics(loopback_net: LoopbackNet) -> None:
    address = loopback_net.host(1)
    arguments = ("--listen", f"{address}:7891", "--name", "witness-1")
    with Program(python_module("controlplane.apps.akv_exporter", "witness", *arguments)) as program:
        program.wait_event("ready", after=START)
        with urllib.request.urlopen(f"http://{address}:7891/metrics", timeout=15) as response:
            text = response.read().decode()
        assert 'witness="witness-1"' in text
        assert "xdp_service_status" not in text
        run_promtool("check", "metrics", stdin=text)
        assert program.stop() == 0
