"""Runs the gateway's dataplane and control loop, and collects its reports as a cluster's leader does."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import aiohttp
import yaml

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.base.config.cli import EXIT_CONFIG
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.memory_keeper import WAIT_EVENT, reap_keepers
from controlplane.base.programs import python_module
from controlplane.base.request_errors import RequestError
from controlplane.base.reserved_port import ReservedPort
from controlplane.base.tasks import run_periodically, until_first
from controlplane.gateway.config.checks import CONTROL_CHECKS, check_machine
from controlplane.gateway.config.reload import RELOADABLE, ConfigSource
from controlplane.gateway.config.schema import ConfigError, GatewayConfig
from controlplane.gateway.control import ControlLoop, SourceFactory
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError
from controlplane.gateway.reporter import GatewayReporter
from controlplane.gateway.state import StateDir, StateError
from controlplane.gateway.stop import LOSS_EVENT, stop_seconds
from controlplane.health.report_table import ReportTable
from controlplane.model.plan import GatewayPlan, fixed_plan
from controlplane.server.child import Child
from controlplane.server.log import LogLine

log = get_logger("server")

_POLL_SECONDS = 2.0
# Timeout of a liveness probe. A probe must fit into clustercli's deadline.
_PROBE_SECONDS = 3.0
_REPORT_SECONDS = 1.0
_STARTUP_SECONDS = 120.0
_NO_CERTIFICATE = ""


class DataplaneProcess(Child):
    """Runs the dataplane, and restarts it when its liveness probe keeps failing.

    Attributes:
        probes: The `HOST:PORT` at which the process serves `/livez`. With None, a running process counts as
            live.
    """

    def __init__(self, config_file: Path, port: ReservedPort | None = None) -> None:
        super().__init__("akv-dataplane", port)
        self._command = python_module("dataplane", "--config", config_file)
        self.probes: str | None = None
        self._reported_loss: str | None = None

    @property
    def loss(self) -> str | None:
        """A sentence about the blocks that the end of the latest run has lost, or None if it lost none."""
        # SIGTERM and a bad configuration end the process only before it serves.
        if self._reported_loss or self.returncode in (0, EXIT_CONFIG, -signal.SIGTERM):
            return self._reported_loss
        return "Any blocks that were waiting for a drive are lost, because the gateway did not stop normally."

    def _observe(self, line: LogLine) -> None:
        if line.event == WAIT_EVENT:
            self._record_answer()
        elif line.event == LOSS_EVENT:
            # The count includes the writes in flight, which may still complete.
            self._reported_loss = "Up to {blocks:,} blocks are lost, because {reason}.".format_map(
                line.fields
            )

    async def is_live(self) -> bool:
        reap_keepers()
        is_live = self.running and (self.probes is None or await self._passes_probe())
        if is_live:
            self._record_answer()
        return is_live

    async def _passes_probe(self) -> bool:
        timeout = aiohttp.ClientTimeout(_PROBE_SECONDS)
        with suppress(aiohttp.ClientError, TimeoutError):
            async with aiohttp.request("GET", f"http://{self.probes}/livez", timeout=timeout) as response:
                return response.status == HTTPStatus.OK
        return False

    async def _run_once(self) -> str:
        return await until_first(self._serve(), self._wait_hung(_STARTUP_SECONDS))

    async def _serve(self) -> str:
        self._reported_loss = None
        return (await self._execute(self._command)).reason


class ControlTask(Child):
    """Runs the gateway's control loop in the server's process, and restarts the loop if it fails or stalls.

    Attributes:
        loop: None while the loop is not running.
    """

    def __init__(self, config_file: Path, new_source: SourceFactory) -> None:
        super().__init__("control-loop")
        self._config_file = config_file
        self._new_source = new_source
        self.loop: ControlLoop | None = None

    @property
    def running(self) -> bool:
        return self.loop is not None

    async def is_live(self) -> bool:
        is_live = self.loop is not None and self.loop.watchdog.problem() is None
        if is_live:
            self._record_answer()
        return is_live

    async def _run_once(self) -> str:
        try:
            await until_first(self._run_loop(), self._wait_hung(_STARTUP_SECONDS))
        except (ConfigError, StateError) as error:
            return str(error)
        except Exception as error:  # A fault of the control path must not stop the cards or the dataplane.
            log.exception("Unexpected error", name=self.name)
            return repr(error)
        return "stopped responding"

    async def _run_loop(self) -> None:
        settings = ConfigSource(None, self._config_file)
        if problems := check_machine(settings.config, CONTROL_CHECKS):
            raise ConfigError(self._config_file.name, GatewayConfig.name_variables(problems, os.environ))
        with StateDir(Path(settings.config.state_dir)) as state:
            dataplane = DataplaneClient(settings.config.dataplane_socket)
            try:
                self.loop = ControlLoop(settings, state, dataplane, self._new_source)
                await self.loop.run()
            finally:
                self.loop = None
                await dataplane.close()


class Gateway:
    """The server's dataplane and control loop, and their configuration.

    The constructor writes `settings` to `config_file`. `dataplane_port` is reserved for the dataplane's
    probes. `on_report` receives each status of the dataplane that enters `reports`, in order.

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
        new_source: SourceFactory,
        *,
        dataplane_port: ReservedPort | None = None,
        on_report: Callable[[dataplane_pb2.GetStatusResponse], None] = lambda _: None,
    ) -> None:
        self._on_report = on_report
        self._config_file = config_file
        self.dataplane = DataplaneProcess(config_file, dataplane_port)
        self.control = ControlTask(config_file, new_source)
        self.parts = [self.dataplane, self.control]
        self._configure(settings)
        self.reports = ReportTable(time.monotonic(), is_live=True)
        self.client = DataplaneClient(self.config.dataplane_socket)
        self._reporter = GatewayReporter()
        self._report_lock = asyncio.Lock()
        # The reporter uses its first sample only as a baseline. The dataplane has not started yet, so an
        # empty baseline makes the reports include all traffic.
        self._reporter.update(dataplane_pb2.GetStatusResponse(), None)
        self._reporter.next_report()

    @property
    def has_tenants(self) -> bool:
        return self._reporter.tenants.has_tenants

    @property
    def plan(self) -> GatewayPlan:
        """The control loop's latest plan, or a plan without cards if the loop has none."""
        plan = self.control.loop.plan if self.control.loop else None
        return plan or fixed_plan([], self.config.num_dbs)

    def reconfigure(self, settings: Mapping[str, object]) -> bool:
        """Rewrite the configuration file, which both parts watch. Return True if they must restart.

        Raises:
            ConfigError: The settings are invalid. Nothing has changed.
        """
        previous = self.config
        self._configure(settings)
        changed = {key for key, value in self.config if value != getattr(previous, key)}
        return not changed <= RELOADABLE

    def _configure(self, settings: Mapping[str, object]) -> None:
        config = GatewayConfig.load(self._config_file.name, settings, os.environ)
        header = "# Rewritten by every `akv serve`. To change a key, put it in a file for --config.\n"
        write_atomically(self._config_file, header + yaml.safe_dump(settings), 0o644, durable=False)
        self.config = config
        self.dataplane.probes = config.dataplane_probes
        self.dataplane.stop_seconds = stop_seconds(config.drain_timeout_ms)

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
                if (tenants := self._reporter.tenants.next_report()) is not None:
                    self.reports.add_tenants(_NO_CERTIFICATE, tenants, time.monotonic())
            except RequestError as error:
                log.warning("Gateway report refused", error=str(error))
            self._reporter.acknowledge()
            self._reporter.tenants.acknowledge()

    async def traffic(self, *, with_tenants: bool = False) -> cache_pb2.GetTrafficResponse:
        """Return the traffic until now. If the dataplane is slow, return the previous report with its age."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.report(), _REPORT_SECONDS)
        return self.reports.traffic(time.monotonic(), with_tenants=with_tenants)

    async def collect_reports(self) -> None:
        """Call `report` at intervals until cancelled."""
        await run_periodically(self.report, _POLL_SECONDS)
