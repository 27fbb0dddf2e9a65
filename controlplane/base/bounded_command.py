"""Subprocesses with a timeout, bounded output and cleanup of their process group."""

from __future__ import annotations

import asyncio
import os
import signal
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from controlplane.base.threads import start_process

# Time to wait for a killed command's pipes to close.
REAP_SECONDS = 2.0
# Limits per output line: bytes buffered, and characters passed to the caller.
MAX_LINE = 1 << 20
MAX_REPORTED_CHARS = 2000
_READ_BYTES = 65536


class CommandError(Exception):
    """A command failed to start, timed out or exceeded its output limit."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """Exit code, stdout and stderr of a command."""

    code: int
    output: bytes
    errors: bytes


@asynccontextmanager
async def bounded_process(
    command: Sequence[str],
    seconds: float,
    *,
    merged: bool = False,
    environment: Mapping[str, str] | None = None,
    inherit: Sequence[int] = (),
    display_name: str = "",
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a command in a new session and kill its process group when the block exits.

    Args:
        command: Program and arguments.
        seconds: Timeout for the whole `async with` block.
        merged: Redirect stderr into the stdout pipe.
        environment: Replaces the inherited environment.
        inherit: File descriptors to pass to the child.
        display_name: Name in error messages. Defaults to the program.

    Raises:
        CommandError: The command could not start or timed out.
    """
    name = display_name or command[0]
    try:
        process = await start_process(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT if merged else asyncio.subprocess.PIPE,
            env=environment,
            pass_fds=inherit,
            start_new_session=True,
            limit=MAX_LINE,
        )
    except (OSError, ValueError) as error:
        raise CommandError(f"{name} can't be run: {error}") from error
    try:
        async with asyncio.timeout(seconds):
            yield process
    except TimeoutError:
        raise CommandError(f"{name} gave no answer within {seconds:g} s") from None
    finally:
        await _kill_and_reap(process)


async def run_bounded(
    command: Sequence[str], seconds: float, max_bytes: int, environment: Mapping[str, str] | None = None
) -> CommandResult:
    """Run a command to completion and capture its output.

    Args:
        command: Program and arguments.
        seconds: Timeout after which the command is killed.
        max_bytes: Output limit, applied separately to stdout and stderr.
        environment: Replaces the inherited environment.

    Raises:
        CommandError: The command could not start, timed out or exceeded the output limit.
    """
    async with bounded_process(command, seconds, environment=environment) as process:
        try:
            return await _communicate(process, max_bytes)
        except _OutputLimitError:
            raise CommandError(f"{command[0]} printed more than {max_bytes} bytes") from None


async def last_output(process: asyncio.subprocess.Process, max_bytes: int) -> bytes:
    """Read the stdout of a `bounded_process` until EOF, and return its last `max_bytes`."""
    assert process.stdout is not None
    output = bytearray()
    while data := await process.stdout.read(_READ_BYTES):
        output += data
        del output[:-max_bytes]
    return bytes(output)


async def last_lines(
    process: asyncio.subprocess.Process, count: int, progress: Callable[[str], None]
) -> list[str]:
    """Read the stdout of a `bounded_process` until EOF.

    Args:
        process: The running command.
        count: The number of lines to return.
        progress: Called with each non-empty line, stripped and cut to `MAX_REPORTED_CHARS`.

    Returns:
        The last lines that `progress` received.
    """
    assert process.stdout is not None
    lines: deque[str] = deque(maxlen=count)
    while True:
        try:
            data = await process.stdout.readline()
        except ValueError:  # line exceeds MAX_LINE
            continue
        if not data:
            return list(lines)
        line = data.decode("utf-8", "replace").strip()[:MAX_REPORTED_CHARS]
        if line:
            lines.append(line)
            progress(line)


async def _communicate(process: asyncio.subprocess.Process, max_bytes: int) -> CommandResult:
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with asyncio.TaskGroup() as group:
            output = group.create_task(_read(process.stdout, max_bytes))
            errors = group.create_task(_read(process.stderr, max_bytes))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return CommandResult(await process.wait(), output.result(), errors.result())


class _OutputLimitError(Exception):
    pass


async def _read(stream: asyncio.StreamReader, max_bytes: int) -> bytes:
    output = bytearray()
    while chunk := await stream.read(_READ_BYTES):
        output += chunk
        if len(output) > max_bytes:
            raise _OutputLimitError
    return bytes(output)


async def _kill_and_reap(process: asyncio.subprocess.Process) -> None:
    """Kill the process group, whose other members may hold the pipes, and reap the child.

    The pipes are drained because asyncio reports the exit only after they reach EOF.
    """
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    try:
        async with asyncio.timeout(REAP_SECONDS):
            for stream in (process.stdout, process.stderr):
                while stream is not None and await stream.read(_READ_BYTES):
                    pass
            await process.wait()
    except TimeoutError:
        pass  # a descendant outside the process group still holds a pipe
    finally:
        # Close the pipes even if this cleanup is cancelled. Otherwise the garbage collector might try to
        # close the transport after the event loop has closed.
        process._transport.close()  # type: ignore[attr-defined]
