"""Fabric commands: fabric-test, fabric-scan."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from akv.v1 import fleet_pb2

from clustercli.call import EXIT_FAILED, CallError
from clustercli.output import escape_controls, to_document
from clustercli.render import fabric as render_fabric
from clustercli.session import Session, session_of

SCAN_SECONDS = 210.0
# Added to the test's deadline, because the node may have to install perftest first.
TEST_EXTRA_SECONDS = 330.0

Document = dict[str, Any]


def register(app: typer.Typer) -> None:
    app.command("fabric-test")(fabric_test)
    app.command("fabric-scan")(fabric_scan)


def fabric_test(
    context: typer.Context,
    client: Annotated[str, typer.Argument(help="The node that sends.")],
    server: Annotated[str, typer.Argument(help="The node that receives.")],
    seconds: Annotated[int, typer.Option("--seconds", min=1, max=600, help="Length of each test.")] = 5,
    message_bytes: Annotated[
        int, typer.Option("--message-bytes", min=1, max=16 << 20, help="Size of one message.")
    ] = 1 << 20,
    fabric: Annotated[str, typer.Option("--fabric", help="Only the adapters on this fabric.")] = "",
    tcp: Annotated[
        bool, typer.Option("--tcp", help="Test TCP between the node addresses instead of RDMA.")
    ] = False,
) -> None:
    """Measure the bandwidth between two nodes, rail by rail, and grade each against its link's rate.

    A rail is a pair of ports, one per node. Exits with 1 unless every rail reaches 90 % of its link's rate.
    """
    session = session_of(context)
    if tcp and fabric:
        raise typer.BadParameter("--tcp and --fabric are mutually exclusive")
    rails = [fleet_pb2.Rail()] if tcp else _pair_rails(session, client, server, fabric)
    results = []
    for number, rail in enumerate(rails, start=1):
        typer.echo(
            escape_controls(f"rail {number} of {len(rails)}: {render_fabric.rail_text(to_document(rail))}"),
            err=True,
        )
        request = fleet_pb2.TestRailRequest(
            client_node=client, server_node=server, rail=rail, seconds=seconds, message_bytes=message_bytes
        )
        results.append(_measure(session, request))
        typer.echo(escape_controls(f"  {render_fabric.result_text(results[-1])}"), err=True)
    document = {"client_node": client, "server_node": server, "seconds": seconds, "rails": results}
    session.show(document, render_fabric.rails_table)
    if not all(result["grade"] == "good" or (tcp and not result["error"]) for result in results):
        raise typer.Exit(EXIT_FAILED)


def _pair_rails(session: Session, client: str, server: str, fabric: str) -> list[fleet_pb2.Rail]:
    request = fleet_pb2.PairRailsRequest(client_node=client, server_node=server, fabric=fabric)
    response = session.call("fabric-test", request)
    return list(response.rails)


def _measure(session: Session, request: fleet_pb2.TestRailRequest) -> Document:
    """Test one rail. A failed test is returned in the `error` key; an unreachable host raises CallError."""
    rail = to_document(request.rail)
    problem = rail.pop("problem")
    response = fleet_pb2.TestRailResponse(rate_gbps=request.rail.rate_gbps, gid_index=-1)
    if not problem:
        seconds = request.seconds + TEST_EXTRA_SECONDS
        try:
            response = session.call("fabric-test", request, seconds)
        except CallError as error:
            if error.exit_code != EXIT_FAILED:
                raise
            problem = str(error).partition(": ")[2] or str(error)
    return {**rail, **to_document(response), "error": problem}


def fabric_scan(
    context: typer.Context,
    node: Annotated[
        str, typer.Argument(help="Node to scan from. Default: show the leader's latest scans.")
    ] = "",
    hca: Annotated[
        str, typer.Argument(help="Port as ADAPTER or ADAPTER/PORT. Default: the first active port.")
    ] = "",
    fabric: Annotated[str, typer.Option("--fabric", help="Show the latest scan of this fabric.")] = "",
) -> None:
    """Show the topology of an InfiniBand or RoCE fabric.

    Exits with 1 if the scan failed.
    """
    session = session_of(context)
    if node and fabric:
        raise typer.BadParameter("--fabric and NODE are mutually exclusive")
    if not node:
        _show_maps(session, fabric)
        return
    typer.echo(f"scanning from {node}; a large fabric takes minutes", err=True)
    name, port = _parse_port(hca)
    request = fleet_pb2.ScanFabricRequest(node_id=node, hca=name, port=port)
    response = session.call("fabric-scan", request, SCAN_SECONDS)
    session.show({"node_id": node, **to_document(response)}, render_fabric.scan_text)


def _show_maps(session: Session, fabric: str) -> None:
    request = fleet_pb2.ListFabricMapsRequest(fabric=fabric)
    response = session.call("fabric-scan", request)
    session.show(to_document(response), render_fabric.map_text if fabric else render_fabric.maps_table)
    if any(scan.error for scan in response.maps):
        raise typer.Exit(EXIT_FAILED)


def _parse_port(text: str) -> tuple[str, int]:
    """Split ADAPTER[/PORT]. Port 0 lets the fleet service choose."""
    name, slash, number = text.partition("/")
    if slash and not (
        len(number) <= 3 and number.isascii() and number.isdecimal() and 1 <= int(number) <= 255
    ):
        raise typer.BadParameter(f"{text!r} is not ADAPTER/PORT, as in mlx5_0/1")
    return name, int(number) if slash else 0
