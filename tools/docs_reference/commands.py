"""The page of commands, from each program's help."""

import contextlib
import io
import os
import pkgutil
import re
import sys
import tomllib
from collections.abc import Callable, Iterator
from unittest import mock

from controlplane.base.programs import NATIVE_PROGRAMS
from tools.docs_reference.source import ROOT


def page() -> Iterator[str]:
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    yield "# Commands\n"
    yield "The `--help` of each Python program. `akv-softcard` and `akv-nvme` print their own.\n"
    for program, entry_point in sorted(scripts.items()):
        if program in NATIVE_PROGRAMS:
            continue
        # Call `main` directly, because `__main__:start` would call `gc.freeze` in this process.
        main = pkgutil.resolve_name(entry_point.replace("__main__:start", "main:main"))
        yield from describe_command(main, [program])


def describe_command(main: Callable[[], None], command: list[str]) -> Iterator[str]:
    """Yield a Markdown section with the help of `command`, then one for each subcommand."""
    with (
        mock.patch.object(sys, "argv", [*command, "--help"]),
        # Click would otherwise put the name of a `python -m` caller into the usage line.
        mock.patch.object(sys.modules["__main__"], "__package__", None),
        mock.patch.dict(os.environ, COLUMNS="90", clear=True),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.suppress(SystemExit),
    ):
        main()
    # Typer pads its lines, and colours them if it was imported on a CI runner.
    text = re.sub(r"(?m) +$", "", re.sub(r"\x1b\[[\d;]*m", "", output.getvalue())).strip()
    yield f"#{'#' * len(command)} {' '.join(command)}\n\n```text\n{text}\n```\n"
    listing = text.lower().partition("commands:\n")[2]
    for subcommand in re.findall(r"(?m)^  ([\w-]+)", listing):
        yield from describe_command(main, [*command, subcommand])
