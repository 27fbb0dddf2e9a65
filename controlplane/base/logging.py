"""Structured logging to stderr, one event per line, as JSON or key=value.

Event names are constant so that operators can search for them; variable data goes in fields. Output of the
standard `logging` module is formatted the same way.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import MutableMapping
from typing import Any, Literal, TextIO, get_args

import structlog
from structlog.typing import Processor

LogFormat = Literal["json", "keyvalue"]
LogLevel = Literal["debug", "info", "warning", "error"]

_SECRET_WORDS = ("secret", "token", "password", "private_key", "hmac")
_HIDDEN = "<hidden>"


def configure_logging(
    program: str, *, fmt: LogFormat = "json", level: LogLevel = "info", stream: TextIO | None = None
) -> None:
    """Configure process-wide logging. Call it once at the start of `main`.

    Raises:
        ValueError: `fmt` or `level` is unknown.
    """
    _check("log format", fmt, get_args(LogFormat))
    _check("log level", level, get_args(LogLevel))
    target = stream if stream is not None else sys.stderr
    threshold = getattr(logging, level.upper())
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _ProgramName(program),
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
        hide_secrets,
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[*shared, _renderer(fmt)],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.PrintLoggerFactory(target),
        cache_logger_on_first_use=False,
    )
    _route_standard_logging(shared, _renderer(fmt), threshold, target)


def get_logger(component: str) -> Any:
    """Return a logger tagged with `component`. It may be created before `configure_logging` runs."""
    return structlog.get_logger(component=component)


def hide_secrets(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Redact fields whose names suggest a secret (a structlog processor)."""
    for name in event:
        if any(word in name.lower() for word in _SECRET_WORDS):
            event[name] = _HIDDEN
    return event


class _ProgramName:
    """Processor that adds `program` to each line."""

    def __init__(self, program: str) -> None:
        self._program = program

    def __call__(
        self, _logger: Any, _method: str, event: MutableMapping[str, Any]
    ) -> MutableMapping[str, Any]:
        event.setdefault("program", self._program)
        return event


def _check(label: str, value: str, allowed: tuple[str, ...]) -> None:
    if value not in allowed:
        raise ValueError(f"{label} {value!r} is unknown: choose one of {', '.join(allowed)}")


def _renderer(fmt: LogFormat) -> Processor:
    if fmt == "json":
        return structlog.processors.JSONRenderer(ensure_ascii=False, default=str)
    return structlog.processors.LogfmtRenderer(key_order=["time", "level", "event"], drop_missing=True)


def _route_standard_logging(shared: list[Processor], renderer: Processor, level: int, stream: TextIO) -> None:
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.INFO))
