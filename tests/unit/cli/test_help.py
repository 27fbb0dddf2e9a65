"""Rules for the options and the help of every `akv` command."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import redirect_stdout

import pytest

from tests.support.akv_command import run_akv


def walk_help(*command: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the help of each command below `command` that has no subcommands."""
    with redirect_stdout(io.StringIO()) as output:
        assert run_akv(*command, "--help") == 0
    text, _, subcommands = output.getvalue().partition("\nCommands:")
    if not subcommands:
        yield " ".join(command), text
    for name in re.findall(r"^  (\S+)", subcommands, re.MULTILINE):
        yield from walk_help(*command, name)


@pytest.fixture(scope="module")
def helps() -> dict[str, str]:
    return dict(walk_help())


def test_help_has_no_python_types_and_no_options_of_the_installer(helps: dict[str, str]) -> None:
    type_name = r"<[\w\[\] ]+>"
    for text in helps.values():
        assert not re.findall(rf"{type_name}|installer|--prepare|--cluster-dir", text), text


def test_every_command_with_a_result_takes_json(helps: dict[str, str]) -> None:
    assert {name for name, text in helps.items() if "  --json  " not in text} == {"serve", "run", "dashboard"}


def test_the_units_command_exists_but_is_not_listed(helps: dict[str, str]) -> None:
    assert "gateway or agent" in dict(walk_help("prepare"))["prepare"]
    assert "prepare" not in helps
