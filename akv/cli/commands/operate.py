"""`akv status`, and the `clustercli` commands that apply to this machine's `akv serve`."""

from __future__ import annotations

import json
import os
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from google.protobuf.message import Message

from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import JsonFlag, gateway_directory_option
from akv.cli.status.report import fetch_status
from akv.cli.status.screen import status_text
from clustercli.call import EXIT_FAILED, EXIT_UNREACHABLE, CallError, require_utf8
from clustercli.commands import dashboard as dashboard_commands
from clustercli.commands import namespaces
from clustercli.commands import stats as stats_commands
from clustercli.dashboard.state import DashboardState
from clustercli.output import escape_controls
from clustercli.session import (
    READ_SECONDS,
    WRITE_SECONDS,
    Output,
    Session,
    WatchEvery,
    WatchFlag,
    Yes,
    confirm,
)
from clustercli.target import ADMIN_SOCKET, Target
from controlplane.base.backoff import Deadline
from controlplane.base.threads import THREAD_LIMIT_REMEDY, thread_shortage
from controlplane.gateway.server_paths import (
    DIRECTORY_VARIABLE,
    SYSTEM_PATHS,
    ServerPaths,
    connection_error,
    default_paths,
    link_of_socket,
    may_be_served,
)
from controlplane.health.assessment import HEALTHY
from controlplane.server.errors import ServerError

_POLL_SECONDS = 0.2

Directory = Annotated[Path | None, gateway_directory_option()]
Timeout = Annotated[
    float | None, typer.Option(min=0.1, max=86400, metavar="SECONDS", help="Deadline of each call.")
]

namespace = typer.Typer(
    help="List, clear and prune cache namespaces.", no_args_is_help=True, rich_markup_mode=None
)


def stats(
    context: typer.Context,
    directory: Directory = None,
    as_json: JsonFlag = False,
    timeout: Timeout = None,
    watch: WatchFlag = False,
    every: WatchEvery = 2.0,
) -> None:
    """Show hit ratio, misses by reason, throughput, latency, eviction age, wear and engines."""
    with _session(context, directory, timeout, as_json=as_json):
        stats_commands.stats(context, watch, every)


def status(
    context: typer.Context, directory: Directory = None, as_json: JsonFlag = False, timeout: Timeout = None
) -> None:
    """Show the cache's health, fill, hit ratio and read speed, and what needs attention.

    While the server is stopped, show the cache's files and their size instead.

    Exit codes: 0 healthy, 1 an alarm is active or a check failed, 2 usage error, 3 stopped or unreachable.
    """
    show_stopped = partial(_show_stopped, directory, as_json=as_json)
    with _session(context, directory, timeout, as_json=as_json, if_not_running=show_stopped):
        document = fetch_status(context.obj)
        context.obj.show(document, status_text)
    if document["health"] != HEALTHY:
        raise typer.Exit(EXIT_FAILED)


def _show_stopped(directory: Path | None, *, as_json: bool) -> None:
    from akv.cli.commands.stopped_status import print_stopped_status  # noqa: PLC0415 - slow import

    if print_stopped_status(_named(directory), as_json=as_json):
        raise typer.Exit(EXIT_UNREACHABLE)


def dashboard(
    context: typer.Context,
    directory: Directory = None,
    timeout: Timeout = None,
    port: dashboard_commands.Port = None,
) -> None:
    """Serve a read-only live view of the cache on loopback, and print its secret URL."""
    named = directory or os.environ.get(DIRECTORY_VARIABLE)
    run_command = f"akv run --dir {shlex.quote(os.path.abspath(named))}" if named else "akv run"
    with _session(context, directory, timeout):
        dashboard_commands.serve_dashboard(DashboardState(context.obj, run_command), port)


@namespace.command("list")
def list_namespaces(
    context: typer.Context,
    directory: Directory = None,
    as_json: JsonFlag = False,
    timeout: Timeout = None,
    watch: WatchFlag = False,
    every: WatchEvery = 2.0,
    all_tenants: namespaces.AllTenants = False,
) -> None:
    """List the namespaces and tenants that have blocks or a client, or were cleared.

    While the server is stopped, list those that it has served or cleared, without their sizes.
    """

    def list_stopped() -> None:
        from akv.cli.commands import stopped_namespaces as stopped  # noqa: PLC0415 - slow import

        if not watch and (paths := stopped.find_stopped(_named(directory))):
            stopped.show_list(
                _new_session(paths.api_socket, timeout, as_json), paths, all_tenants=all_tenants
            )
            raise typer.Exit

    with _session(context, directory, timeout, as_json=as_json, if_not_running=list_stopped):
        namespaces.list_namespaces(context, watch, every, all_tenants)


@namespace.command("clear")
def clear_namespace(
    context: typer.Context,
    name: namespaces.Name,
    tenant: namespaces.Tenant = None,
    directory: Directory = None,
    as_json: JsonFlag = False,
    timeout: Timeout = None,
) -> None:
    """Make every block of a namespace unreachable, or with --tenant only one tenant's blocks.

    If akv knows that no client has used the name, it records the clear, but the exit code is 1.

    The server may be stopped. Its peers then get the clear only at its next start, so the exit code is 1.
    """

    def clear_stopped(error: _NotRunningError) -> bool:
        from akv.cli.commands import stopped_namespaces as stopped  # noqa: PLC0415 - slow import

        if (paths := stopped.find_stopped(_named(directory))) is None:
            raise error
        return stopped.try_clear(_new_session(paths.api_socket, timeout, as_json), paths, target)

    with _exit_on_call_error():
        require_utf8([name], {})
        target = namespaces.name_to_clear(name, tenant)
        # A server that starts or stops holds its directory without answering, so wait for either outcome.
        deadline = Deadline(timeout or WRITE_SECONDS)
        while not deadline.expired:
            try:
                context.obj = _connect(directory, timeout, as_json=as_json)
                namespaces.clear(context, name, tenant)
            except _NotRunningError as error:
                if clear_stopped(error):
                    return
                time.sleep(_POLL_SECONDS)
            else:
                return
        raise CallError("the server is still starting or stopping; repeat the clear", EXIT_UNREACHABLE)


@namespace.command("prune")
@exit_on_error(ServerError, CallError)
def prune_namespaces(directory: Directory = None, yes: Yes = False, as_json: JsonFlag = False) -> None:
    """Delete a stopped server's records of earlier clears. The server then starts with an empty cache.

    With --peers, stop all servers and prune each of them, because a server adopts its peers' records again.
    In a cluster, run `clustercli namespace prune` instead.
    """
    from controlplane.server import stopped_cache  # noqa: PLC0415 - slow import

    named = _named(directory)
    paths = ServerPaths.inside(named) if named else default_paths()
    is_pruned = stopped_cache.has_clears(paths)
    if named and not stopped_cache.is_server_directory(paths):
        raise ServerError(stopped_cache.no_cache_text(paths))
    if is_pruned:
        if not yes:
            confirm(f"Every namespace of the server in {paths.state} loses its blocks.", '"prune"', "prune")
        stopped_cache.forget_clears(paths)
    if as_json:
        typer.echo(json.dumps({"directory": str(paths.state), "pruned": is_pruned}, indent=2))
    elif is_pruned:
        typer.echo("Pruned. The server's next start has an empty cache.")
    else:
        typer.echo(escape_controls(f"Nothing was changed, because {paths.state} has no record of a clear."))


class _NotRunningError(CallError):
    """No server listens on the API socket."""


class _ServerSession(Session):
    """A session whose error messages refer to `akv` and its options instead of `clustercli`."""

    program = "akv"
    alarms_command = "akv status"

    def call(self, action: str | None, request: Message, seconds: float = READ_SECONDS) -> Any:
        try:
            return super().call(action, request, seconds)
        except CallError:
            _require_reachable(Path(self.target.address.removeprefix("unix:")))
            raise


@contextmanager
def _session(
    context: typer.Context,
    directory: Path | None,
    timeout: float | None,
    *,
    as_json: bool = False,
    if_not_running: Callable[[], None] = lambda: None,
) -> Iterator[None]:
    """Set `context.obj` to the session that `clustercli` commands expect, and exit if a call fails."""
    with _exit_on_call_error():
        try:
            context.obj = _connect(directory, timeout, as_json=as_json)
            yield
        except _NotRunningError:
            if_not_running()
            raise


@contextmanager
def _exit_on_call_error() -> Iterator[None]:
    try:
        yield
    except CallError as error:
        typer.echo(escape_controls(f"akv: {error}"), err=True)
        raise typer.Exit(error.exit_code) from None


def _connect(directory: Path | None, timeout: float | None, *, as_json: bool) -> Session:
    socket = _find_api_socket(directory)
    try:
        _require_reachable(socket)
    except _NotRunningError:
        if named := _named(directory):
            raise _absent_server_error(ServerPaths.inside(named)) from None
        raise
    return _new_session(socket, timeout, as_json)


def _absent_server_error(paths: ServerPaths) -> CallError:
    """Say why no server answers in the directory that the user has named."""
    from controlplane.server import stopped_cache  # noqa: PLC0415 - slow import

    if not stopped_cache.is_server_directory(paths):
        return CallError(stopped_cache.no_cache_text(paths), EXIT_UNREACHABLE)
    return _NotRunningError(
        f"the server in {paths.state} is stopped, or is still starting; start `akv serve` with this --dir",
        EXIT_UNREACHABLE,
        transient=True,
    )


def _new_session(socket: Path, timeout: float | None, as_json: bool) -> Session:
    return _ServerSession(Target(f"unix:{socket}"), Output.JSON if as_json else Output.TABLE, timeout)


def _named(directory: Path | None) -> Path | None:
    named = directory or os.environ.get(DIRECTORY_VARIABLE)
    return Path(named) if named else None


def _find_api_socket(directory: Path | None) -> Path:
    """Return the API socket of the server that `--dir` or `$AKV_DIR` specifies.

    Without either, try the user's `akv serve`, then root's `akv serve`, and then the cluster service.
    """
    if named := directory or os.environ.get(DIRECTORY_VARIABLE):
        paths = ServerPaths.inside(Path(named))
        if paths.state == SYSTEM_PATHS.state and may_be_served(SYSTEM_PATHS.api_socket):
            return SYSTEM_PATHS.api_socket  # Root's default server has its sockets in another directory.
        _refuse_gateway_without_api(paths)
        return paths.api_socket
    for socket in (default_paths().api_socket, SYSTEM_PATHS.api_socket, ADMIN_SOCKET):
        if may_be_served(socket):
            return socket
    for paths in (default_paths(), SYSTEM_PATHS):
        _refuse_gateway_without_api(paths)
    raise _NotRunningError(
        "found no running server of this user or of root. The server of `akv run` stops after its last "
        "engine, and keeps the blocks. Start `akv serve` (if installed, with systemctl), or pass its --dir. "
        "For a cluster, run this as root on a cluster host",
        EXIT_UNREACHABLE,
    )


def _refuse_gateway_without_api(paths: ServerPaths) -> None:
    if link_of_socket(paths.gateway_socket):  # This folder has only the socket of a server's engines.
        return
    if not may_be_served(paths.api_socket) and may_be_served(paths.gateway_socket):
        raise CallError(
            f"the gateway in {paths.runtime} has no status of its own; start this host's awide-cluster, run "
            "clustercli on another host of the cluster, or read the gateway's metrics",
            EXIT_UNREACHABLE,
        )


def _require_reachable(socket: Path) -> None:
    error = connection_error(socket)
    if isinstance(error, PermissionError):
        raise CallError(
            f"no permission to use {socket}; run this as root, or as a user who may write to the socket",
            EXIT_UNREACHABLE,
        )
    if error is not None:
        raise _NotRunningError(
            f"cannot connect to {socket} ({error.strerror or error}); start `akv serve`, or pass its --dir",
            EXIT_UNREACHABLE,
            transient=True,
        )
    if shortage := thread_shortage():  # gRPC needs threads of its own.
        raise CallError(f"cannot ask the server: {shortage}; {THREAD_LIMIT_REMEDY}", EXIT_UNREACHABLE)
