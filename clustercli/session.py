"""State shared by all commands of one invocation: target host, deadline and output format."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, ClassVar

import typer
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from rich.console import Console, RenderableType

from akv.v1 import cache_pb2, cluster_pb2, fleet_pb2, pki_pb2, recovery_pb2
from clustercli.call import EXIT_FAILED, CallError, connect
from clustercli.output import escape_controls, escape_document, to_document
from clustercli.render.status import banner
from clustercli.target import Target
from controlplane.base.units import time_text
from controlplane.model.alarm_names import ClusterAlarm

READ_SECONDS = 10.0
CHECK_SECONDS = 90.0
WRITE_SECONDS = 120.0
PIPE_COLUMNS = 240

# `buf lint` ensures that no two RPCs share a request type.
_RPC_BY_REQUEST = {
    method.input_type: method
    for messages in (cache_pb2, cluster_pb2, fleet_pb2, pki_pb2, recovery_pb2)
    for service in messages.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


class Output(StrEnum):
    TABLE = "table"
    JSON = "json"


Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
WatchFlag = Annotated[bool, typer.Option("--watch", help="Refresh until interrupted.")]
WatchEvery = Annotated[
    float,
    typer.Option("--every", min=0.2, max=86400, metavar="SECONDS", help="Refresh interval for --watch."),
]


@dataclass(frozen=True, slots=True)
class Session:
    """The parsed global options. `timeout` is in seconds, or None for each call's default deadline."""

    # The program name to use in messages. `akv` reuses some of these commands under its own name.
    program: ClassVar[str] = "clustercli"
    alarms_command: ClassVar[str] = "clustercli alarms"

    target: Target
    output: Output
    timeout: float | None

    def call(self, action: str | None, request: Message, seconds: float = READ_SECONDS) -> Any:
        """Call the RPC that takes `request` and return its response.

        Args:
            action: Command name, used as the prefix of error messages. None gives only the cause.
            request: Request message; its type selects the RPC.
            seconds: Deadline, unless --timeout overrides it.

        Raises:
            CallError: The host was unreachable or returned an error.
        """
        method = _RPC_BY_REQUEST[request.DESCRIPTOR]
        path = f"/{method.containing_service.full_name}/{method.name}"
        parse = GetMessageClass(method.output_type).FromString
        timeout = self.timeout or seconds
        with connect(self.target, timeout, action) as channel:
            return channel.unary_unary(path, type(request).SerializeToString, parse)(request, timeout=timeout)

    def fetch(self, action: str, request: Message, seconds: float = READ_SECONDS) -> dict[str, Any]:
        """Make a `call`, and return its response as a document."""
        return to_document(self.call(action, request, seconds))

    def status(self) -> dict[str, Any]:
        """Return the active alarms and the age of the cluster's records.

        If the call fails, the result contains an `alarms-unavailable` alarm that describes the failure.
        """
        try:
            return self.fetch("alarms", cluster_pb2.ListAlarmsRequest())
        except CallError as error:
            alarm = cluster_pb2.Alarm(
                name=ClusterAlarm.ALARMS_UNAVAILABLE,
                severity="warning",
                subject=str(self.target),
                text=str(error),
                remedy="try another host with --host",
            )
            return to_document(cluster_pb2.ListAlarmsResponse(alarms=[alarm], gateways_unknown=True))

    def print_banner(self, status: dict[str, Any]) -> None:
        """Print the alarms on stderr, so that a pipeline cannot hide them or parse them as table rows."""
        for line in banner(status, self.alarms_command):
            typer.echo(escape_controls(line), err=True)

    def view(self, document: dict[str, Any], table: Callable[[dict[str, Any]], RenderableType]) -> None:
        """Print `document` as `show` does, adding the active alarms and any staleness notice."""
        self._show_view({**document, "status": self.status()}, table)

    def _show_view(self, document: dict[str, Any], table: Callable[[dict[str, Any]], RenderableType]) -> None:
        if self.output is Output.TABLE:
            self.print_banner(document["status"])
        self.show(document, table)

    def show(self, document: dict[str, Any], table: Callable[[dict[str, Any]], RenderableType]) -> None:
        """Print `document` as JSON, or rendered by `table`."""
        if self.output is Output.JSON:
            typer.echo(json.dumps(document, indent=2, ensure_ascii=False))
        else:
            width = None if sys.stdout.isatty() else PIPE_COLUMNS
            rendered = table(escape_document(document))
            Console(width=width, highlight=False, markup=False, emoji=False).print(rendered)

    def present(
        self,
        fetch: Callable[[], dict[str, Any]],
        table: Callable[[dict[str, Any]], RenderableType],
        watch: bool,
        every: float,
    ) -> None:
        """Fetch and `view` a document once, or with `watch` at intervals of `every` seconds.

        While watching, errors are printed and retried, and JSON output is one document per line.
        """
        if not watch:
            return self.view(fetch(), table)
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                try:
                    document = fetch()
                except CallError as error:
                    typer.echo(escape_controls(f"{self.program}: {error}"), err=True)
                else:
                    self._refresh({**document, "status": self.status()}, table)
                time.sleep(every)

    def _refresh(self, document: dict[str, Any], table: Callable[[dict[str, Any]], RenderableType]) -> None:
        if self.output is Output.JSON:
            typer.echo(json.dumps(document, ensure_ascii=False))
            return
        if sys.stdout.isatty():
            Console().clear()
        typer.echo(time_text(time.time()))
        self._show_view(document, table)


def session_of(context: typer.Context) -> Session:
    session = context.find_object(Session)
    assert session is not None, "the app's callback makes the session"
    return session


def confirm(consequences: str, description: str, answer: str) -> None:
    """Ask the operator to confirm a destructive command.

    Args:
        consequences: The warning to print.
        description: The prompt's wording for the expected input, such as "the cluster's name".
        answer: The exact text that the operator must type.

    Raises:
        CallError: The operator typed anything else.
    """
    typer.echo(escape_controls(f"{consequences}\nType {description} to continue: "), err=True, nl=False)
    if typer.get_text_stream("stdin").readline().strip() != answer:
        raise CallError("not confirmed, so nothing was changed; in a script, pass --yes", EXIT_FAILED)
