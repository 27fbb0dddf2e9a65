"""The commands of `fleet models`, and `fleet shards`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from akv.v1 import fleet_pb2
from clustercli.fleet import progress
from clustercli.fleet.commands.nodes import Wait, WaitSeconds
from clustercli.fleet.model_file import ModelFileError, read_model
from clustercli.fleet.render import fleet as render_fleet
from clustercli.groups import new_group
from clustercli.output import to_document
from clustercli.session import WRITE_SECONDS, Session, WatchEvery, WatchFlag, session_of

ModelName = Annotated[str, typer.Argument(help="Name of the model.")]


def register(app: typer.Typer) -> None:
    group = new_group("List the models, or define, start, stop or delete one.", default=models)
    group.command("show")(show)
    group.command("apply")(apply)
    group.command("start")(start)
    group.command("stop")(stop)
    group.command("delete")(delete)
    app.add_typer(group, name="models")
    app.command("shards")(shards)


def apply(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(help="YAML file of one model (docs/fleet.md).")],
    wait: Wait = False,
    seconds: WaitSeconds = 1800.0,
) -> None:
    """Create or update a model. Replicas whose definition changed are rescheduled."""
    session = session_of(context)
    try:
        model = read_model(file)
    except ModelFileError as error:
        raise typer.BadParameter(str(error)) from None
    request = fleet_pb2.ApplyModelRequest(model=model)
    response = session.call("fleet models apply", request, WRITE_SECONDS)
    progress.warn(response.warnings)
    if wait:
        _wait_running(session, response.model.name, response.model.replicas, seconds)
    session.show(to_document(response), _apply_summary)


def _apply_summary(document: dict[str, Any]) -> str:
    model = document["model"]
    change = "is written" if document["changed"] else "is unchanged"
    return f"Model {model['name']} {change}: revision {model['revision']}, {model['replicas']} replicas"


def models(context: typer.Context) -> None:
    if context.invoked_subcommand is not None:
        return
    session = session_of(context)
    session.view(session.fetch("fleet models", fleet_pb2.GetModelsRequest()), render_fleet.models_table)


def show(context: typer.Context, name: ModelName) -> None:
    """Show a model's replica count and profiles."""
    session = session_of(context)
    document = session.fetch("fleet models show", fleet_pb2.GetModelsRequest(name=name))
    session.view(document, render_fleet.models_table)


def delete(context: typer.Context, name: ModelName) -> None:
    """Delete a model, draining and stopping its shards."""
    session = session_of(context)
    request = fleet_pb2.DeleteModelRequest(name=name)
    session.call("fleet models delete", request, WRITE_SECONDS)
    session.show({"name": name}, lambda d: f"Model {d['name']} is deleted; its shards are being stopped")


def shards(
    context: typer.Context,
    model: Annotated[str, typer.Option("--model", help="Only shards of this model.")] = "",
    watch: WatchFlag = False,
    every: WatchEvery = 2.0,
) -> None:
    """List shards, and replicas that could not be placed."""
    session = session_of(context)
    session.present(lambda: progress.list_shards(session, model), render_fleet.shards_table, watch, every)


def start(
    context: typer.Context,
    name: ModelName,
    replicas: Annotated[
        int | None,
        typer.Option("--replicas", min=1, max=1000, help="Default: the current count, or 1."),
    ] = None,
    wait: Wait = True,
    seconds: WaitSeconds = 1800.0,
) -> None:
    """Start or scale a model."""
    session = session_of(context)
    if not name:
        raise typer.BadParameter("the name is empty: name a model of the catalogue", param_hint="NAME")
    if replicas is None:
        model = session.call("fleet models start", fleet_pb2.GetModelsRequest(name=name)).models[0]
        replicas = max(1, model.replicas)
    _scale(session, "fleet models start", name, replicas)
    if wait:
        _wait_running(session, name, replicas, seconds)
    state = "running" if wait else "requested"
    session.show(
        {"name": name, "replicas": replicas}, lambda d: f"Model {d['name']}: {d['replicas']} replicas {state}"
    )


def stop(context: typer.Context, name: ModelName, wait: Wait = True, seconds: WaitSeconds = 1800.0) -> None:
    """Drain and stop every replica of a model. The model stays in the catalogue."""
    session = session_of(context)
    _scale(session, "fleet models stop", name, 0)
    if wait:
        progress.follow(
            lambda: progress.list_shards(session, name), lambda d: not d["shards"], f"stop of {name}", seconds
        )
    session.show({"name": name, "replicas": 0}, lambda d: f"Model {d['name']} is stopped")


def _scale(session: Session, action: str, name: str, replicas: int) -> None:
    request = fleet_pb2.ScaleModelRequest(name=name, replicas=replicas)
    session.call(action, request, WRITE_SECONDS)


def _wait_running(session: Session, name: str, replicas: int, seconds: float) -> None:
    """Wait until exactly `replicas` replicas exist and all their shards are running."""

    def done(document: dict[str, Any]) -> bool:
        current = document["shards"]
        replica_ids = {shard["replica_id"] for shard in current}
        return len(replica_ids) == replicas and all(shard["state"] == "running" for shard in current)

    progress.follow(lambda: progress.list_shards(session, name), done, f"start of {name}", seconds)
