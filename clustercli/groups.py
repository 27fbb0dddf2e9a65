"""Groups of commands, and the list of commands in their help."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import typer
from typer.core import TyperGroup


class CommandGroup(TyperGroup):
    """A group whose help shows the whole first sentence of each command, which Typer would truncate."""

    # The names of the commands under each heading. By default, there is one list of all commands.
    sections: ClassVar[Mapping[str, Sequence[str]]] = {}

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        sections = self.sections or {"Commands": self.list_commands(ctx)}
        width = max(map(len, self.commands))
        for heading, names in sections.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(sys.maxsize)) for name in names
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)


def new_group(description: str, default: Callable[..., None] | None = None) -> typer.Typer:
    """Return an empty group of commands.

    Args:
        description: The group's help text.
        default: The command that the group's name alone runs. Typer also calls it before each subcommand, so
            it must return if `invoked_subcommand` is set. Without a default, the name alone prints the help.
    """
    return typer.Typer(
        cls=CommandGroup,
        help=description,
        callback=default,
        invoke_without_command=default is not None,
        no_args_is_help=default is None,
        rich_markup_mode=None,
    )
