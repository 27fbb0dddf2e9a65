"""The checks of `akv status` that both engines must pass, with the connector's default settings."""

from __future__ import annotations

import json
import random
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.engine_prompts import TOKENS, Server
from tests.support.procs import DEFAULT_TIMEOUT, python_module, wait_until

AKV_SOURCES = ("memory", "drives", "peers")
# Returns the engine's own count of all prompt tokens, and of those that it restored from akv.
EngineCounts = Callable[[], tuple[int, int]]


def akv_output(directory: Path, *arguments: str) -> str:
    command = python_module("akv.cli", *arguments, "--dir", directory)
    return subprocess.run(
        command, capture_output=True, text=True, timeout=DEFAULT_TIMEOUT, check=False
    ).stdout


def read_status(directory: Path) -> dict[str, Any]:
    return dict(json.loads(akv_output(directory, "status", "--json")))


def cache_notes(directory: Path) -> dict[str, str]:
    names = ("engine-changed", "short-prompts", "no-repeats", "small-cache")
    return {
        check["name"]: check["text"] for check in read_status(directory)["checks"] if check["name"] in names
    }


def wait_for_note(directory: Path, name: str) -> str:
    """Wait for a note, require that it is the only one, and return the screen of `akv status`."""
    wait_until(lambda: name in cache_notes(directory), f"the note {name}")
    assert cache_notes(directory).keys() == {name}
    return akv_output(directory, "status")


def new_prompt(length: int = TOKENS + 5) -> list[int]:
    return random.choices(range(512), k=length)


def check_useless_traffic(server: Server, directory: Path, min_tokens: int) -> None:
    """Require the notes about short prompts and about prompts that never repeat, on a new engine."""
    assert not cache_notes(directory)
    short = new_prompt(min_tokens - 1)
    server.complete(short)
    server.complete(short)
    assert f"whose minimum is {min_tokens} tokens" in wait_for_note(directory, "short-prompts")

    instructions = new_prompt()
    for timestamp in range(10):
        server.complete([*instructions[:20], timestamp, *instructions[20:]])
    wait_until(lambda: "10 prompts of" in cache_notes(directory).get("no-repeats", ""), "all prompts")
    assert "timestamp" in wait_for_note(directory, "no-repeats")


def _wait_for_equal_counts(directory: Path, counts: EngineCounts) -> dict[str, Any]:
    def equal_total() -> dict[str, Any] | None:
        total = read_status(directory)["traffic"]["total"]
        return total if sum(total["prompt_tokens"].values()) == counts()[0] else None

    total = wait_until(equal_total, "the prompt tokens to add up to the engine's count")
    assert sum(total["prompt_tokens"][source] for source in AKV_SOURCES) == counts()[1]
    assert total["restored_tokens"] == counts()[1]
    return dict(total)


def check_credit(server: Server, directory: Path, counts: EngineCounts) -> None:
    """Require that akv gets credit only for the tokens that the engine reports as restored.

    The engine must not have restored anything yet. Its caches must hold 2 prompts of `TOKENS`, but not 16.
    """
    fitting = [new_prompt() for _ in range(2)]
    for prefix in fitting * 4:
        server.complete(prefix + new_prompt(40))
    total = _wait_for_equal_counts(directory, counts)
    assert (total["hit_ratio"], total["restored_tokens"], total["saved_prefill_seconds"]) == (0, 0, 0)
    assert total["prompt_tokens"]["engine"] >= 6 * TOKENS
    assert not cache_notes(directory)

    overflowing = [new_prompt() for _ in range(16)]

    def restores() -> bool:
        for prefix in overflowing:
            server.complete(prefix + new_prompt(40))
        return counts()[1] > 0

    wait_until(restores, "a restore")
    total = _wait_for_equal_counts(directory, counts)
    restored = total["restored_tokens"]
    assert total["hit_ratio"] == restored / (restored + total["prompt_tokens"]["computed"])
    assert total["saved_prefill_seconds"] > 0
    assert not cache_notes(directory)
