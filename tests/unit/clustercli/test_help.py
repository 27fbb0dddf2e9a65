"""The names of clustercli's commands, in its help and wherever the project mentions a command."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from clustercli.call import EXIT_UNREACHABLE
from clustercli.main import app
from tests.support.cli import run_cli
from tests.support.paths import REPO_ROOT


def walk_groups(group: Any, *path: str) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, group
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from walk_groups(command, *path, name)


@pytest.fixture(scope="module")
def groups() -> dict[tuple[str, ...], Any]:
    return dict(walk_groups(typer.main.get_command(app)))


def test_help_lists_every_command_with_a_whole_sentence(groups: dict[tuple[str, ...], Any]) -> None:
    for path, group in groups.items():
        listing = run_cli(*path, "--help").stdout.lower().partition("commands:\n")[2]
        visible = [name for name, command in group.commands.items() if not command.hidden]
        assert sorted(re.findall(r"(?m)^  (\S+)", listing)) == sorted(visible)
        assert "..." not in listing


@pytest.mark.parametrize(
    "command",
    [
        "create_cluster --name kv-cache",
        "add_node -n storage-1",
        "remove_node -n storage-1",
        "get_cluster",
        "doctor",
        "fabric-test A B",
    ],
)
def test_commands_of_the_operators_manual_are_accepted(command: str) -> None:
    assert run_cli("--host", "127.0.0.1:1", *command.split()).returncode == EXIT_UNREACHABLE


@pytest.mark.parametrize(
    "command", ["nodes", "nodes drain a", "models", "models stop a", "fabrics", "fabrics forget a"]
)
def test_error_names_the_fleet_command(command: str) -> None:
    outcome = run_cli("--host", "127.0.0.1:1", "fleet", *command.split())
    assert outcome.stderr.startswith(f"clustercli: fleet {command.removesuffix(' a')}: ")


def test_mentioned_commands_exist(groups: dict[tuple[str, ...], Any]) -> None:
    mention = re.compile(r"(?m)(?:^|`|see )clustercli((?: [a-z][\w-]*)+)")
    for pattern in ("*.md", "docs/**/*.md", "akv/**/*.py"):
        for file in REPO_ROOT.glob(pattern):
            for command in mention.findall(file.read_text()):
                words = tuple(command.split())
                for index, word in enumerate(words):
                    group = groups.get(words[:index])
                    assert group is None or word in group.commands, f"{file}: clustercli{command}"
