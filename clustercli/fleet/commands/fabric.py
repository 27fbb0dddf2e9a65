"""The commands of `fleet fabrics`."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from akv.v1 import fleet_pb2
from clustercli.call import EXIT_FAILED, CallError
from clustercli.fleet.render import fabric as render_fabric
from clustercli.groups import new_group
from clustercli.output import escape_controls, to_document
from clustercli.session import Session, session_of

SCAN_SECONDS = 210.0
# Added to the test's deadline, because the node may have to install perftest first.
TEST_EXTRA_SECONDS = 330.0

Document = dict[str, Any]
FabricName = Annotated[str, typer.Argument(help="Name of the fabric.")]


def register(app: typer.Typer) -> None:
    group = new_group(
        "List the fabrics, or inspect, scan or test them.\n\nExits with 1 if a fabric has a problem.",
        default=fabrics,
    )
    group.command("show")(show)
    group.command("scan")(fabric_scan)
    group.command("test")(fabric_test)
    group.command("forget")(forget)
    app.add_typer(group, name="fabrics")


def fabrics(context: typer.Context) -> None:
    if context.invoked_subcommand is None:
        _show_fabrics(session_of(context), "")


def show(context: typer.Context, name: FabricName) -> None:
    """Show a fabric's ports, devices and links.

    Exits with 1 if the fabric has a problem.
    """
    _show_fabrics(session_of(context), name)


def forget(context: typer.Context, name: FabricName) -> None:
    """Discard a fabric's lost links and past rates, and rescan.

    Exits with 1 if a fabric still has a problem.
    """
    session = session_of(context)
    session.call("fleet fabrics forget", fleet_pb2.ForgetFabricRequest(name=name), SCAN_SECONDS)
    _rescan(session)


def _rescan(session: Session) -> None:
    typer.echo("scanning every fabric; a large one takes minutes", err=True)
    session.call("fleet fabrics scan", fleet_pb2.RescanFabricsRequest(), SCAN_SECONDS)
    _show_fabrics(session, "")


def _show_fabrics(session: Session, name: str) -> None:
    response = session.call("fleet fabrics", fleet_pb2.ListFabricsRequest(name=name))
    session.view(to_document(response), render_fabric.fabric_details if name else render_fabric.fabrics_table)
    if any(fabric.problems for fabric in response.fabrics):
        raise typer.Exit(EXIT_FAILED)


def fabric_test(
    context: typer.Context,
    client: Annotated[str, typer.Argument(help="The node that sends.")] = "",
    server: Annotated[str, typer.Argument(help="The node that receives.")] = "",
    all_pairs: Annotated[
        bool, typer.Option("--all", help="Test every pair of nodes in both directions, and print a matrix.")
    ] = False,
    seconds: Annotated[int, typer.Option("--seconds", min=1, max=600, help="Length of each test.")] = 5,
    message_bytes: Annotated[
        int, typer.Option("--message-bytes", min=1, max=16 << 20, help="Size of one message.")
    ] = 1 << 20,
    fabric: Annotated[str, typer.Option("--fabric", help="Only the adapters on this fabric.")] = "",
    tcp: Annotated[
        bool, typer.Option("--tcp", help="Test TCP between the node addresses with iperf3.")
    ] = False,
) -> None:
    """Measure the bandwidth between two nodes, and grade each rail against its link's rate.

    A rail is a pair of ports, one per node. Exits with 1 unless every rail reaches 90 % of its link's rate.
    """
    session = session_of(context)
    if tcp and fabric:
        raise typer.BadParameter("--tcp and --fabric are mutually exclusive")
    if (all_pairs and client) or not (all_pairs or server):
        raise typer.BadParameter("name two nodes, or pass --all")
    test = _BandwidthTest(session, seconds, message_bytes, fabric, tcp)
    document = test.run_all() if all_pairs else test.run_pair(client, server)
    session.show(document, render_fabric.matrix_table if all_pairs else render_fabric.rails_table)
    if not document["passed"]:
        raise typer.Exit(EXIT_FAILED)


@dataclass(frozen=True, slots=True)
class _BandwidthTest:
    """Runs `fabrics test`. Rails are measured one at a time, so that two tests never compete for a link."""

    session: Session
    seconds: int
    message_bytes: int
    fabric: str
    tcp: bool

    def run_pair(self, client: str, server: str) -> Document:
        rails = [fleet_pb2.Rail()] if self.tcp else _pair_rails(self.session, client, server, self.fabric)
        results = []
        for number, rail in enumerate(rails, start=1):
            _progress(f"rail {number} of {len(rails)}: {render_fabric.rail_text(to_document(rail))}")
            request = fleet_pb2.TestRailRequest(
                client_node=client,
                server_node=server,
                rail=rail,
                seconds=self.seconds,
                message_bytes=self.message_bytes,
            )
            results.append(_measure(self.session, request))
            _progress(f"  {render_fabric.result_text(results[-1])}")
        return self._document(client, server, results)

    def run_all(self) -> Document:
        nodes = self._nodes()
        if len(nodes) < 2:
            listing = "fabrics" if self.fabric else "nodes"
            raise CallError(
                f"fleet fabrics test: --all needs two nodes and found {len(nodes)}; "
                f"see clustercli fleet {listing}",
                EXIT_FAILED,
            )
        pairs = []
        for number, (client, server) in enumerate(itertools.permutations(nodes, 2), start=1):
            _progress(f"pair {number} of {len(nodes) * (len(nodes) - 1)}: {client} to {server}")
            try:
                pairs.append(self.run_pair(client, server))
            except CallError as error:
                pairs.append(self._document(client, server, [], _test_failure(error)))
        return {"nodes": nodes, "pairs": pairs, "passed": all(pair["passed"] for pair in pairs)}

    def _nodes(self) -> list[str]:
        if not self.fabric:
            return [
                node.node_id
                for node in self.session.call("fleet fabrics test", fleet_pb2.ListNodesRequest()).nodes
            ]
        listed = self.session.call("fleet fabrics test", fleet_pb2.ListFabricsRequest()).fabrics
        return sorted(
            {node for one in listed if self.fabric in (one.name, *one.labels) for node in one.node_ids}
        )

    def _document(self, client: str, server: str, rails: list[Document], error: str = "") -> Document:
        passed = all(rail["grade"] == "good" or (self.tcp and not rail["error"]) for rail in rails)
        return {
            "client_node": client,
            "server_node": server,
            "seconds": self.seconds,
            "rails": rails,
            "error": error,
            "passed": passed and not error,
        }


def _progress(text: str) -> None:
    typer.echo(escape_controls(text), err=True)


def _test_failure(error: CallError) -> str:
    """Return the reason for a failed test. Re-raise the error if the cluster itself is unreachable."""
    if error.exit_code != EXIT_FAILED:
        raise error
    return str(error).partition(": ")[2] or str(error)


def _pair_rails(session: Session, client: str, server: str, fabric: str) -> list[fleet_pb2.Rail]:
    request = fleet_pb2.PairRailsRequest(client_node=client, server_node=server, fabric=fabric)
    response = session.call("fleet fabrics test", request)
    return list(response.rails)


def _measure(session: Session, request: fleet_pb2.TestRailRequest) -> Document:
    """Test one rail. A failed test is returned in the `error` key; an unreachable host raises CallError."""
    rail = to_document(request.rail)
    problem = rail.pop("problem")
    response = fleet_pb2.TestRailResponse(rate_gbps=request.rail.rate_gbps, gid_index=-1)
    if not problem:
        seconds = request.seconds + TEST_EXTRA_SECONDS
        try:
            response = session.call("fleet fabrics test", request, seconds)
        except CallError as error:
            problem = _test_failure(error)
    return {**rail, **to_document(response), "error": problem}


def fabric_scan(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Node to scan from. Default: scan every fabric.")] = "",
    hca: Annotated[
        str, typer.Argument(help="Port as ADAPTER or ADAPTER/PORT. Default: the first active port.")
    ] = "",
) -> None:
    """Scan the InfiniBand fabrics now, or show the topology that one node sees.

    Exits with 1 if a scan failed or, without NODE, if a fabric has a problem.
    """
    session = session_of(context)
    if not node:
        _rescan(session)
        return
    typer.echo(f"scanning from {node}; a large fabric takes minutes", err=True)
    name, port = _parse_port(hca)
    request = fleet_pb2.ScanFabricRequest(node_id=node, hca=name, port=port)
    response = session.call("fleet fabrics scan", request, SCAN_SECONDS)
    session.show({"node_id": node, **to_document(response)}, render_fabric.scan_text)


def _parse_port(text: str) -> tuple[str, int]:
    """Split ADAPTER[/PORT]. Port 0 lets the fleet service choose."""
    name, slash, number = text.partition("/")
    if slash and not (
        len(number) <= 3 and number.isascii() and number.isdecimal() and 1 <= int(number) <= 255
    ):
        raise typer.BadParameter(f"{text!r} is not ADAPTER/PORT, as in mlx5_0/1")
    return name, int(number) if slash else 0
