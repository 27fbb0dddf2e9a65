"""Membership commands: create_cluster, add_node, remove_node, get_cluster, get_members."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any

import typer

from akv.v1 import cluster_pb2
from clustercli.render import cluster as render_cluster
from clustercli.session import WRITE_SECONDS, WatchEvery, WatchFlag, session_of


def register(app: typer.Typer) -> None:
    app.command("create_cluster")(create_cluster)
    app.command("add_node")(add_node)
    app.command("remove_node")(remove_node)
    app.command("get_cluster")(get_cluster)
    app.command("get_members")(get_members)


def create_cluster(
    context: typer.Context, name: Annotated[str, typer.Option("--name", help="Name of the new cluster.")]
) -> None:
    """Create a cluster with the target host as its first member."""
    session = session_of(context)
    request = cluster_pb2.CreateClusterRequest(name=name)
    response = session.call("create_cluster", request, WRITE_SECONDS)
    document = {"cluster_uuid": response.cluster_uuid, "cluster_name": name}
    if response.join_token:
        document["join_token"] = response.join_token
    session.show(document, _create_summary)


def _create_summary(document: dict[str, Any]) -> str:
    text = f"Cluster {document['cluster_name']} is created, uuid {document['cluster_uuid']}"
    if "join_token" in document:
        text += (
            f"\nRun this on the next host (the token is single-use and valid for a day):\n"
            f"  clustercli add_node -n THIS_HOST --token {document['join_token']}"
        )
    return text


def add_node(
    context: typer.Context,
    node: Annotated[str, typer.Option("-n", "--node", help="A host that is in the cluster, ADDR[:PORT].")],
    token: Annotated[
        str,
        typer.Option(
            envvar="CLUSTERCLI_TOKEN", help="One-time join token, from create_cluster or pki token (mtls)."
        ),
    ] = "",
) -> None:
    """Join the target host to the cluster of the host given with -n."""
    session = session_of(context)
    request = cluster_pb2.AddNodeRequest(via_host=node, token=token)
    response = session.call("add_node", request, WRITE_SECONDS)
    document = {"cluster_uuid": response.cluster_uuid, "cluster_name": response.cluster_name}
    session.show(document, lambda d: f"The host is in cluster {d['cluster_name']}, uuid {d['cluster_uuid']}")


def remove_node(
    context: typer.Context,
    node: Annotated[str, typer.Option("-n", "--node", help="Name of the host to remove.")],
    forget_cards: Annotated[
        bool,
        typer.Option("--forget-cards", help="Also free the slots of the host's cards. Other cards may move."),
    ] = False,
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Also revoke the host's certificate name permanently.")
    ] = False,
) -> None:
    """Remove a host from the cluster. Can be run against any host."""
    session = session_of(context)
    request = cluster_pb2.RemoveNodeRequest(host=node, forget_cards=forget_cards, revoke=revoke)
    response = session.call("remove_node", request, WRITE_SECONDS)
    document = {"host": node, "forgotten_serials": list(response.forgotten_serials)}
    session.show(document, partial(_remove_summary, forget_cards=forget_cards))


def _remove_summary(document: dict[str, Any], *, forget_cards: bool) -> str:
    forgotten = ", ".join(document["forgotten_serials"])
    if forgotten:
        cards = f"forgotten cards: {forgotten}"
    elif forget_cards:
        cards = "it has no cards left to forget"
    else:
        cards = "its cards keep their slots"
    return f"Host {document['host']} is out of the cluster; {cards}"


def get_cluster(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """Show hosts, cards, health and quorum."""
    session = session_of(context)

    def fetch() -> dict[str, Any]:
        request = cluster_pb2.GetClusterRequest()
        response = session.call("get_cluster", request)
        return render_cluster.cluster_document(response)

    session.present(fetch, render_cluster.cluster_table, watch, every)


def get_members(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """Show the etcd members."""
    session = session_of(context)

    def fetch() -> dict[str, Any]:
        request = cluster_pb2.GetMembersRequest(probe=True)
        response = session.call("get_members", request)
        return render_cluster.members_document(response)

    session.present(fetch, render_cluster.members_table, watch, every)
