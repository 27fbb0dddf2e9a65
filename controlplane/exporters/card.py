"""`akv-exporter card`: exports the state of each card's storage service and drive on port 7891."""

from __future__ import annotations

import shlex
from typing import Annotated

import typer
from prometheus_client.exposition import generate_latest

from controlplane.base.logging import configure_logging, log_start
from controlplane.exporters.serving import InsecureOption, TlsOption, listen_address, run_exporter
from controlplane.health.card_cli import CardCli
from controlplane.health.card_metrics import CardCollector, CardReader

SERVICE = "akv-card-exporter"
DEFAULT_PORT = 7891


def _split_command(text: str) -> list[str]:
    try:
        argv = shlex.split(text)
    except ValueError as error:
        raise typer.BadParameter(
            f"{text!r} is not a command line ({error}): balance its quotes", param_hint="--card-cli"
        ) from None
    if not argv or not argv[0]:
        raise typer.BadParameter("is empty: give the command that lists the cards", param_hint="--card-cli")
    return argv


def command(
    listen: Annotated[str, typer.Option(help="Address to serve on, ADDR[:PORT].")] = "127.0.0.1:7891",
    card_cli: Annotated[str, typer.Option(help="Command that lists the cards.")] = "akv-softcard list --json",
    timeout: Annotated[
        float,
        typer.Option(help="Deadline of one card CLI call, seconds.", min=0.1, max=600),
    ] = 5.0,
    max_age: Annotated[
        float,
        typer.Option(help="Seconds for which the card list is cached.", min=0, max=600),
    ] = 1.0,
    tls_dir: TlsOption = None,
    insecure: InsecureOption = False,
) -> None:
    """Serve the state of this host's cards to Prometheus."""
    argv = _split_command(card_cli)
    configure_logging(SERVICE)
    log_start()
    address = listen_address(listen, DEFAULT_PORT, insecure, tls_dir)
    reader = CardReader(CardCli(argv, timeout), max_age)

    async def render() -> bytes:
        reading = await reader.read()
        return generate_latest(CardCollector(reading, reader.failures))

    run_exporter(address, render, tls_dir)
