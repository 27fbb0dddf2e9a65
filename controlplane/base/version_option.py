"""The --version option, in a module of its own because most programs do not import typer."""

from __future__ import annotations

import typer

from controlplane.base.version import program_version


def version_option(program: str) -> object:
    """Return the annotation of a bool parameter that prints the program's version and exits."""

    def show(requested: bool) -> None:
        if requested:
            typer.echo(program_version(program))
            raise typer.Exit

    return typer.Option("--version", callback=show, is_eager=True, help="Show the version.")
