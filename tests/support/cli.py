"""Runs clustercli in the test's own process or as a subprocess, with the same exit codes and output."""

from __future__ import annotations

import contextlib
import functools
import io
import json
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import structlog
import typer

from akv.cli.local import LocalCluster
from clustercli.main import main
from tests.support.paths import REPO_ROOT
from tests.support.procs import python_environment, python_module

# Cached, because tests poll with clustercli, and building the command tree takes seven times as long as
# running a command.
_get_command = functools.cache(typer.main.get_command)


@dataclass(frozen=True)
class Outcome:
    """Exit code and output of one run."""

    returncode: int
    stdout: str
    stderr: str


def run_cli(*arguments: str) -> Outcome:
    """Run clustercli in this process. The output includes anything that other threads print meanwhile."""
    with mock.patch("typer.main.get_command", _get_command):
        return run_main(main, "clustercli", *arguments)


def cli(cluster: LocalCluster, *arguments: str) -> Outcome:
    """Run clustercli against the cluster's first host."""
    return run_cli("--host", cluster.hosts[0].endpoint, *arguments)


def query(cluster: LocalCluster, *arguments: str) -> Any:
    """Return the JSON output of a command that must succeed."""
    outcome = cli(cluster, "--output", "json", *arguments)
    assert outcome.returncode == 0, outcome.stderr
    return json.loads(outcome.stdout)


def run_main(entry: Callable[[], object], program: str, *arguments: str) -> Outcome:
    """Run a program's entry point in this process. The program must exit by itself, such as on an error."""
    out, err, code = io.StringIO(), io.StringIO(), 0
    with (
        _logging_as_before(),
        mock.patch.object(sys, "argv", [program, *arguments]),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        try:
            entry()
        except SystemExit as ended:
            code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
    return Outcome(code, out.getvalue(), err.getvalue())


@contextlib.contextmanager
def _logging_as_before() -> Iterator[None]:
    """Restore the test process's logging configuration on exit, because an entry point replaces it."""
    root, structured = logging.getLogger(), structlog.get_config()
    handlers, level = root.handlers[:], root.level
    try:
        yield
    finally:
        structlog.configure(**structured)
        root.handlers[:], root.level = handlers, level


def run_program(*arguments: str) -> Outcome:
    """Run clustercli as a subprocess."""
    done = subprocess.run(
        python_module("clustercli", *arguments),
        capture_output=True,
        text=True,
        env=python_environment(),
        cwd=REPO_ROOT,
        timeout=60,
        check=False,
    )
    return Outcome(done.returncode, done.stdout, done.stderr)
