"""`akv-exporter ping`: exports packet loss to the other hosts' data addresses on port 9427.

The cluster service writes the targets file. If this host cannot send ICMP, the exporter sets
`ping_socket_up` to 0 and omits the loss metrics.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest

from controlplane.base.addresses import AddressError, canonical_address
from controlplane.base.extras import require_extra
from controlplane.base.logging import configure_logging, log_start
from controlplane.exporters.serving import InsecureOption, TlsOption, listen_address, run_exporter

if TYPE_CHECKING:
    from controlplane.exporters.pinger import Pinger

SERVICE = "akv-ping-exporter"
DEFAULT_PORT = 9427
DEFAULT_TARGETS = Path("/srv/docker/awide/monitoring/ping-targets.json")
_LABELS = ("source", "destination", "address")


class PingCollector:
    def __init__(self, pinger: Pinger) -> None:
        self._pinger = pinger

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics, omitting loss for destinations with too few ICMP probes."""
        loss = GaugeMetricFamily("ping_loss_percent", "Lost probes in the window, percent", labels=_LABELS)
        round_trip = GaugeMetricFamily(
            "ping_round_trip_seconds", "Mean round trip in the window, seconds", labels=_LABELS
        )
        sent = CounterMetricFamily("ping_sent", "Echo requests sent", labels=_LABELS)
        received = CounterMetricFamily("ping_received", "Echo replies received in time", labels=_LABELS)
        now, targets = self._pinger.clock(), self._pinger.file.targets
        for target, window in self._pinger.windows.items():
            labels = (targets.source if targets is not None else "", target.host, target.address)
            percent, seconds = window.loss_percent(now), window.round_trip(now)
            if percent is not None:
                loss.add_metric(labels, percent)
            if seconds is not None:
                round_trip.add_metric(labels, seconds)
            sent.add_metric(labels, window.sent)
            received.add_metric(labels, window.received)
        yield from (loss, round_trip, sent, received)
        yield GaugeMetricFamily(
            "ping_socket_up", "1 when the last round could send, else 0", float(not self._pinger.error)
        )
        yield GaugeMetricFamily(
            "ping_targets_up", "1 when the targets file is usable, else 0", float(not self._pinger.file.error)
        )


def _parse_source(text: str) -> str:
    try:
        return canonical_address(text) if text else ""
    except AddressError as error:
        raise typer.BadParameter(str(error), param_hint="--source") from None


def command(
    listen: Annotated[str, typer.Option(help="Address to serve on, ADDR[:PORT].")] = "127.0.0.1:9427",
    targets: Annotated[Path, typer.Option(help="JSON file of ping targets.")] = DEFAULT_TARGETS,
    source: Annotated[str, typer.Option(help="Source address. Default: chosen by the kernel.")] = "",
    interval: Annotated[
        float, typer.Option(help="Ping interval and reply timeout in seconds.", min=0.05, max=60)
    ] = 1.0,
    window: Annotated[float, typer.Option(help="Averaging window in seconds.", min=0.5, max=600)] = 20.0,
    tls_dir: TlsOption = None,
    insecure: InsecureOption = False,
) -> None:
    """Serve the packet loss to the other hosts to Prometheus."""
    require_extra("akv-exporter ping", "cluster", "icmplib")
    from controlplane.exporters.pinger import IcmpProbe, Pinger, PingOptions, TargetsFile  # noqa: PLC0415

    address = listen_address(listen, DEFAULT_PORT, insecure, tls_dir)
    options = PingOptions(interval, interval, window)
    if window < options.minimum * interval:
        raise typer.BadParameter(
            f"{window:g} s hold fewer than {options.minimum} pings at --interval {interval:g}",
            param_hint="--window",
        )
    configure_logging(SERVICE)
    log_start()
    pinger = Pinger(TargetsFile(targets), IcmpProbe(_parse_source(source)), options)
    collector = PingCollector(pinger)

    async def render() -> bytes:
        return generate_latest(collector)

    run_exporter(address, render, tls_dir, pinger.run)
