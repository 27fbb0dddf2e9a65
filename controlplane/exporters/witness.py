"""`akv-exporter witness`: replaces the card exporter on port 7891 of a host without cards."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from typing import Annotated

import typer
from prometheus_client.core import GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.exposition import generate_latest

from controlplane.base.logging import configure_logging, log_start
from controlplane.base.version import package_version
from controlplane.exporters.serving import InsecureOption, TlsOption, listen_address, run_exporter

SERVICE = "akv-witness-exporter"
DEFAULT_PORT = 7891


class WitnessCollector:
    """Exports the host's name, the version and the start time (`started`, in Unix seconds)."""

    def __init__(self, name: str, started: float) -> None:
        self._name = name
        self._started = started

    def collect(self) -> Iterator[Metric]:
        yield InfoMetricFamily(
            "witness", "A cluster host without cards", {"witness": self._name, "version": package_version()}
        )
        yield GaugeMetricFamily(
            "witness_start_time_seconds", "When the witness exporter started, Unix seconds", self._started
        )


def command(
    listen: Annotated[str, typer.Option(help="Address to serve on, ADDR[:PORT].")] = "127.0.0.1:7891",
    name: Annotated[str, typer.Option(help="Name of this host. Default: the machine's host name.")] = "",
    tls_dir: TlsOption = None,
    insecure: InsecureOption = False,
) -> None:
    """Serve a witness host's presence to Prometheus."""
    address = listen_address(listen, DEFAULT_PORT, insecure, tls_dir)
    configure_logging(SERVICE)
    log_start()
    collector = WitnessCollector(name or socket.gethostname(), time.time())

    async def render() -> bytes:
        return generate_latest(collector)

    run_exporter(address, render, tls_dir)
