"""Entries of the cluster's event log."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from pydantic import FiniteFloat

EventKind = Literal["leader", "health", "membership", "host", "card", "namespace", "fabric", "alarm"]
# Takes an event's kind, subject and text. Never blocks or raises.
RecordEvent = Callable[[EventKind, str, str], None]
# Capacity of the event log. Older events are deleted.
EVENTS_KEPT = 256
MAX_TEXT = 500


@dataclass(frozen=True, slots=True)
class EventDetails:
    """Content of an event. `subject` is a card serial or host name; `time` is in Unix seconds."""

    kind: EventKind
    subject: str
    text: str
    time: FiniteFloat


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """A stored event with its cluster-wide sequence number and the host that reported it."""

    number: int
    host: str
    details: EventDetails


class EventDeduplicator:
    """Suppresses consecutive identical events, using bounded memory."""

    def __init__(self) -> None:
        self._last: dict[tuple[EventKind, str], str] = {}

    def is_new(self, details: EventDetails) -> bool:
        """Record an event. Returns True if its text differs from the last event of that kind and subject."""
        key = (details.kind, details.subject)
        if self._last.get(key) == details.text:
            return False
        self._last.pop(key, None)
        self._last[key] = details.text
        if len(self._last) > EVENTS_KEPT:
            del self._last[next(iter(self._last))]
        return True
