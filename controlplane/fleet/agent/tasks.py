"""Helpers for running blocking calls and installation commands."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import TypeVar

from controlplane.base.bounded_command import CommandError, bounded_process, last_lines
from controlplane.base.threads import start_daemon_thread

T = TypeVar("T")

KEPT_LINES = 15
_INHERITED = ("PATH", "HOME", "LANG", "TMPDIR", "SSL_CERT_FILE")


def in_thread(read: Callable[[], T]) -> asyncio.Future[T]:
    """Run a blocking call in a daemon thread, so that a hang does not prevent the process from exiting.

    `read` may raise only OSError or ValueError. After any other exception, the future never completes.
    """
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()  # The thread may then set the result after a cancellation.

    def work() -> None:
        try:
            result.set_result(read())
        except (OSError, ValueError) as error:
            result.set_exception(error)

    future = asyncio.wrap_future(result)
    # Retrieve the exception, to avoid a warning if nothing awaits the future.
    future.add_done_callback(lambda _: future.cancelled() or future.exception())
    try:
        start_daemon_thread(work, "discovery")
    except OSError as error:
        result.set_exception(error)
    return future


class StepError(Exception):
    """A command failed or timed out."""


async def run_step(
    command: Sequence[str | Path],
    *,
    seconds: float,
    progress: Callable[[str], None] = lambda line: None,
    environment: Mapping[str, str] | None = None,
    inherit: Sequence[int] = (),
) -> list[str]:
    """Run an installation command. Its process group is killed on timeout or cancellation.

    Args:
        command: Program and arguments.
        seconds: Timeout.
        progress: Called with each line of output.
        environment: Extra environment variables.
        inherit: File descriptors to pass to the command.

    Returns:
        The last lines of output.

    Raises:
        StepError: The command could not start, timed out or exited with a nonzero code.
    """
    argv = [str(arg) for arg in command]
    label = _command_label(argv)
    env = step_environment() | dict(environment or {})
    try:
        async with bounded_process(
            argv, seconds, merged=True, environment=env, inherit=inherit, display_name=label
        ) as process:
            lines = await last_lines(process, KEPT_LINES, progress)
            code = await process.wait()
    except CommandError as error:
        raise StepError(str(error)) from error
    if code != 0:
        raise StepError(f"{label} exited with code {code}: " + " | ".join(lines))
    return lines


def step_environment() -> dict[str, str]:
    """Build an installation command's environment.

    The command inherits `_INHERITED` and the proxy and pip variables, but not variables such as PYTHONPATH.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if name in _INHERITED or name.startswith("PIP_") or name.lower().endswith("_proxy")
    }
    return {**kept, "PYTHONUNBUFFERED": "1", "PIP_NO_INPUT": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


def _command_label(argv: Sequence[str]) -> str:
    """Return only the program and subcommand, because the arguments may contain package index credentials."""
    verb = next((arg for arg in argv[1:] if not arg.startswith("-")), "")
    return f"{Path(argv[0]).name} {verb}".strip()
