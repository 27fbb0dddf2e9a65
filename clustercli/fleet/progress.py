"""Polling of long-running operations, with progress on stderr."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

import typer

from akv.v1 import fleet_pb2
from clustercli.call import EXIT_FAILED, CallError
from clustercli.fleet.render.fleet import progress_text, shard_state
from clustercli.output import escape_controls
from clustercli.poller import Poller
from clustercli.session import Session

POLL_SECONDS = 0.5

Document = dict[str, Any]
# Extracts status lines from a document. Each line is keyed by the item that it describes.
Lines = Callable[[Document], dict[str, str]]


def warn(warnings: Iterable[str]) -> None:
    """Print the service's warnings about a request that it accepted."""
    for warning in warnings:
        typer.echo(escape_controls(f"clustercli: warning: {warning}"), err=True)


def list_shards(session: Session, model: str) -> Document:
    """Fetch the shards of `model`. An empty name selects all models."""
    request = fleet_pb2.ListShardsRequest(model=model)
    return session.fetch("fleet shards", request)


def shard_lines(document: Document) -> dict[str, str]:
    """Return a status line for each shard and each unplaced replica."""
    lines = {shard["shard_id"]: _shard_line(shard) for shard in document["shards"]}
    lines |= {
        replica["replica_id"]: f"{replica['replica_id']} is unplaced: {replica['reason']}"
        for replica in document["unplaced"]
    }
    if document["waiting"]:
        lines["waiting"] = document["waiting"]
    return lines


def follow(
    fetch: Callable[[], Document],
    done: Callable[[Document], bool],
    action: str,
    seconds: float,
    *,
    lines: Lines = shard_lines,
    status_command: str = "clustercli fleet shards",
) -> Document:
    """Poll until an operation finishes, printing status lines as they change.

    Args:
        fetch: Returns the current state.
        done: Returns True for a final state.
        action: Name of the operation, for the timeout message.
        seconds: Maximum time to wait.
        lines: Extracts status lines from a state.
        status_command: Command that the timeout message suggests.

    Returns:
        The final state.

    Raises:
        CallError: The wait timed out or a call failed permanently.
    """
    deadline = time.monotonic() + seconds
    printed: dict[str, str] = {}
    poller = Poller()
    while True:
        document = poller.fetch(fetch)
        if document is not None:
            _print_changes(lines(document), printed)
            if done(document):
                return document
        if time.monotonic() >= deadline:
            raise CallError(
                f"{action}: not done within {seconds:g} s; still in progress, see {status_command}",
                EXIT_FAILED,
            )
        time.sleep(POLL_SECONDS)


def _print_changes(lines: dict[str, str], printed: dict[str, str]) -> None:
    for name in [name for name in printed if name not in lines]:
        del printed[name]
        typer.echo(f"{name}: gone", err=True)
    for name, line in lines.items():
        if printed.get(name) != line:
            printed[name] = line
            typer.echo(escape_controls(line), err=True)


def _shard_line(shard: Document) -> str:
    parts = (
        f"{shard['shard_id']}: {shard_state({**shard, 'retry_in_seconds': 0})} on {shard['node_id']}",
        progress_text(shard["progress"]),
        shard["reason"],
    )
    return ", ".join(filter(None, parts))
