"""Card commands: cards, cards drain, cards forget, cards limit, plan."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.groups import new_group
from clustercli.output import to_document
from clustercli.render import cache as render_cache
from clustercli.render import cluster as render_cluster
from clustercli.session import WRITE_SECONDS, WatchEvery, WatchFlag, session_of
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT


def register(app: typer.Typer) -> None:
    group = new_group("List the cards, or drain, forget or limit them.", default=cards)
    group.command("drain")(drain)
    group.command("forget")(forget)
    group.command("limit")(limit)
    app.add_typer(group, name="cards")
    app.command("plan")(plan)


def cards(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    if context.invoked_subcommand is not None:
        return
    session = session_of(context)
    fetch = partial(session.fetch, "cards", cluster_pb2.ListCardsRequest())
    session.present(fetch, render_cluster.cards_table, watch, every)


def drain(
    context: typer.Context,
    serial: Annotated[str, typer.Argument(help="Serial number of the card.")],
    undo: Annotated[bool, typer.Option("--undo", help="Let the card take new data again.")] = False,
    watch: WatchFlag = False,
    every: WatchEvery = 2.0,
) -> None:
    """Stop storing new data on a card, and move its active dialogs to other cards.

    The card still serves reads. Repeat the command, or pass --watch, to see the progress.
    """
    session = session_of(context)
    session.call("cards drain", cache_pb2.DrainCardRequest(xdp_serial=serial, undo=undo), WRITE_SECONDS)
    fetch = partial(session.fetch, "cards drain", cache_pb2.GetDrainRequest(xdp_serial=serial))
    session.present(fetch, render_cache.drain_text, watch, every)


def forget(
    context: typer.Context,
    serial: Annotated[str, typer.Argument(help="Serial number of the card.")],
    even_if_listed: Annotated[
        bool,
        typer.Option(
            "--even-if-listed", help="Proceed even if a host lists the card, which then re-registers."
        ),
    ] = False,
) -> None:
    """Remove a card from the registry and free its slot. Other cards may change slots."""
    session = session_of(context)
    request = cluster_pb2.ForgetCardRequest(xdp_serial=serial, even_if_listed=even_if_listed)
    response = session.call("cards forget", request, WRITE_SECONDS)
    session.show(to_document(response), render_cluster.forgotten_text)


def limit(
    context: typer.Context,
    count: Annotated[
        int, typer.Argument(min=DEFAULT_CARD_LIMIT, max=MAX_CARD_LIMIT, help="Number of cards.")
    ],
) -> None:
    """Set the maximum number of cards in use. Raising the limit keeps all slots and cached blocks."""
    session = session_of(context)
    response = session.call("cards limit", cluster_pb2.SetCardLimitRequest(card_limit=count), WRITE_SECONDS)
    session.show(to_document(response), render_cluster.limit_text)


def plan(
    context: typer.Context,
    num_dbs: Annotated[
        int,
        typer.Option(
            "--num-dbs", min=1, max=1 << 20, help="num_dbs of the gateways: the fingerprint depends on it."
        ),
    ] = 128,
    watch: WatchFlag = False,
    every: WatchEvery = 2.0,
) -> None:
    """Show the slot plan and its hash (fingerprint), as gateways compute them from the registered cards."""
    session = session_of(context)
    fetch = partial(session.fetch, "plan", cluster_pb2.ShowPlanRequest(num_dbs=num_dbs))
    session.present(fetch, render_cluster.plan_table, watch, every)
