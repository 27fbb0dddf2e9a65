"""Run, size and check a KV cache."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Annotated, Any

import typer
from typer.core import TyperArgument, TyperCommand

from controlplane.base.version_option import version_option

# Each command is a module of `akv.cli.commands`. The commands need different libraries, so only the selected
# command is imported.
COMMANDS = {
    "size": "Size the cache for a model.",
    "serve": "Run the cache on this server.",
    "run": "Run an engine with the cache.",
    "verify": "Check akv on running vLLM or SGLang servers.",
    "demo": "Check the cache's behaviour under faults.",
    "replay": "Replay a request trace through a gateway.",
    "remove": "Delete the files of a stopped cache.",
    "prepare": "Give a service's user access to its files.",
}
# Only the systemd units run these commands, so the help omits them.
_HIDDEN_COMMANDS = {"prepare"}
# These commands share the module `akv.cli.commands.operate`.
_OPERATE_COMMANDS = {
    "status": "Show the cache's health on one screen.",
    "stats": "Show traffic and misses by namespace, and wear.",
    "dashboard": "Watch the cache in a browser.",
    "namespace": "List, clear and prune cache namespaces.",
}
# `akv run` passes all flags after the engine's name to the engine.
_CONTEXT_SETTINGS = {"run": {"allow_interspersed_args": False}}


class _Command(TyperCommand):
    """A command whose help omits the Python type that Typer prints after each argument's name."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        arguments = []
        flags = []
        for parameter in self.get_params(ctx):
            if record := parameter.get_help_record(ctx):
                name, description = record
                if isinstance(parameter, TyperArgument):
                    arguments.append((name.split()[0], description))
                else:
                    flags.append(record)
        for title, records in (("Arguments", arguments), ("Options", flags)):
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)


def options(
    _version: Annotated[bool, version_option("akv")] = False,
) -> None:
    pass


def import_command(arguments: Sequence[str]) -> ModuleType | None:
    """Import and return the module of the command in `arguments`, or return None without a known command."""
    name = next((word for word in arguments if not word.startswith("-")), None)
    if name in _OPERATE_COMMANDS:
        return importlib.import_module("akv.cli.commands.operate")
    return importlib.import_module(f"akv.cli.commands.{name}") if name in COMMANDS else None


def main(arguments: Sequence[str] | None = None) -> None:
    arguments = sys.argv[1:] if arguments is None else arguments
    app = typer.Typer(
        help=__doc__,
        callback=options,
        add_completion=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
    )
    module = import_command(arguments)
    for name, summary in (COMMANDS | _OPERATE_COMMANDS).items():
        # A command that was not imported gets a stub, because it only has to appear in the help.
        command = getattr(module, name, lambda: None)
        if isinstance(command, typer.Typer):
            for subcommand in command.registered_commands:
                subcommand.cls = _Command
            app.add_typer(command, name=name)
        else:
            settings = _CONTEXT_SETTINGS.get(name)
            hidden = name in _HIDDEN_COMMANDS
            add = app.command(
                name, cls=_Command, short_help=summary, context_settings=settings, hidden=hidden
            )
            add(command)
    app(args=arguments, prog_name="akv")
