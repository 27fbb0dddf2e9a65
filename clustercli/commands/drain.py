"""The drain_host command."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Annotated

import typer

from akv.v1 import cache_pb2 as pb
from clustercli.call import EXIT_FAILED, CallError
from clustercli.output import escape_controls, to_document
from clustercli.poller import Poller
from clustercli.render import cache as render_cache
from clustercli.session import session_of

POLL_SECONDS = 1.0
PROGRESS_SECONDS = 5.0
# `drain_host` fails if the cluster does not respond for this long. An etcd election takes less, even on a
# busy host, so a longer outage means that the quorum is lost or the cluster service has stopped.
OUTAGE_SECONDS = 20.0


def register(app: typer.Typer) -> None:
    app.command("drain_host")(drain_host)


def drain_host(
    context: typer.Context,
    node: Annotated[
        str, typer.Option("-n", "--node", help="Name of the storage host. Default: the target host.")
    ] = "",
    seconds: Annotated[
        int, typer.Option(min=0, max=3600, help="Seconds to wait for active dialogs to move.")
    ] = 120,
    undo: Annotated[bool, typer.Option("--undo", help="Cancel the drain.")] = False,
) -> None:
    """Drain a storage host's cards before a restart or upgrade.

    Afterwards the cards return to service automatically, except cards drained with `cards drain`. If the
    cluster is idle, the command returns without waiting.
    """
    session = session_of(context)
    started = session.call("drain_host", pb.DrainHostRequest(host=node, seconds=seconds, undo=undo))
    request = pb.GetHostDrainRequest(host=started.host)
    if undo:
        session.show(session.fetch("drain_host", request), render_cache.host_undrained_text)
        return
    if started.no_receiver:
        status = pb.GetHostDrainResponse(host=started.host, state=pb.HOST_DRAIN_STATE_NO_RECEIVER)
    else:
        status = wait_for_drain(lambda: session.call("drain_host", request), seconds)
    session.show(to_document(status), render_cache.host_drained_text)


def wait_for_drain(
    fetch: Callable[[], pb.GetHostDrainResponse],
    seconds: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> pb.GetHostDrainResponse:
    """Print a drain's progress for up to `seconds`, and return the last status.

    `fetch` queries the status. The wait ends early if no dialog can move: the cluster is idle, the host has
    no card in service, or no other host can receive the dialogs.

    Raises:
        CallError: The drain was cancelled, or the cluster stopped responding.
    """
    poller = Poller()
    answered_at = clock()
    print_at = answered_at
    deadline = answered_at + seconds
    while clock() < answered_at + OUTAGE_SECONDS:
        if (status := poller.fetch(fetch)) is not None:
            answered_at = clock()
            if status.state == pb.HOST_DRAIN_STATE_NOT_DRAINING:
                raise CallError(
                    f"drain_host: the drain of {status.host} ended early, because it was undone, the host "
                    "restarted, or all other hosts are stopping too; see clustercli events",
                    EXIT_FAILED,
                )
            if status.state != pb.HOST_DRAIN_STATE_DRAINING or answered_at >= deadline:
                return status
            if answered_at >= print_at:
                print_at = answered_at + PROGRESS_SECONDS
                line = render_cache.host_draining_text(to_document(status), deadline - answered_at)
                typer.echo(escape_controls(line), err=True)
        sleep(POLL_SECONDS)
    raise CallError("drain_host: the cluster stopped responding; check clustercli get_members", EXIT_FAILED)
