"""The one log of `akv serve`. The other processes write JSON lines to pipes, and the server relays them."""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, suppress
from dataclasses import dataclass, field
from typing import Any, get_args

import structlog

from controlplane.base.logging import LogFormat, LogLevel, configure_logging, get_logger
from controlplane.base.output import QueuedOutput, queue_stderr, queue_stdout
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.stop import PROGRESS_EVENT

PROGRAM = "akv"
_MAX_LINE_BYTES = 64 << 10
_RELAY_SECONDS = 2.0
# Ends the relay of stderr. EOF cannot do that, because the opener holds the pipe until the server has exited.
_END_MARK = b"\0\n"
_CONTROL_LOOP_COMPONENTS = ("config", "gateway", "plan-push", "status")
# The beginnings of the events that describe how the processes start, connect to each other and stop.
_ROUTINE_EVENTS = (
    "Dataplane not ready yet",
    "Dataplane recovered",
    "Dataplane stopping",
    "Initializing ",
    "Plan ",
    "Starting",
    "Stopped",
    "Using a fixed list of cards",
    "controller_",
    "faults_cleared",
    "memory_planned",
    "stopped",
    "store_recovered",
)


def configure_log(
    settings: Mapping[str, object], *, is_single_server: bool, is_automatic: bool = False
) -> None:
    """Apply the gateway's `log_level` and `log_format` to the whole log. The default format is logfmt.

    An automatic server logs into its engines' output, so it shows only its parts' warnings and errors, and
    the progress of its stop.
    """
    level: LogLevel = _setting(settings, "log_level", get_args(LogLevel)) or "info"
    drop = _drop_parts_info if is_automatic else _drop_routine
    configure_logging(
        PROGRAM,
        fmt=_setting(settings, "log_format", get_args(LogFormat)) or "keyvalue",
        level=level,
        limit_repeats=level != "debug",
        filters=[drop] if is_single_server and level != "debug" else [],
    )


def _setting(settings: Mapping[str, object], key: str, allowed: tuple[str, ...]) -> Any:
    """Return a setting, or None if it is missing or invalid. Invalid settings must not stop the cards."""
    value = os.environ.get(GatewayConfig.variables()[key], settings.get(key))
    return value if value in allowed else None


def _drop_parts_info(logger: Any, level: str, event: Mapping[str, Any]) -> Mapping[str, Any]:
    if _is_from_a_part(event) and level == "info" and event["event"] != PROGRESS_EVENT:
        raise structlog.DropEvent
    return _drop_routine(logger, level, event)


def _drop_routine(_logger: Any, level: str, event: Mapping[str, Any]) -> Mapping[str, Any]:
    if _is_from_a_part(event) and _is_routine(level, event):
        raise structlog.DropEvent
    return event


def _is_from_a_part(event: Mapping[str, Any]) -> bool:
    """Return True for an event of a child process or of the gateway's control loop."""
    return "program" in event or event.get("component") in _CONTROL_LOOP_COMPONENTS


def _is_routine(level: str, event: Mapping[str, Any]) -> bool:
    # The processes start and stop concurrently, so each may find another one absent. The server itself
    # reports a process that is down.
    name: str = event["event"]
    if name == "card_state":
        return event.get("state") in ("connecting", "stopped") or event.get("fault") == "unreachable"
    if name in ("Dataplane unreachable", "Dataplane connection lost"):
        return True
    return level == "info" and name.startswith(_ROUTINE_EVENTS)


@dataclass(frozen=True, slots=True)
class LogLine:
    """A line of a process's output.

    Attributes:
        text: The line as readable text, for a failure reason.
        event: The name of the logged event, or None if the line is not a log record.
        fields: The event's other fields.
    """

    text: str
    event: str | None = None
    fields: Mapping[str, Any] = field(default_factory=dict)


def relay(program: str, line: str) -> LogLine:
    """Log a line that `program` printed."""
    fields = _parse_event(line)
    if fields is None:
        structlog.get_logger().warning("Process output", program=program, text=line)
        return LogLine(line.strip())
    level = fields.pop("level")
    event = fields.pop("event")
    program = fields.pop("program", program)
    for key in ("time", "timestamp"):
        fields.pop(key, None)
    getattr(structlog.get_logger(), level)(event, program=program, **fields)
    details = ", ".join(f"{key}: {value}" for key, value in fields.items() if key != "component")
    text = f"{event} ({details})" if details else event
    return LogLine(" ".join(text.split()), event, fields)


def _parse_event(line: str) -> dict[str, Any] | None:
    with suppress(ValueError):
        match json.loads(line):
            case {"event": str(), "level": level} as fields if level in get_args(LogLevel):
                return dict(fields) if all(map(str.isidentifier, fields)) else None
    return None


@contextmanager
def capture_output() -> Iterator[None]:
    """Relay what libraries, the opener and short commands write to this process's stderr.

    From now on, stdout cannot block or fail either, and an uncaught exception is logged.
    """
    queue_stdout()
    output = queue_stderr()
    if not isinstance(output, QueuedOutput):
        yield
        return
    sys.excepthook = lambda _kind, error, _trace: get_logger("main").error("Unexpected error", exc_info=error)
    read_end, write_end = os.pipe()
    reader = threading.Thread(target=_relay_pipe, args=[read_end], name="stderr", daemon=True)
    reader.start()
    os.dup2(write_end, 2)
    try:
        with redirect_stderr(sys.__stderr__):
            yield
    finally:
        os.dup2(output.fileno(), 2)
        os.write(write_end, b"\n" + _END_MARK)
        os.close(write_end)
        reader.join(_RELAY_SECONDS)


def _relay_pipe(descriptor: int) -> None:
    with open(descriptor, "rb") as pipe:
        while (data := pipe.readline(_MAX_LINE_BYTES)) not in (_END_MARK, b""):
            if line := data.decode(errors="replace").rstrip():
                relay(PROGRAM, line)
