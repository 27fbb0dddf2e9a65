"""Runs the `akv` command in tests."""

from __future__ import annotations

import io
import json
import logging
import os
import signal
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import psutil
import pytest
import structlog

from akv.cli.main import main
from tests.support.other_user import open_to_others
from tests.support.procs import Program, python_environment, python_module

START_TIMEOUT = 180.0


def run_akv(*arguments: object) -> object:
    """Run the command in this process and return its exit code."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    # Save the process-wide settings that `akv serve` changes.
    log_config = structlog.get_config()
    log_handlers = logging.root.handlers[:]
    log_level = logging.root.level
    umask = os.umask(0o022)
    try:
        with pytest.raises(SystemExit) as exit_info:
            main([str(argument) for argument in arguments])
    finally:
        os.umask(umask)
        structlog.configure(**log_config)
        logging.root.handlers[:] = log_handlers
        logging.root.setLevel(log_level)
        for number, handler in handlers.items():
            signal.signal(number, handler)
    return exit_info.value.code


def run_verify(*arguments: object) -> tuple[set[str], dict[str, str]]:
    """Run `akv verify`. Return the passed checks, and the cause of each failed check. `speed` is ignored."""
    with redirect_stdout(io.StringIO()) as output:
        code = run_akv("verify", "--json", *arguments)
    print(output.getvalue())
    assert "127.0.0.1" not in output.getvalue()
    checks = json.loads(output.getvalue())["checks"]
    passed = {name for name, check in checks.items() if check["status"] == "passed"}
    causes = {name: check["cause"] for name, check in checks.items() if check["status"] == "failed"}
    assert (code == 1) == bool(causes)
    causes.pop("speed", None)
    return passed - {"speed"}, causes


def verify_report(url: str, max_context: int) -> dict[str, Any]:
    """Run `akv verify --json`, and return its report whatever the verdicts are."""
    with redirect_stdout(io.StringIO()) as output:
        run_akv("verify", "--json", "--max-context", max_context, url)
    report: dict[str, Any] = json.loads(output.getvalue())
    return report


def survey_server(url: str, max_context: int) -> dict[str, Any]:
    """Run `akv verify --json` on a server without a GPU, and return the report's entry for that server."""
    server: dict[str, Any] = verify_report(url, max_context)["servers"][0]
    for worker in server["workers"]:
        assert worker["releases"]["akv"]
        assert worker["releases"]["torch"]
        assert {worker[name] for name in ("gpu", "driver", "free_gpu_bytes", "total_gpu_bytes")} == {None}
    return server


def start_akv(*arguments: object, **environment: str) -> Program:
    command = python_module("akv.cli", *map(str, arguments))
    return Program(command, name="akv", env=python_environment(environment))


def start_akv_as_nobody(*arguments: object, launcher: Sequence[str] = ()) -> Program:
    """Start `akv` as root with `--user=nobody`, even if Python or the clone is in a private directory."""
    command = python_module("akv.cli", *arguments, "--user=nobody")
    return Program([*launcher, *open_to_others(), *command], name="akv")


def processes_using(directory: Path) -> list[str]:
    """Return the command lines that mention the directory."""
    lines = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    return [line for line in lines if str(directory) in line]


def write_trace(path: Path, prompts: Sequence[Sequence[int]]) -> Path:
    rows = (
        {"timestamp": 0, "input_length": 512 * len(ids), "output_length": 1, "hash_ids": ids}
        for ids in prompts
    )
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def write_conversations(path: Path, *conversations: Sequence[tuple[float, list[list[int]]]]) -> Path:
    """Write an agentic trace. Each request is given as its time and its ranges of block ids."""

    def request(time: float, ranges: list[list[int]]) -> dict[str, object]:
        return {"t": time, "input_length": 64 * sum(b - a for a, b in ranges), "hash_ranges": ranges}

    lines = (json.dumps({"requests": [request(*turn) for turn in turns]}) for turns in conversations)
    path.write_text("".join(line + "\n" for line in lines))
    return path
