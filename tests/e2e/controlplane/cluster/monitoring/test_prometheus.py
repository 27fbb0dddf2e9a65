"""The leader's metric source against a real Prometheus that scrapes exporters over HTTP."""

from __future__ import annotations

import asyncio
import json
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from controlplane.cluster.monitoring.metric_sources import (
    HostEndpoints,
    HostSample,
    MetricsSnapshot,
    PathLoss,
    PrometheusSource,
)
from controlplane.cluster.monitoring.scrape_config import (
    HostTargets,
    prometheus_config,
    scrape_files,
    write_changed,
)
from tests.support.addresses import LoopbackNet
from tests.support.http_exporter import HttpExporter, card_status, ping_loss
from tests.support.procs import Program, wait_until
from tests.support.prometheus import PORT, is_ready, promtool, start_prometheus

SCRAPE_SECONDS = 0.5
MAX_AGE = 3 * SCRAPE_SECONDS


@dataclass
class MonitoringStack:
    """Two hosts' exporters, and the Prometheus that scrapes them."""

    net: LoopbackNet
    directory: Path
    exporters: dict[str, HttpExporter]
    server: Program
    address: str

    @property
    def hosts(self) -> dict[str, HostEndpoints]:
        return {name: self.endpoints(name) for name in ("s1", "s2")}

    def endpoints(self, name: str) -> HostEndpoints:
        number = int(name[1:])
        return HostEndpoints(f"{self.net.host(number)}:7891", f"{self.net.host(number)}:9427")

    def write_targets(self, *names: str) -> None:
        targets = [HostTargets(n, False, self.endpoints(n).cards, self.endpoints(n).ping, ()) for n in names]
        files = {**scrape_files(targets), "prometheus.yml": prometheus_config(SCRAPE_SECONDS)}
        write_changed(self.directory, files)

    def start(self) -> None:
        self.server = start_prometheus(self.directory, self.address, self.directory / "data")
        wait_until(lambda: is_ready(self.address), "Prometheus is ready", 30.0, every=0.1)

    def read(self, timeout: float = 2.0) -> MetricsSnapshot:
        async def once() -> MetricsSnapshot:
            source = PrometheusSource(f"http://{self.address}:{PORT}", timeout, MAX_AGE)
            try:
                return await source.read(self.hosts)
            finally:
                await source.close()

        return asyncio.run(once())

    def wait(
        self, predicate: Callable[[MetricsSnapshot], bool], what: str, timeout: float = 2.0
    ) -> MetricsSnapshot:
        def probe() -> MetricsSnapshot | None:
            metrics = self.read(timeout)
            return metrics if predicate(metrics) else None

        return wait_until(probe, what, 30.0, every=0.1)

    def raw_query(self, metric: str) -> dict[str, str]:
        """Query a metric without the staleness filter, and return its values by host."""
        url = f"http://{self.address}:{PORT}/api/v1/query?query={metric}"
        with urllib.request.urlopen(url, timeout=15) as response:
            series = json.load(response)["data"]["result"]
        return {one["metric"]["host"]: one["value"][1] for one in series}

    def statuses(self, metrics: MetricsSnapshot) -> dict[str, dict[str, float]]:
        return {host: dict(sample.status) for host, sample in metrics.samples.items()}


@pytest.fixture(scope="module")
def shared_stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoringStack]:
    net, directory = LoopbackNet.pick(), tmp_path_factory.mktemp("prometheus")
    exporters = {
        f"{kind}{number}": HttpExporter(net.host(number), port)
        for number in (1, 2)
        for kind, port in (("cards", 7891), ("ping", 9427))
    }
    for exporter in exporters.values():
        exporter.__enter__()
    stack = MonitoringStack(net, directory, exporters, None, net.host(9))  # type: ignore[arg-type]
    stack.write_targets("s1", "s2")
    stack.start()
    yield stack
    stack.server.stop()
    for exporter in exporters.values():
        exporter.close()


@pytest.fixture
def stack(shared_stack: MonitoringStack) -> MonitoringStack:
    """The stack with all exporters healthy and scraped."""
    shared_stack.exporters["cards1"].text = card_status(A=1)
    shared_stack.exporters["cards2"].text = card_status(B=1)
    shared_stack.exporters["ping1"].text = ping_loss("s1", s2=("192.0.2.2", 0))
    shared_stack.exporters["ping2"].text = ping_loss("s2", s1=("192.0.2.1", 0))
    shared_stack.write_targets("s1", "s2")
    shared_stack.wait(
        lambda e: shared_stack.statuses(e) == {"s1": {"A": 1}, "s2": {"B": 1}} and len(e.loss) == 2,
        "both hosts are healthy",
    )
    return shared_stack


def test_promtool_accepts_the_generated_config(stack: MonitoringStack) -> None:
    command = [str(promtool()), "check", "config", str(stack.directory / "prometheus.yml")]
    checked = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_status_and_loss_are_read(stack: MonitoringStack) -> None:
    stack.exporters["cards1"].text = card_status(A=0)
    stack.exporters["ping2"].text = ping_loss("s2", s1=("192.0.2.1", 75))
    loss = (PathLoss("s1", "s2", "192.0.2.2", 0.0), PathLoss("s2", "s1", "192.0.2.1", 75.0))
    stack.wait(lambda e: stack.statuses(e)["s1"] == {"A": 0} and e.loss == loss, "both")


def test_exporter_that_floods_prometheus_does_not_affect_other_hosts(stack: MonitoringStack) -> None:
    """JSON needs six bytes for each of these characters, so the series overflow the leader's limit.

    Threat model: without abusing the CA key or etcd, a host cannot break monitoring with huge metrics.
    """
    stack.exporters["cards1"].text = "".join(
        f'xdp_service_status{{serial="{number}",filler="{"<" * 15_000}"}} 1\n' for number in range(100)
    )
    stack.exporters["cards2"].text = card_status(B=1) + 'xdp_drive_failed{serial="B",error="/dev/x: EIO"} 1\n'
    other = HostSample({"B": 1}, drive_errors={"B": "/dev/x: EIO"})
    stack.wait(
        lambda e: "more than" in str(e.samples["s1"].error) and e.samples["s2"] == other, "only s1 fails"
    )


def test_broken_exporter_does_not_affect_other_hosts(stack: MonitoringStack) -> None:
    def only_s2(metrics: MetricsSnapshot, error: str | None) -> bool:
        """Polled as a whole, because a slow scrape briefly hides any exporter."""
        return metrics.samples["s1"].error == error and stack.statuses(metrics) == {"s1": {}, "s2": {"B": 1}}

    failed = "Prometheus cannot scrape its exporter"
    stack.exporters["cards1"].text = None
    stack.exporters["ping1"].text = ping_loss("s2", s2=("192.0.2.2", 100))
    stack.wait(lambda e: only_s2(e, failed) and len(e.loss) == 1, "an error")
    stack.exporters["cards1"].text = card_status(A=1)
    stack.wait(lambda e: not e.samples["s1"].error, "a successful scrape")
    stack.exporters["cards1"].text = "xdp_service_status{{{"
    stack.wait(lambda e: bool(e.samples["s1"].error), "an error")
    # Series without labels, or with the labels of `up`, must not spoil the query for the others.
    stack.exporters["cards1"].text = "xdp_service_status 0\nping_loss_percent 100\n"
    stack.wait(lambda e: only_s2(e, None), "a successful scrape")


def test_suspended_prometheus_times_out_and_recovers(stack: MonitoringStack) -> None:
    stack.server.suspend()
    try:
        # It may respond once more before all its threads have stopped.
        timed_out = "timed out after 0.5 s"
        metrics = stack.wait(lambda e: str(e.problem).endswith(timed_out), "a timeout", timeout=0.5)
        assert stack.statuses(metrics) == {"s1": {}, "s2": {}}
        assert all(sample.error == metrics.problem for sample in metrics.samples.values())
    finally:
        stack.server.resume()
    stack.wait(lambda e: stack.statuses(e) == {"s1": {"A": 1}, "s2": {"B": 1}}, "Prometheus responds again")


def test_samples_from_before_a_restart_are_ignored(stack: MonitoringStack) -> None:
    """Prometheus keeps returning those samples for five minutes."""
    stack.exporters["cards1"].text = card_status(A=0)
    stack.wait(lambda e: stack.statuses(e)["s1"] == {"A": 0}, "the card is down")
    stack.server.kill()
    assert str(stack.read().problem).endswith("is unreachable")
    stack.write_targets("s2")
    stack.start()
    metrics = stack.wait(
        lambda e: stack.statuses(e) == {"s1": {}, "s2": {"B": 1}} and [p.source for p in e.loss] == ["s2"],
        "s2 is fresh and s1 is not",
    )
    assert stack.raw_query("xdp_service_status") == {"s1": "0", "s2": "1"}
    assert "no fresh scrape" in str(metrics.samples["s1"].error)
