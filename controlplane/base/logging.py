"""Structured logging to stderr, one event per line, as JSON or key=value.

Event names are constant so that operators can search for them; variable data goes in fields. Output of the
standard `logging` module is formatted the same way.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Hashable, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TextIO, get_args

import structlog
from structlog.typing import Processor

from controlplane.base.output import QueuedOutput, queue_stderr
from controlplane.base.version import package_commit, package_version

LogFormat = Literal["json", "keyvalue"]
LogLevel = Literal["debug", "info", "warning", "error"]

LOG_INTERVAL_SECONDS = 60.0
# Keys beyond this limit share one rate-limit window.
MAX_LOG_KEYS = 256
REPEAT_BURST = 10

_SECRET_WORDS = ("secret", "token", "password", "private_key", "hmac")
_HIDDEN = "<hidden>"


def configure_logging(
    program: str,
    *,
    fmt: LogFormat = "json",
    level: LogLevel = "info",
    stream: TextIO | None = None,
    limit_repeats: bool = False,
    filters: Sequence[Processor] = (),
) -> None:
    """Configure process-wide logging. A later call replaces the configuration.

    With `limit_repeats`, a line is logged at most REPEAT_BURST times every LOG_INTERVAL_SECONDS. Each of
    `filters` may drop an event. Writing to stderr never blocks or fails (see `QueuedOutput`).

    Raises:
        ValueError: `fmt` or `level` is unknown.
    """
    _check("log format", fmt, get_args(LogFormat))
    _check("log level", level, get_args(LogLevel))
    stderr = queue_stderr()
    target = stream if stream is not None else stderr
    threshold = getattr(logging, level.upper())
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _ProgramName(program),
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
        hide_secrets,
        structlog.processors.format_exc_info,
    ]
    if isinstance(stderr, QueuedOutput):
        formatter = structlog.BoundLogger(structlog.ReturnLogger(), [*shared, _renderer(fmt)], {})
        stderr.loss_notice = lambda count: formatter.warning("Log lines dropped", count=count)
    limiters = [_RepeatFilter()] if limit_repeats else []
    structlog.configure(
        processors=[*filters, *limiters, *shared, _renderer(fmt)],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        # Avoid structlog's default logger, whose print() writes the newline separately, so that output of
        # native threads could split the line.
        logger_factory=structlog.WriteLoggerFactory(target),
        cache_logger_on_first_use=False,
    )
    _route_standard_logging(limiters, shared, _renderer(fmt), threshold, target)


def get_logger(component: str) -> Any:
    """Return a logger tagged with `component`. May be called before `configure_logging`."""
    return structlog.get_logger(component=component)


def log_start() -> None:
    """Log the program's release and commit. Call it once, after `configure_logging`."""
    get_logger("main").info("Starting", release=package_version(), commit=package_commit())


def hide_secrets(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Redact fields whose names suggest a secret (a structlog processor)."""
    for name in event:
        if any(word in name.lower() for word in _SECRET_WORDS):
            event[name] = _HIDDEN
    return event


@dataclass(slots=True)
class _LogWindow:
    """One key's rate-limit window: its start time, and the numbers of entries logged and suppressed."""

    started_at: float
    logged: int = 1
    suppressed: int = 0


class _OverflowKey:
    """Sentinel shared by all keys beyond MAX_LOG_KEYS."""


class LogRateLimiter:
    """Allows `burst` log entries per key every LOG_INTERVAL_SECONDS, in bounded memory."""

    def __init__(self, clock: Callable[[], float] = time.monotonic, burst: int = 1) -> None:
        self._burst = burst
        self._clock = clock
        self._windows: dict[Hashable, _LogWindow] = {}

    def admit(self, key: Hashable) -> int | None:
        """Decide whether to log an entry of the kind `key`. Not thread-safe.

        Returns:
            None if the caller must suppress the entry. Otherwise the number of entries suppressed since the
            last logged entry, to pass to `repeat_field`.
        """
        now = self._clock()
        key = self._bounded_key(key, now)
        window = self._windows.get(key)
        if window is not None and now - window.started_at < LOG_INTERVAL_SECONDS:
            if window.logged < self._burst:
                window.logged += 1
                return 0
            window.suppressed += 1
            return None
        self._windows[key] = _LogWindow(now)
        return window.suppressed if window is not None else 0

    def _bounded_key(self, key: Hashable, now: float) -> Hashable:
        """Return `key`, or the overflow key if the table is still full after evicting expired windows."""
        if key in self._windows or len(self._windows) < MAX_LOG_KEYS:
            return key
        self._windows = {
            candidate: window
            for candidate, window in self._windows.items()
            if now - window.started_at < LOG_INTERVAL_SECONDS or candidate is _OverflowKey
        }
        return key if len(self._windows) < MAX_LOG_KEYS else _OverflowKey


class ChangeDetector:
    """Remembers the last message, so that a periodic task logs a persistent error only once."""

    def __init__(self) -> None:
        self._last: str | None = None

    @property
    def last(self) -> str | None:
        return self._last

    def changed(self, text: str | None) -> bool:
        """Store `text` and return True if it differs from the previous message."""
        if text == self._last:
            return False
        self._last = text
        return True

    def reset(self) -> bool:
        """Clear the stored message. Return True if a message was stored."""
        return self.changed(None)


def repeat_field(suppressed: int) -> dict[str, int]:
    """Return the `repeated` log field if any entries were suppressed."""
    return {"repeated": suppressed} if suppressed else {}


class _RepeatFilter:
    """Drops repetitions of a line. Works as a structlog processor and as a filter of `logging`."""

    def __init__(self) -> None:
        self._limiter = LogRateLimiter(burst=REPEAT_BURST)

    def __call__(
        self, _logger: Any, method: str, event: MutableMapping[str, Any]
    ) -> MutableMapping[str, Any]:
        # Another program has written the event, and limits its own lines. Counting those lines here could
        # fill the table of keys, and suppress this program's lines.
        if "program" in event:
            return event
        # Ignore numeric fields, because repeated reports of one failure differ in attempts and durations.
        # Info lines keep their numbers, because distinct progress messages may differ in nothing else.
        ignored = () if method == "info" else (int, float)
        key = tuple(str(value) for value in event.values() if not isinstance(value, ignored))
        suppressed = self._limiter.admit(key)
        if suppressed is None:
            raise structlog.DropEvent
        return {**event, **repeat_field(suppressed)}

    def filter(self, record: logging.LogRecord) -> bool:
        return self._limiter.admit((record.pathname, record.lineno)) is not None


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
    return structlog.processors.LogfmtRenderer(
        key_order=["time", "level", "event", "program"], drop_missing=True, bool_as_flag=False
    )


def _route_standard_logging(
    filters: list[_RepeatFilter], shared: list[Processor], renderer: Processor, level: int, stream: TextIO
) -> None:
    handler = logging.StreamHandler(stream)
    handler.filters.extend(filters)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.add_logger_name],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(level, logging.INFO))
