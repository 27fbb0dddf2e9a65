"""Runs the gateway's two processes, and collects their reports as the leader does in a cluster."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp
import yaml

from akv.v1 import dataplane_pb2
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.programs import python_module
from controlplane.base.request_errors import RequestError
from controlplane.base.reserved_port import ReservedPort
from controlplane.base.tasks import until_first
from controlplane.gateway.config.reload import RELOADABLE
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.control import plan_for_devices
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError
from controlplane.gateway.reporter import GatewayReporter
from controlplane.health.report_table import ReportTable
from controlplane.model.nvme import CardPath
from controlplane.server.child import Child

log = get_logger("server")

_POLL_SECONDS = 2.0
# Timeout of a liveness probe. A probe must fit into clustercli's deadline.
_PROBE_SECONDS = 3.0
_STARTUP_SECONDS = 120.0
_NO_CERTIFICATE = ""


def storage_devices(serial: str, nqn: str, paths: Iterable[CardPath]) -> list[dict[str, object]]:
    """Return one card's entries for the gateway setting `storage_devices`."""
    return [{"serial": serial, "nqn": nqn, **asdict(path)} for path in paths]


class GatewayProcess(Child):
    """Runs a Python module, and restarts it when its liveness probe keeps failing.

    Attributes:
        probes: The `HOST:PORT` at which the process serves `/livez`. With None, a running process counts as
            live.
    """

    def __init__(self, name: str, module: str, config_file: Path, port: ReservedPort | None = None) -> None:
        super().__init__(name, port)
        self._command = python_module(module, "--config", config_file)
        self.probes: str | None = None

    async def is_live(self) -> bool:
        is_live = self.running and (self.probes is None or await self.get("/livez") is not None)
        if is_live:
            self._record_answer()
        return is_live

    async def request_reload(self) -> None:
        """Make the process read its settings now, instead of at its next check of the file."""
        # SIGHUP would end a process that has not installed its signal handlers yet.
        if await self.is_live() and self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(signal.SIGHUP)

    async def get(self, path: str) -> str | None:
        """Return the body of the process's response to an HTTP GET, or None unless the request succeeds."""
        timeout = aiohttp.ClientTimeout(_PROBE_SECONDS)
        with suppress(aiohttp.ClientError, TimeoutError):
            async with aiohttp.request("GET", f"http://{self.probes}{path}", timeout=timeout) as response:
                if response.status == HTTPStatus.OK:
                    return await response.text(errors="replace")
        return None

    async def _run_once(self) -> str:
        return await until_first(self._serve(), self._wait_hung(_STARTUP_SECONDS))

    async def _serve(self) -> str:
        return (await self._execute(self._command)).reason


class Gateway:
    """The server's dataplane and control process, and their configuration.

    The constructor writes `settings` to `config_file`. The ports are reserved for the processes' probes.
    `on_report` receives each status of the dataplane that enters `reports`, in order.

    Attributes:
        config: The effective configuration, in which `AKV_CONFIG_*` variables override `settings`.
        client: Calls the dataplane.
        reports: The gateway's traffic and card faults, as of the latest call of `report`.

    Raises:
        ConfigError: The resulting settings are invalid.
    """

    def __init__(
        self,
        config_file: Path,
        settings: Mapping[str, object],
        *,
        control_port: ReservedPort | None = None,
        dataplane_port: ReservedPort | None = None,
        on_report: Callable[[dataplane_pb2.GetStatusResponse], None] = lambda _: None,
    ) -> None:
        self._on_report = on_report
        self._config_file = config_file
        self.dataplane = GatewayProcess("akv-dataplane", "dataplane", config_file, dataplane_port)
        self.control = GatewayProcess(
            "akv-control", "controlplane.apps.akv_control", config_file, control_port
        )
        self.processes = [self.dataplane, self.control]
        self._configure(settings, [])
        self.reports = ReportTable(time.monotonic())
        self.client = DataplaneClient(self.config.dataplane_socket)
        self._reporter = GatewayReporter()
        self._report_lock = asyncio.Lock()
        # The reporter uses its first sample only as a baseline. The dataplane has not started yet, so an
        # empty baseline makes the reports include all traffic.
        self._reporter.update(dataplane_pb2.GetStatusResponse(), None)
        self._reporter.next_report()

    def reconfigure(self, settings: Mapping[str, object]) -> bool:
        """Rewrite the configuration file, which both processes watch. Return True if they must restart.

        Raises:
            ConfigError: The settings are invalid. Nothing has changed.
        """
        previous = self.config
        self._configure(settings, self._peer_devices)
        changed = {key for key, value in self.config if value != getattr(previous, key)}
        return not changed <= RELOADABLE

    async def set_peer_devices(self, devices: Sequence[Mapping[str, object]]) -> None:
        """Use the peers' cards `devices` in addition to the `storage_devices` of the settings.

        Raises:
            OSError: The configuration file cannot be written. Nothing has changed.
        """
        if devices != self._peer_devices:
            self._configure(self._settings, devices)
            await self.control.request_reload()

    def _configure(self, settings: Mapping[str, Any], peer_devices: Sequence[Mapping[str, object]]) -> None:
        combined = dict(settings)
        if peer_devices:
            combined["storage_devices"] = [*settings["storage_devices"], *peer_devices]
        config = GatewayConfig.load(self._config_file.name, combined, os.environ)
        header = "# Rewritten by every `akv serve`. To change a key, put it in a file for --config.\n"
        write_atomically(self._config_file, header + yaml.safe_dump(combined), 0o644, durable=False)
        self._settings = settings
        self._peer_devices = peer_devices
        self.config = config
        self.plan = plan_for_devices(config.storage_devices or (), config.num_dbs)
        self.dataplane.probes = config.dataplane_probes
        self.control.probes = config.metrics

    async def close(self) -> None:
        await self.client.close()

    async def status(self) -> dataplane_pb2.GetStatusResponse | None:
        """Return the dataplane's status, or None if it does not answer."""
        try:
            return await self.client.get_status()
        except DataplaneError:
            return None

    async def report(self) -> None:
        """Bring `reports` up to date, if the dataplane answers."""
        # Serialize the reports, because counters that arrived out of order would look like a restart.
        async with self._report_lock:
            status = await self.status()
            if status is None or not status.plan_sequence:
                return
            self._on_report(status)
            self._reporter.update(status, self.plan)
            try:
                self.reports.add(_NO_CERTIFICATE, self._reporter.next_report(), time.monotonic())
            except RequestError as error:
                log.warning("Gateway report refused", error=str(error))
            self._reporter.acknowledge()

    async def collect_reports(self) -> None:
        """Call `report` at intervals until cancelled."""
        while True:
            await self.report()
            await asyncio.sleep(_POLL_SECONDS)
