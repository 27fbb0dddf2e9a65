"""`akv-dataplane`: the data path of a gateway pod."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import uvloop

from controlplane.base.grpc_loop import run_grpc_loop
from controlplane.base.logging import get_logger
from controlplane.base.output import drain_stderr
from controlplane.base.probes import ProbeAddressError
from controlplane.gateway.config.checks import DATAPLANE_CHECKS
from controlplane.gateway.config.program import exit_with, start_program
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import ConfigError
from dataplane._native import BACKENDS, Dataplane, ListenError
from dataplane.host import HostSetupError, linked_socket
from dataplane.memory_tier import MemoryTierSize
from dataplane.process import make_dataplane, serve
from dataplane.resources import check_resources

PROGRAM = "akv-dataplane"

_DESCRIPTION = (
    "Moves KV blocks between the clients of one gateway pod and the cards: shared memory and sockets on one "
    "side, NVMe-oF on the other. akv-control supplies the list of cards."
)
_EXIT_CODES = """\
exit codes:
  0  stopped by SIGTERM or SIGINT, or the configuration is valid
  1  unexpected error, or the shutdown timed out; see the log
  2  invalid arguments or configuration, or an address is in use
"""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `akv-dataplane`. `_EXIT_CODES` lists the exit codes."""
    checks = (*DATAPLANE_CHECKS, check_resources)
    backends = f" (backends: {', '.join(BACKENDS)})"
    source = start_program(PROGRAM, _DESCRIPTION, _EXIT_CODES, checks, arguments, backends)
    try:
        _run(source)
    except ConfigError as error:
        exit_with(str(error))
    except (HostSetupError, ListenError) as error:
        exit_with(f"{source.path.name}: {error}")
    except ProbeAddressError as error:
        exit_with(f"{source.path.name}: dataplane_probes: {error}")


def _run(source: ConfigSource) -> None:
    tier = MemoryTierSize(source.config.memory_tier_size)
    try:
        dataplane = make_dataplane(source.config, tier)
    except RuntimeError as error:
        exit_with(f"{PROGRAM}: {error}", 1)
    has_keeper = tier.off_reason is None and _start_memory_keeper(dataplane)
    with linked_socket(Path(source.config.client_socket)):
        run_grpc_loop(serve(source, dataplane, tier), uvloop.new_event_loop)
    if has_keeper:
        drain_stderr()
        os._exit(0)  # The dataplane's destructor would free the tier here, instead of in the keeper.


def _start_memory_keeper(dataplane: Dataplane) -> bool:
    try:
        dataplane.start_memory_keeper()
    except RuntimeError as error:
        get_logger("dataplane").warning(
            "A large memory tier will delay this process's exit",
            error=str(error),
            fix="use Linux 5.3 or later, and allow pidfd_open and clone",
        )
        return False
    return True
