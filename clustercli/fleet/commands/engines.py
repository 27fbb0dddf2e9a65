"""The provision command, which installs inference engines on nodes."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from akv.v1 import agent_pb2, fleet_pb2
from clustercli.call import EXIT_FAILED
from clustercli.fleet import progress
from clustercli.fleet.commands.nodes import Wait, WaitSeconds
from clustercli.fleet.render import fleet as render_fleet
from clustercli.session import WRITE_SECONDS, Session, session_of

# After a `provision` command, a node retries a failed installation and reports the retry within two
# heartbeats. For this many seconds, a `failed` state may therefore be left over from an earlier attempt.
STALE_SECONDS = 15.0


def register(app: typer.Typer) -> None:
    app.command("provision")(provision)


def provision(
    context: typer.Context,
    engines: Annotated[
        list[str] | None, typer.Argument(help="ENGINE=VERSION[/VARIANT]. Omit to show the current state.")
    ] = None,
    nothing: Annotated[bool, typer.Option("--nothing", help="Clear the desired engines.")] = False,
    without_cache: Annotated[
        bool,
        typer.Option("--without-cache", help="Accept a vLLM or SGLang release that cannot use the cache."),
    ] = False,
    wait: Wait = False,
    seconds: WaitSeconds = 3600.0,
) -> None:
    """Set the engines that every node should install, or show installation progress.

    With --wait, exits with 1 if an installation failed or no connected node can install an engine.
    """
    session = session_of(context)
    desired = [_parse_engine(text) for text in engines or ()]
    if nothing and desired:
        raise typer.BadParameter("--nothing cannot be combined with engine names")
    show = not desired and not nothing
    request = fleet_pb2.SetEnginesRequest(engines=desired, show=show, without_cache=without_cache)
    document = session.fetch("fleet provision", request, WRITE_SECONDS)
    progress.warn(document["warnings"])
    failures: list[str] = []
    if wait:
        document = _follow(session, seconds)
        failures = _install_failures(document, document.pop("connected"))
    session.show(document, render_fleet.provision_table)
    for problem in failures:
        typer.echo(f"clustercli: fleet provision: {problem}", err=True)
    if failures:
        raise typer.Exit(EXIT_FAILED)


def _parse_engine(text: str) -> agent_pb2.DesiredEngine:
    name, equals, rest = text.partition("=")
    version, _, variant = rest.partition("/")
    if not name or not equals or not version:
        raise typer.BadParameter(f"{text!r} is not ENGINE=VERSION, as in vllm=0.36.0")
    return agent_pb2.DesiredEngine(engine=name, version=version, variant=variant)


def _fetch(session: Session) -> dict[str, Any]:
    """Fetch the installation states, adding the set of connected nodes as `connected`."""
    document = session.fetch("fleet provision", fleet_pb2.SetEnginesRequest(show=True))
    request = fleet_pb2.ListNodesRequest()
    response = session.call("fleet nodes", request)
    return {**document, "connected": {node.node_id for node in response.nodes if node.connected}}


def _follow(session: Session, seconds: float) -> dict[str, Any]:
    """Wait until every installation on a connected node has reached a final state."""
    started = time.monotonic()

    def done(document: dict[str, Any]) -> bool:
        final = {"installed", "unsupported"}
        if time.monotonic() - started >= STALE_SECONDS:
            final.add("failed")
        return set(_states(document, document["connected"]).values()) <= final

    return progress.follow(
        lambda: _fetch(session),
        done,
        "provision",
        seconds,
        lines=_lines,
        status_command="clustercli fleet provision",
    )


def _lines(document: dict[str, Any]) -> dict[str, str]:
    return {
        f"{node['node_id']} {engine['engine']}": _line(node["node_id"], engine)
        for node in document["nodes"]
        for engine in node["engines"]
    }


def _line(node: str, engine: dict[str, Any]) -> str:
    detail = f", {engine['detail']}" if engine["detail"] else ""
    return f"{node}: {engine['engine']} {engine['version']} {engine['state']}{detail}"


def _states(document: dict[str, Any], connected: set[str]) -> dict[tuple[str, str], str]:
    """Map (node, engine) to its state, for each desired engine that a connected node can install."""
    return {
        (node["node_id"], spec["engine"]): _state(node, spec)
        for node in document["nodes"]
        if node["node_id"] in connected
        for spec in document["engines"]
        if spec["engine"] not in node["not_installable"]
    }


def _install_failures(document: dict[str, Any], connected: set[str]) -> list[str]:
    states = _states(document, connected)
    failures = [
        f"{name} is {state} on {node}" for (node, name), state in states.items() if state != "installed"
    ]
    installable = {name for _, name in states}
    uninstallable = [spec["engine"] for spec in document["engines"] if spec["engine"] not in installable]
    return failures + [f"no connected node can install {name}" for name in uninstallable]


def _state(node: dict[str, Any], spec: dict[str, Any]) -> str:
    for engine in node["engines"]:
        if (engine["engine"], engine["version"]) == (spec["engine"], spec["version"]):
            return str(engine["state"])
    return "unreported"
