"""The programs' launchers, each in a new interpreter."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.procs import python_environment

RUN_VERSION = """
import contextlib, gc, json, runpy, sys
sys.argv[1:] = ["--version"]
with contextlib.suppress(SystemExit):
    runpy.run_module({package!r}, run_name="__main__")
print(json.dumps([gc.isenabled(), gc.get_freeze_count(), list(sys.modules)]))
"""


def last_line(script: str) -> str:
    command = [sys.executable, "-c", script]
    return subprocess.check_output(command, env=python_environment(), text=True).splitlines()[-1]


@pytest.mark.parametrize(
    ("package", "unused"),
    [
        ("controlplane.apps.akv_control", {"aiohttp", "rich"}),
        ("controlplane.apps.akv_exporter", {"aiohttp", "grpc", "rich"}),
        ("akv.cli", {"aiohttp", "akv_client", "grpc", "rich"}),
        ("clustercli", {"aiohttp", "structlog"}),
    ],
)
def test_program_collects_garbage_again_and_skips_unused_libraries(package: str, unused: set[str]) -> None:
    collecting, frozen, modules = json.loads(last_line(RUN_VERSION.format(package=package)))
    assert collecting
    assert frozen > 10_000
    assert not unused.intersection(modules)


def test_importing_a_program_leaves_the_collector_alone() -> None:
    script = (
        "import gc; before = gc.get_freeze_count(); import clustercli.__main__, clustercli.main; "
        "print(gc.isenabled(), gc.get_freeze_count() - before)"
    )
    assert last_line(script) == "True 0"
