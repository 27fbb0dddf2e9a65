"""awide-cluster: the cluster service of a storage or witness host.

Exit codes: 0 stopped by a signal, 1 runtime failure, 2 invalid settings, state or etcd binary.
"""

from __future__ import annotations

import asyncio
import os
import signal
from functools import partial
from pathlib import Path
from typing import Annotated, NoReturn

import grpc
import typer

from controlplane.base.config.errors import ConfigError
from controlplane.base.disk_errors import error_text, is_disk_error
from controlplane.base.extras import require_extra
from controlplane.base.files import ForeignDataError
from controlplane.base.grpc_loop import run_grpc_loop
from controlplane.base.logging import configure_logging, log_start
from controlplane.base.probes import ProbeAddressError
from controlplane.base.request_errors import RequestError, Unavailable
from controlplane.base.version_option import version_option
from controlplane.cluster.etcd.binary import EtcdBinaryError, install_hint
from controlplane.cluster.etcd.member_file import MembershipFileError
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.service import (
    AlreadyRunningError,
    ClusterService,
    check_directories,
    lock_state_dir,
)
from controlplane.cluster.settings import ClusterSettings, load_settings
from controlplane.fleet.leader.service import Fleet
from controlplane.security.credentials import CredentialsError

PROGRAM = "awide-cluster"
EXIT_FAILURE, EXIT_BAD_CONFIG = 1, 2

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode=None)


def _channel(host_credentials: HostCredentials, target: str) -> grpc.aio.Channel:
    """Open a channel for the fleet service, which expects failures as Unavailable."""
    try:
        return host_credentials.channel(target)
    except RequestError as error:
        raise Unavailable(str(error)) from error


async def _serve(settings: ClusterSettings) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    host_credentials = HostCredentials(settings)
    fleet = Fleet(
        settings.host, require_identity=host_credentials.secure, channel=partial(_channel, host_credentials)
    )
    await ClusterService(settings, host_credentials, plugins=[fleet]).run(stop)


@app.command(help=__doc__)
def run(
    config_dir: Annotated[
        Path, typer.Option(help="Directory of awide-cluster.env and adpcli_compat.env.")
    ] = Path("/etc/adp/awide-cluster"),
    validate_config: Annotated[
        bool, typer.Option("--validate-config", help="Check the settings and exit.")
    ] = False,
    _version: Annotated[bool, version_option(PROGRAM)] = False,
) -> None:
    """Run the service, or check its settings."""
    try:
        settings = load_settings(config_dir, os.environ)
    except ConfigError as error:
        _exit_with_error(str(error), EXIT_BAD_CONFIG)
    if validate_config:
        typer.echo(f"{PROGRAM}: the settings of host {settings.host} are valid")
        return
    require_extra(PROGRAM, "cluster", "docker", "grpc_health", "grpc_reflection")
    configure_logging(PROGRAM)
    log_start()
    try:
        check_directories(settings)
        with lock_state_dir(settings.state_dir):
            run_grpc_loop(_serve(settings))
    except (MembershipFileError, CredentialsError, ForeignDataError) as error:
        _exit_with_error(str(error), EXIT_BAD_CONFIG)
    except EtcdBinaryError as error:
        _exit_with_error(f"{error}; {install_hint()}", EXIT_BAD_CONFIG)
    except ProbeAddressError as error:
        _exit_with_error(f"AWC_PROBES: {error}", EXIT_FAILURE)
    except AlreadyRunningError as error:
        _exit_with_error(str(error), EXIT_FAILURE)
    except OSError as error:
        message = error_text(error) if is_disk_error(error) else f"{error}: {_remedy(error)}"
        _exit_with_error(message, EXIT_FAILURE)


def _remedy(error: OSError) -> str:
    """Suggest a fix for a file error or a bind error."""
    if error.filename is not None:
        return "make the path writable for the service's user, or correct the setting"
    return "free the address, or change AWC_ADDRESS, AWC_LISTEN_ADDRESS, AWC_API_PORT or AWC_ENROLL_PORT"


def _exit_with_error(message: str, code: int) -> NoReturn:
    typer.echo(f"{PROGRAM}: {message}", err=True)
    raise typer.Exit(code)


def main() -> None:
    app(prog_name=PROGRAM)
