"""Entry point of `akv-agent`, the node agent for GPU and storage hosts."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from controlplane.base.config.cli import EXIT_CONFIG, parse_config_arguments
from controlplane.base.config.errors import ConfigError
from controlplane.base.extras import require_extra
from controlplane.base.grpc_loop import run_grpc_loop
from controlplane.base.logging import configure_logging, get_logger, log_start
from controlplane.base.output import queue_stderr
from controlplane.fleet.agent.logs import RotatingLog
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.fleet.agent.state import AgentState, StateError

PROGRAM = "akv-agent"
DEFAULT_CONFIG = "/etc/akv/agent.yaml"
EXIT_STATE = 3
LOG_BYTES, LOG_FILES = 8 << 20, 4

_EPILOG = """\
exit codes:
  0  stopped by SIGTERM or SIGINT (shards keep running), or the configuration is valid
  1  unexpected error; see the log
  2  invalid command line or configuration, or the extra akv-server[fleet] is missing
  3  state_dir is unusable or locked by another akv-agent

AKV_AGENT_<KEY> environment variables override the file. See docs/fleet.md.
"""


class Tee:
    """Writes log lines to stderr and to the file that `clustercli fleet nodes logs` reads."""

    def __init__(self, path: Path, stderr: TextIO) -> None:
        self._file = RotatingLog(path, LOG_BYTES, LOG_FILES)
        self._stderr = stderr

    def write(self, text: str) -> int:
        self._file.write(text.encode("utf-8", "replace"))
        return self._stderr.write(text)

    def flush(self) -> None:
        self._stderr.flush()


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse_config_arguments(
        PROGRAM,
        "Report this node's hardware to the cluster leader and run the shards that it assigns.",
        _EPILOG,
        arguments,
        default=DEFAULT_CONFIG,
        config_help=f"configuration file (default: {DEFAULT_CONFIG})",
        validate_help="validate FILE (or the --config file) and exit",
    )
    try:
        config = AgentConfig.load_yaml(options.path, os.environ)
    except ConfigError as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_CONFIG)
    if options.only_validate:
        print(f"{options.path.name}: the configuration of node {config.node_id} is valid")
        sys.exit(0)
    require_extra(PROGRAM, "fleet", "pynvml")
    sys.exit(_run(config))


def _run(config: AgentConfig) -> int:
    try:
        with AgentState(Path(config.state_dir)) as state:
            configure_logging(PROGRAM, stream=Tee(state.log, queue_stderr()))  # type: ignore[arg-type]
            log_start()
            run_grpc_loop(_serve(config, state))
    except StateError as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return EXIT_STATE
    return 0


async def _serve(config: AgentConfig, state: AgentState) -> None:
    from controlplane.fleet.agent.service import Agent  # noqa: PLC0415 - needs the extra

    agent = Agent(config, state)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, agent.stop.set)
    await agent.run()
    get_logger("agent").info("Stopped")
