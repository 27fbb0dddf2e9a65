"""Parses the clients' ANNOUNCE frames, which are untrusted."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Annotated, NamedTuple

from pydantic import Field, TypeAdapter, ValidationError

from akv.v1 import cache_pb2
from controlplane.model.fingerprints import (
    MAX_PER_GATEWAY,
    MAX_PER_NAMESPACE,
    MODEL_PATTERN,
    PARTS_PATTERN,
    EngineState,
    Name,
    Words,
    combine_states,
)

_LINE = re.compile(f"({MODEL_PATTERN}) ({PARTS_PATTERN})".encode())

Settings = Annotated[dict[Words, Name], Field(max_length=16)]
_Seconds = Annotated[float, Field(ge=0, le=1000)]
PrefillCost = tuple[_Seconds, _Seconds]


@dataclass(frozen=True, slots=True)
class AnnouncedState(EngineState):
    """The last line of an announcement (docs/internals/protocol.md). These fields are for the history."""

    has_stored: bool = False
    settings: Settings = field(default_factory=dict)
    prefill: PrefillCost | None = None


_STATE = TypeAdapter(AnnouncedState)


class AnnouncedEngine(NamedTuple):
    model: str
    parts: str
    state: AnnouncedState


def parse_engines(text: bytes) -> Iterator[AnnouncedEngine]:
    """Yield the models of one announcement. Malformed lines are ignored."""
    lines = text.splitlines()
    state = AnnouncedState()
    if lines and lines[-1].startswith(b"{"):
        with suppress(ValidationError):
            state = _STATE.validate_json(lines[-1])
    for line in lines[:MAX_PER_NAMESPACE]:
        if match := _LINE.fullmatch(line):
            yield AnnouncedEngine(match[1].decode(), match[2].decode(), state)


def parse_announcements(namespaces: Mapping[str, Mapping[bytes, int]]) -> list[cache_pb2.EngineAnnouncement]:
    """Return the engine fingerprints that the most sessions have announced.

    The result has at most MAX_PER_GATEWAY entries, which are taken from the namespaces in round-robin order.

    Args:
        namespaces: For each namespace name, the number of sessions that have announced each text.
    """
    ranked = []
    for namespace, texts in namespaces.items():
        engines: dict[tuple[str, str], list[EngineState]] = defaultdict(list)
        for text, sessions in texts.items():
            for model, parts, state in parse_engines(text):
                engines[model, parts] += [state] * sessions
        largest = sorted(engines.items(), key=lambda item: -len(item[1]))[:MAX_PER_NAMESPACE]
        for rank, ((model, parts), states) in enumerate(largest):
            ranked.append((rank, namespace, model, parts, states))
    return [
        cache_pb2.EngineAnnouncement(
            namespace=namespace,
            model=model,
            parts=parts,
            engines=len(states),
            state=cache_pb2.EngineState(**asdict(combine_states(states))),
        )
        for _, namespace, model, parts, states in sorted(ranked)[:MAX_PER_GATEWAY]
    ]
