"""Command-line options and the /metrics endpoint shared by all exporters."""

from __future__ import annotations

import asyncio
import signal
import ssl
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Annotated

import typer
import uvloop
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest

from controlplane.base.addresses import AddressError, HostPort, is_loopback, parse_host_port, parse_port
from controlplane.base.http.messages import Handler, Request, Response, route
from controlplane.base.http.server import serve_http
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.tasks import wait_for_event
from controlplane.security.credentials import CredentialFiles, CredentialsError
from controlplane.security.exporter_tls import exporter_tls
from controlplane.security.http_tls import HttpTls

Render = Callable[[], Awaitable[bytes]]
# A task that runs alongside the server and returns once the event is set.
Background = Callable[[asyncio.Event], Awaitable[object]]

InsecureOption = Annotated[bool, typer.Option("--insecure", help="Allow a non-loopback --listen.")]
TlsOption = Annotated[
    Path | None,
    typer.Option("--tls-dir", help="Serve HTTPS, with the files in the host's AWC_EXPORTER_TLS_DIR."),
]
TLS_POLL_SECONDS = 2.0

log = get_logger("exporter")


def listen_address(text: str, default_port: int, insecure: bool, tls_dir: Path | None) -> HostPort:
    """Parse --listen as ADDR[:PORT], or as ADDR,PORT, which systemd units use for unbracketed IPv6.

    Raises:
        typer.BadParameter: The address is invalid, or not loopback without --tls-dir or --insecure.
    """
    address, comma, port = text.partition(",")
    try:
        listen = parse_host_port(address, parse_port(port, text) if comma else default_port)
    except AddressError as error:
        raise typer.BadParameter(str(error), param_hint="--listen") from None
    if insecure and tls_dir is not None:
        raise typer.BadParameter("conflicts with --tls-dir: drop one of them", param_hint="--insecure")
    if not insecure and tls_dir is None and not is_loopback(listen.host):
        raise typer.BadParameter(
            f"{listen.host} is not a loopback address and metrics are not encrypted: give --tls-dir, or add "
            "--insecure",
            param_hint="--listen",
        )
    return listen


class CertificateCollector:
    """Exports the expiry times of the host's certificate and the cluster's CA.

    The times are read from the exporter's certificate and CA, which are issued with the same expiry times.
    """

    def __init__(self, files: CredentialFiles) -> None:
        self._files = files

    def collect(self) -> Iterator[Metric]:
        family = GaugeMetricFamily(
            "xkv_host_certificate_expiry_timestamp_seconds",
            "Time at which the certificate expires",
            labels=["certificate"],
        )
        for name, time in self._files.expiry_times().items():
            family.add_metric([name], time)
        yield family


def _metrics_handler(render: Render, tls: HttpTls | None) -> Handler:
    """Return the /metrics handler. Concurrent scrapes share one rendering, to bound CPU and memory use."""
    rendering: asyncio.Task[Response] | None = None

    async def respond() -> Response:
        body = await render()
        if tls is not None:
            body += generate_latest(CertificateCollector(tls.files))
        return Response(body, content_type=CONTENT_TYPE_LATEST)

    async def metrics(_request: Request) -> Response:
        nonlocal rendering
        if rendering is None or rendering.done():
            rendering = asyncio.create_task(respond())
        return await asyncio.shield(rendering)

    return route({("GET", "/metrics"): metrics})


async def serve(listen: HostPort, render: Render, stop: asyncio.Event, tls_dir: Path | None = None) -> None:
    """Serve /metrics until `stop` is set. With `tls_dir`, first wait for a certificate.

    Raises:
        OSError: The address cannot be bound.
    """
    tls = exporter_tls(tls_dir) if tls_dir is not None else None
    context = await _wait_for_certificate(tls, stop) if tls is not None else None
    if stop.is_set():
        return
    handler = _metrics_handler(render, tls)
    async with serve_http(listen, handler, lambda: context, urgent_paths=("/metrics",)) as port:
        log.info("ready", listen=str(HostPort(listen.host, port)), port=port, tls=tls is not None)
        while not await wait_for_event(stop, TLS_POLL_SECONDS):
            # Replace the whole SSL context, because the CA also changes if the host joins another cluster.
            if tls is not None and (current := tls.context()) is not context:
                context = current
                log.info("certificate reloaded", path=str(tls.files.certificate))


async def _wait_for_certificate(tls: HttpTls, stop: asyncio.Event) -> ssl.SSLContext | None:
    """Wait until the host has joined a cluster and has a certificate. Returns None if stopped first."""
    log_dedup = ChangeDetector()
    while not stop.is_set():
        try:
            return tls.context()
        except CredentialsError as error:
            if log_dedup.changed(str(error)):
                log.warning("no certificate yet", reason=str(error))
        await wait_for_event(stop, TLS_POLL_SECONDS)
    return None


async def _serve_until_signal(
    listen: HostPort, render: Render, background: Background, tls_dir: Path | None
) -> None:
    """Run the server and `background` until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop.set)
    task = asyncio.create_task(_run_background(background, stop), name="background")
    try:
        await serve(listen, render, stop, tls_dir)
    finally:
        stop.set()
        await task


async def _run_background(background: Background, stop: asyncio.Event) -> None:
    """Run `background`, and stop the server when that task exits, so that no stale metrics are served."""
    try:
        await background(stop)
    finally:
        stop.set()


def run_exporter(
    listen: HostPort, render: Render, tls_dir: Path | None, background: Background = asyncio.Event.wait
) -> None:
    """Serve /metrics until SIGTERM or SIGINT. Exporters that measure on each scrape need no `background`.

    Raises:
        typer.BadParameter: The address cannot be bound.
    """
    try:
        uvloop.run(_serve_until_signal(listen, render, background, tls_dir))
    except OSError as error:
        raise typer.BadParameter(f"cannot listen on {listen}: {error}", param_hint="--listen") from None
