"""The commands of `fleet nodes`."""

from __future__ import annotations

import contextlib
import json
import time
from functools import partial
from typing import Annotated, Any

import typer

from akv.v1 import fleet_pb2
from clustercli.call import EXIT_FAILED
from clustercli.fleet import progress
from clustercli.fleet.render import fleet as render_fleet
from clustercli.groups import new_group
from clustercli.output import escape_log_line, to_document
from clustercli.poller import Poller
from clustercli.session import (
    WRITE_SECONDS,
    Output,
    Session,
    WatchEvery,
    WatchFlag,
    session_of,
)

FOLLOW_SECONDS = 1.0
LOGS_SECONDS = 30.0
# A log response of this size suggests that more lines are waiting, because an agent returns at most 256 KiB
# or 5,000 lines per call.
BACKLOG_CHARS = 64 << 10
NodeName = Annotated[str, typer.Argument(help="Name of the node.")]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for completion.")]
WaitSeconds = Annotated[float, typer.Option("--for", min=1, max=604800, help="Seconds to wait at most.")]


def register(app: typer.Typer) -> None:
    group = new_group("List the GPU nodes, or inspect, drain or forget one.", default=nodes)
    group.command("show")(show)
    group.command("logs")(logs)
    group.command("weights")(weights)
    group.command("drain")(drain)
    group.command("forget")(forget)
    app.add_typer(group, name="nodes")


def nodes(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    if context.invoked_subcommand is not None:
        return
    session = session_of(context)
    fetch = partial(session.fetch, "fleet nodes", fleet_pb2.ListNodesRequest())
    session.present(fetch, render_fleet.nodes_table, watch, every)


def show(context: typer.Context, name: NodeName, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """Show a node's hardware, shards and events."""
    session = session_of(context)
    fetch = partial(session.fetch, "fleet nodes show", fleet_pb2.GetNodeRequest(node_id=name))
    session.present(fetch, render_fleet.node_table, watch, every)


def logs(
    context: typer.Context,
    name: NodeName,
    source: Annotated[str, typer.Argument(help="`agent`, or a shard's id.")] = "agent",
    lines: Annotated[int, typer.Option("--lines", min=1, max=5000, help="Number of lines to show.")] = 100,
    follow: Annotated[bool, typer.Option("--follow", help="Print new lines until interrupted.")] = False,
) -> None:
    """Show the log of a node's agent or of one of its shards."""
    session = session_of(context)
    document = _logs(session, fleet_pb2.GetLogsRequest(node_id=name, source=source, lines=lines))
    _print_lines(session, document, follow=follow)
    if follow:
        with contextlib.suppress(KeyboardInterrupt):
            _follow(session, name, source, document["cursor"])


def _follow(session: Session, name: str, source: str, cursor: str) -> None:
    """Tail the log, resuming from the cursor after an outage of the node or the leader."""
    poller = Poller()
    behind = False
    while True:
        time.sleep(0.0 if behind else FOLLOW_SECONDS)
        request = fleet_pb2.GetLogsRequest(node_id=name, source=source, lines=5000, cursor=cursor)
        document = poller.fetch(partial(_logs, session, request))
        if document is not None:
            cursor = document["cursor"]
            _print_lines(session, document, follow=True)
        # Skip the next sleep while there is a backlog. Otherwise log rotation could delete unread lines.
        behind = document is not None and _size(document["lines"]) >= BACKLOG_CHARS


def _size(lines: list[str]) -> int:
    return sum(len(line) + 1 for line in lines)


def _logs(session: Session, request: fleet_pb2.GetLogsRequest) -> dict[str, Any]:
    return session.fetch("fleet nodes logs", request, LOGS_SECONDS)


def _print_lines(session: Session, document: dict[str, Any], *, follow: bool) -> None:
    if session.output is Output.TABLE:
        for line in document["lines"]:
            typer.echo(escape_log_line(line))
    elif not follow:
        session.show(document, str)
    elif document["lines"]:
        typer.echo(json.dumps(document, ensure_ascii=False))


def drain(
    context: typer.Context,
    name: NodeName,
    undo: Annotated[bool, typer.Option("--undo", help="Make the node schedulable again.")] = False,
    wait: Wait = True,
    seconds: WaitSeconds = 1800.0,
) -> None:
    """Mark a node unschedulable and move its replicas to other nodes."""
    session = session_of(context)
    request = fleet_pb2.DrainNodeRequest(node_id=name, undo=undo)
    response = session.call("fleet nodes drain", request, WRITE_SECONDS)
    if wait and not undo:
        progress.follow(
            lambda: _shards_on(session, name), lambda d: not d["shards"], f"drain of {name}", seconds
        )
    document = {"node_id": name, "draining": not undo, "shard_ids": list(response.shard_ids)}
    session.show(document, lambda d: _drain_summary(d, wait=wait))


def _shards_on(session: Session, name: str) -> dict[str, Any]:
    document = progress.list_shards(session, "")
    on_node = [shard for shard in document["shards"] if shard["node_id"] == name]
    return {**document, "shards": on_node, "unplaced": []}


def _drain_summary(document: dict[str, Any], *, wait: bool) -> str:
    name, shards = document["node_id"], ", ".join(document["shard_ids"])
    if not document["draining"]:
        return f"Node {name} is schedulable again"
    state = "is empty" if wait or not shards else f"is draining {shards}"
    return f"Node {name} is unschedulable and {state}"


def weights(
    context: typer.Context,
    name: NodeName,
    remove: Annotated[
        list[str] | None, typer.Option("--remove", help="Remove this path; may be repeated.")
    ] = None,
) -> None:
    """List or remove model weights on a node.

    Exits with 1 if the node refuses to remove a path.
    """
    session = session_of(context)
    if not remove:
        session.view(_list_weights(session, name), render_fleet.weights_table)
        return
    request = fleet_pb2.RemoveNodeWeightsRequest(node_id=name, paths=remove)
    response = session.call("fleet nodes weights", request, WRITE_SECONDS)
    session.show({"node_id": name, **to_document(response)}, render_fleet.removed_text)
    if response.kept:
        raise typer.Exit(EXIT_FAILED)


def _list_weights(session: Session, name: str) -> dict[str, Any]:
    request = fleet_pb2.GetNodeRequest(node_id=name)
    response = session.call("fleet nodes weights", request)
    return {"node_id": name, **to_document(response.node.weights)}


def forget(context: typer.Context, name: NodeName) -> None:
    """Remove a decommissioned node from the inventory. Its agent must be disconnected."""
    session = session_of(context)
    request = fleet_pb2.ForgetNodeRequest(node_id=name)
    session.call("fleet nodes forget", request, WRITE_SECONDS)
    session.show({"node_id": name}, lambda d: f"Node {d['node_id']} is forgotten")
