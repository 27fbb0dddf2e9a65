"""Serve a cluster host's metrics to Prometheus. Each command runs as a separate service."""

from __future__ import annotations

from typing import Annotated

import typer

from controlplane.base.version_option import version_option
from controlplane.exporters import card, ping, witness

PROGRAM = "akv-exporter"

app = typer.Typer(
    help=__doc__,
    add_completion=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
app.command("card")(card.command)
app.command("ping")(ping.command)
app.command("witness")(witness.command)


@app.callback()
def options(
    _version: Annotated[bool, version_option(PROGRAM)] = False,
) -> None:
    pass


def main() -> None:
    app(prog_name=PROGRAM)
