"""Diagnostic commands: alarms, events, doctor."""

from __future__ import annotations

import contextlib
import json
import time
from typing import Annotated, Any

import typer

from akv.v1 import cluster_pb2, fleet_pb2
from clustercli.call import EXIT_FAILED, CallError
from clustercli.output import escape_controls, to_document
from clustercli.render import cluster as render_cluster
from clustercli.render.status import alarms_table
from clustercli.session import CHECK_SECONDS, READ_SECONDS, Output, Session, session_of

# Long-poll duration of `events --follow`.
FOLLOW_SECONDS = 15.0
RETRY_SECONDS = 2.0


def register(app: typer.Typer) -> None:
    app.command("alarms")(alarms)
    app.command("events")(events)
    app.command("doctor")(doctor)


def alarms(context: typer.Context) -> None:
    """Show the active alarms and their fixes, even without a quorum. Exits with 1 if there is an alarm."""
    session = session_of(context)
    document = to_document(session.call("alarms", cluster_pb2.ListAlarmsRequest()))
    session.show(document, alarms_table)
    if document["alarms"]:
        raise typer.Exit(EXIT_FAILED)


def events(
    context: typer.Context,
    limit: Annotated[int, typer.Option("--limit", min=1, max=1000, help="Number of events to show.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", help="Print new events until interrupted.")] = False,
) -> None:
    """Show the cluster's event log, newest last."""
    session = session_of(context)
    response = _fetch(session, after=0, limit=limit, wait=0.0)
    document = to_document(response)
    if not follow and session.output is Output.JSON:
        session.view(document, str)
        return
    session.print_banner(session.status())
    if not follow:
        _print_events(session, document["events"])
        return
    with contextlib.suppress(KeyboardInterrupt):
        _follow(session, document["events"])


def _follow(session: Session, new_events: list[dict[str, Any]]) -> None:
    """Print events as they arrive, retrying while the host is unavailable."""
    last_number = 0
    while True:
        _print_events(session, new_events)
        last_number = max([last_number, *(event["number"] for event in new_events)])
        try:
            response = _fetch(session, after=last_number, limit=0, wait=FOLLOW_SECONDS)
        except CallError as error:
            typer.echo(escape_controls(f"clustercli: {error}"), err=True)
            time.sleep(RETRY_SECONDS)
            new_events = []
            continue
        new_events = to_document(response)["events"]


def _print_events(session: Session, new_events: list[dict[str, Any]]) -> None:
    for event in new_events:
        line = json.dumps(event, ensure_ascii=False)
        typer.echo(
            line if session.output is Output.JSON else escape_controls(render_cluster.event_line(event))
        )


def _fetch(session: Session, after: int, limit: int, wait: float) -> cluster_pb2.ListEventsResponse:
    request = cluster_pb2.ListEventsRequest(after=after, limit=limit, wait_seconds=wait)
    seconds = READ_SECONDS + wait
    response: cluster_pb2.ListEventsResponse = session.call("events", request, seconds)
    return response


def doctor(
    context: typer.Context,
    node: Annotated[str, typer.Option("--node", help="Check this GPU host through its agent instead.")] = "",
    via: Annotated[
        str, typer.Option("-n", "--via", help="Also check connectivity to the cluster of this host.")
    ] = "",
    token: Annotated[
        str,
        typer.Option(
            envvar="CLUSTERCLI_TOKEN",
            help="Join token. With -n and mTLS, lets cluster hosts check that they can reach this host.",
        ),
    ] = "",
) -> None:
    """Check a host's configuration and suggest fixes.

    Exits with 1 if a check failed. Warnings do not affect the exit code.
    """
    session = session_of(context)
    if node and via:
        raise typer.BadParameter("--node and --via are mutually exclusive")
    if not via:
        # Ignore CLUSTERCLI_TOKEN, which may have been set for add_node.
        source = context.get_parameter_source("token")
        if token and source is not None and source.name == "COMMANDLINE":
            raise typer.BadParameter("--token is for -n HOST: name a host of the cluster to join")
        token = ""
    request = (
        fleet_pb2.CheckNodeRequest(node_id=node)
        if node
        else cluster_pb2.CheckHostRequest(via_host=via, token=token)
    )
    response = session.call("doctor", request, CHECK_SECONDS)
    document = render_cluster.doctor_document(response)
    # Print the alarms only for a GPU node, because a cluster host's checks already include them.
    if node:
        session.print_banner(session.status())
    session.show(document, render_cluster.doctor_table)
    if document["failed"]:
        raise typer.Exit(EXIT_FAILED)
