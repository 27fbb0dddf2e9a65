"""`akv-gateway`: the control process of a gateway pod."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import uvloop

from controlplane.base.config.cli import EXIT_CONFIG, GATEWAY_EPILOG_END, parse_config_arguments
from controlplane.base.config.gateway import ConfigError, GatewayConfig, load_gateway_config
from controlplane.base.config.gateway_checks import CONTROL_CHECKS, check_machine
from controlplane.base.logging import configure_logging, get_logger
from controlplane.gateway.control import ControlProcess
from controlplane.gateway.state import StateDir, StateError
from controlplane.gateway.status import MetricsAddressError

PROGRAM = "akv-gateway"
EXIT_STATE = 3

_DESCRIPTION = (
    "Gateway control process. Reads cards and their health from etcd, pushes slot plans to the dataplane, "
    "and writes the status file."
)
_EXIT_CODES = """\
exit codes:
  0  stopped by SIGTERM or SIGINT, or the configuration is valid
  1  unexpected error; see the log
  2  invalid command line or configuration
  3  state_dir is unusable or locked by another akv-gateway
"""


def main(arguments: Sequence[str] | None = None) -> None:
    invocation = parse_config_arguments(PROGRAM, _DESCRIPTION, _EXIT_CODES + GATEWAY_EPILOG_END, arguments)
    sys.exit(_validate(invocation.path) if invocation.only_validate else _run(invocation.path))


def _validate(path: Path) -> int:
    """Run the startup checks of both the control process and the dataplane."""
    try:
        config = load_gateway_config(path)
        _raise_on_problems(path, check_machine(config))
    except ConfigError as error:
        print(error, file=sys.stderr)
        return EXIT_CONFIG
    print(f"{path.name}: the configuration is valid")
    return 0


def _run(path: Path) -> int:
    try:
        config = load_gateway_config(path)
        _raise_on_problems(path, check_machine(config, CONTROL_CHECKS))
    except ConfigError as error:
        print(error, file=sys.stderr)
        return EXIT_CONFIG
    configure_logging(PROGRAM)
    try:
        with StateDir(Path(config.state_dir)) as state:
            uvloop.run(_serve(config, state))
    except StateError as error:
        print(f"{path.name}: {error}", file=sys.stderr)
        return EXIT_STATE
    except MetricsAddressError as error:
        print(f"{path.name}: metrics: {error}", file=sys.stderr)
        return EXIT_CONFIG
    return 0


def _raise_on_problems(path: Path, problems: Sequence[str]) -> None:
    if problems:
        raise ConfigError(path.name, problems)


async def _serve(config: GatewayConfig, state: StateDir) -> None:
    process = ControlProcess(config, state)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, process.stop.set)
    await process.run()
    get_logger("gateway").info("Stopped")


if __name__ == "__main__":
    main()
