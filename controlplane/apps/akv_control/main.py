"""`akv-control`: the control process of a gateway pod."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import uvloop

from controlplane.base.grpc_loop import run_grpc_loop
from controlplane.base.logging import get_logger, log_start
from controlplane.base.probes import ProbeAddressError, serve_probes
from controlplane.base.tasks import until_first
from controlplane.base.threads import THREAD_LIMIT_REMEDY, thread_shortage
from controlplane.cluster.gateway.source import EtcdCards
from controlplane.gateway.config.checks import CONTROL_CHECKS
from controlplane.gateway.config.program import exit_with, handle_signals, start_program
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.control import ControlLoop, FixedCards
from controlplane.gateway.dataplane import DataplaneClient
from controlplane.gateway.state import StateDir, StateError

PROGRAM = "akv-control"
EXIT_STATE = 3
_THREAD_PROBE_SECONDS = 2.0

_DESCRIPTION = (
    "Gateway control process. Reads cards and their health from etcd, pushes slot plans to the dataplane, "
    "and writes the status file."
)
_EXIT_CODES = """\
exit codes:
  0  stopped by SIGTERM or SIGINT, or the configuration is valid
  1  unexpected error; see the log
  2  invalid command line or configuration
  3  state_dir is unusable or locked by another akv-control
"""

log = get_logger("gateway")


def main(arguments: Sequence[str] | None = None) -> None:
    source = start_program(PROGRAM, _DESCRIPTION, _EXIT_CODES, CONTROL_CHECKS, arguments)
    try:
        with StateDir(Path(source.config.state_dir)) as state:
            run_grpc_loop(_serve(source, state), uvloop.new_event_loop)
    except StateError as error:
        exit_with(f"{source.path.name}: {error}", EXIT_STATE)
    except ProbeAddressError as error:
        exit_with(f"{source.path.name}: metrics: {error}")


async def _serve(settings: ConfigSource, state: StateDir) -> None:
    config = settings.config
    stop = handle_signals(settings)
    async with AsyncExitStack() as stack:
        dataplane = DataplaneClient(config.dataplane_socket)
        stack.push_async_callback(dataplane.close)
        loop = ControlLoop(settings, state, dataplane, EtcdCards if config.cluster_hostname else FixedCards)
        probes = serve_probes(config.metrics, loop.watchdog.problem, stop, lambda: loop.status.text)
        await stack.enter_async_context(probes)
        log_start()
        await until_first(loop.run(), _log_thread_shortages(), stop.wait())
    log.info("Stopped")


async def _log_thread_shortages() -> None:
    previous = None
    while True:
        shortage = thread_shortage()
        if shortage and not previous:
            log.warning("Thread limit reached", reason=shortage, fix=THREAD_LIMIT_REMEDY)
        elif previous and not shortage:
            log.info("Threads can be started again")
        previous = shortage
        await asyncio.sleep(_THREAD_PROBE_SECONDS)
