"""Manage an akv cluster.

Exit codes: 0 success, 1 failure, 2 usage error, 3 cluster service unreachable.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from clustercli.call import CallError, require_utf8
from clustercli.commands import (
    cards,
    cluster,
    dashboard,
    diagnostics,
    drain,
    namespaces,
    pki,
    recovery,
    stats,
)
from clustercli.fleet import group as fleet
from clustercli.groups import CommandGroup
from clustercli.output import escape_controls
from clustercli.session import Output, Session
from clustercli.target import TargetError, read_target
from controlplane.base.version_option import version_option

GLOBAL_OPTIONS = ("--host", "--output", "--timeout", "--ca", "--cert", "--key")
COMMAND_MODULES = (cluster, drain, cards, namespaces, stats, diagnostics, dashboard, recovery, pki, fleet)


class _TopLevel(CommandGroup):
    sections: ClassVar[Mapping[str, Sequence[str]]] = {
        "Cluster commands": (
            "create_cluster",
            "add_node",
            "remove_node",
            "drain_host",
            "get_cluster",
            "get_members",
        ),
        "Cache commands": ("cards", "plan", "namespace"),
        "Monitoring commands": ("alarms", "stats", "events", "doctor", "dashboard"),
        "Security and recovery commands": ("pki", "backup", "restore", "recover"),
        "Fleet commands": ("fleet",),
    }


app = typer.Typer(
    cls=_TopLevel,
    help=__doc__,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


@app.callback()
def options(
    context: typer.Context,
    host: Annotated[
        str | None,
        typer.Option(
            envvar="CLUSTERCLI_HOST",
            help="Cluster host as ADDR[:PORT] or unix:PATH. Default: the local host.",
        ),
    ] = None,
    ca: Annotated[
        Path | None, typer.Option(envvar="CLUSTERCLI_CA", help="The cluster's CA (AWC_SECURITY=mtls).")
    ] = None,
    cert: Annotated[
        Path | None, typer.Option(envvar="CLUSTERCLI_CERT", help="Client certificate with the admin role.")
    ] = None,
    key: Annotated[
        Path | None, typer.Option(envvar="CLUSTERCLI_KEY", help="Private key (mode 0600).")
    ] = None,
    output: Annotated[
        Output | None,
        typer.Option(help="Output format. Default: table, but json for get_cluster outside a terminal."),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(min=0.1, max=86400, help="Deadline in seconds (default: 10 for reads, 120 for writes)."),
    ] = None,
    _version: Annotated[bool, version_option("clustercli")] = False,
) -> None:
    try:
        target = read_target(host, ca, cert, key)
    except TargetError as error:
        raise typer.BadParameter(str(error)) from None
    context.obj = Session(target, output or _default_output(context.invoked_subcommand), timeout)


def _default_output(command: str | None) -> Output:
    """Return the default output format. A piped `get_cluster` prints JSON, as operators' scripts expect."""
    return Output.JSON if command == "get_cluster" and not sys.stdout.isatty() else Output.TABLE


for module in COMMAND_MODULES:
    module.register(app)


def hoist_global_options(arguments: Sequence[str]) -> list[str]:
    """Move global options in front of the command, so that users may also write them after the command.

    If the last argument is a global option without a value, only that option is returned, so that the parser
    reports the missing value. In front of the command, the option would take the command as its value.
    """
    front: list[str] = []
    rest: list[str] = []
    words = iter(arguments)
    for word in words:
        if word in GLOBAL_OPTIONS:
            value = next(words, None)
            if value is None:
                return [word]
            front += [word, value]
        elif word.startswith(tuple(f"{option}=" for option in GLOBAL_OPTIONS)):
            front.append(word)
        else:
            rest.append(word)
    return front + rest


def main() -> None:
    try:
        require_utf8(sys.argv[1:], os.environ)
        app(args=hoist_global_options(sys.argv[1:]), prog_name="clustercli")
    except CallError as error:
        typer.echo(escape_controls(f"clustercli: {error}"), err=True)
        sys.exit(error.exit_code)
