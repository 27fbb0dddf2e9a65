"""Groups engines by their announced fingerprints. Only engines with equal fingerprints share blocks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import AfterValidator, Field

from controlplane.model.namespace_names import check_namespace_name

MODEL_PATTERN = r"[!-~]{1,96}"
PARTS_PATTERN = r"[a-z0-9_]{1,24}=[0-9a-f]{8}(?: [a-z0-9_]{1,24}=[0-9a-f]{8}){0,23}"
MAX_PER_NAMESPACE = 16
MAX_PER_GATEWAY = 128
MAX_LISTED = 256
MAX_LISTED_NAMES = 3
MAX_CHANGES = 4

Name = Annotated[str, Field(pattern=f"^{MODEL_PATTERN}$")]
Words = Annotated[str, Field(pattern="^[A-Za-z0-9 ]{1,48}$")]
_Count = Annotated[int, Field(ge=0, lt=2**64)]
_MAX_COUNT = 2**64 - 1


@dataclass(frozen=True, slots=True)
class EngineChange:
    """Mirrors the message `EngineChange`."""

    name: Words
    before: Name
    after: Name


@dataclass(frozen=True, slots=True)
class EngineState:
    """The engines' report on their use of the cache. Mirrors the message `EngineState`."""

    kv_bytes: _Count = 0
    min_tokens: Annotated[int, Field(ge=0, lt=2**32)] = 0
    short_prompts: _Count = 0
    unrepeated_prompts: _Count = 0
    changes: Annotated[tuple[EngineChange, ...], Field(max_length=MAX_CHANGES)] = ()


def combine_states(states: Sequence[EngineState]) -> EngineState:
    """Return the state of several engines that have the same fingerprint."""
    return EngineState(
        kv_bytes=min(sum(state.kv_bytes for state in states), _MAX_COUNT),
        min_tokens=max(state.min_tokens for state in states),
        short_prompts=min(sum(state.short_prompts for state in states), _MAX_COUNT),
        unrepeated_prompts=min(sum(state.unrepeated_prompts for state in states), _MAX_COUNT),
        # As soon as one engine restores blocks, the cache is warm for all of them.
        changes=min((state.changes for state in states), key=len),
    )


@dataclass(frozen=True, slots=True)
class ModelUse:
    """Mirrors the message `ModelUse`."""

    namespace: Annotated[str, AfterValidator(check_namespace_name)]
    model: Name
    last_used: Annotated[float, Field(ge=0, le=1e11)]


def latest_uses(uses: Iterable[ModelUse]) -> list[ModelUse]:
    """Return the last use of each model in each namespace. The latest comes first."""
    latest: dict[tuple[str, str], ModelUse] = {}
    for use in sorted(uses, key=lambda use: -use.last_used):
        latest.setdefault((use.namespace, use.model), use)
    return list(latest.values())


@dataclass(frozen=True, slots=True)
class Announcement:
    """A fingerprint that engines announced to a gateway. Mirrors the message `EngineAnnouncement`."""

    namespace: Annotated[str, AfterValidator(check_namespace_name)]
    model: Name
    parts: Annotated[str, Field(pattern=f"^{PARTS_PATTERN}$")]
    engines: Annotated[int, Field(ge=1, le=65_536)]
    state: EngineState = EngineState()


@dataclass(slots=True)
class EngineGroup:
    """The engines of a namespace that have the same fingerprint. Mirrors the message `EngineGroup`."""

    namespace: str
    models: list[str]
    parts: dict[str, str]
    engines: int
    hosts: list[str]
    differing_parts: list[str]
    state: EngineState


def group_engines(announced: Iterable[tuple[str, Announcement]]) -> tuple[list[EngineGroup], int]:
    """Group engines by namespace and fingerprint.

    Args:
        announced: Pairs of a gateway's host name and an announcement that the gateway received.

    Returns:
        The groups, sorted by namespace and model, and the number of omitted groups. Only the
        `MAX_PER_NAMESPACE` largest groups of a namespace are kept. If the total exceeds `MAX_LISTED`, groups
        whose fingerprint differs from another replica of the same model take precedence.
    """
    namespaces: dict[str, dict[str, list[tuple[str, Announcement]]]] = defaultdict(lambda: defaultdict(list))
    for host, announcement in announced:
        namespaces[announcement.namespace][announcement.parts].append((host, announcement))

    ranked: list[tuple[bool, int, EngineGroup]] = []
    for by_parts in namespaces.values():
        groups = [_merge(by_parts[parts]) for parts in sorted(by_parts)]
        groups = sorted(groups, key=lambda group: -group.engines)[:MAX_PER_NAMESPACE]
        for group in groups:
            group.differing_parts = _differing_parts(group, groups)
        ranked += ((not group.differing_parts, rank, group) for rank, group in enumerate(groups))
    ranked.sort(key=lambda entry: entry[:2])
    listed = [group for *_, group in ranked[:MAX_LISTED]]
    listed.sort(key=lambda group: (group.namespace, group.models))
    return listed, sum(map(len, namespaces.values())) - len(listed)


def _merge(members: Sequence[tuple[str, Announcement]]) -> EngineGroup:
    _, first = members[0]
    return EngineGroup(
        namespace=first.namespace,
        models=sorted({member.model for _, member in members})[:MAX_LISTED_NAMES],
        parts=dict(part.split("=") for part in first.parts.split()),
        engines=sum(member.engines for _, member in members),
        hosts=sorted({host for host, _ in members})[:MAX_LISTED_NAMES],
        differing_parts=[],
        state=combine_states([member.state for _, member in members]),
    )


def _differing_parts(group: EngineGroup, groups: Iterable[EngineGroup]) -> list[str]:
    replicas = (other for other in groups if _is_same_model(group, other))
    differing: set[str] = set()
    for other in replicas:
        # An engine that has not hashed its checkpoint yet announces no weights.
        unknown = {"weights"} - (group.parts.keys() & other.parts.keys())
        differing |= {name for name, _ in group.parts.items() ^ other.parts.items()} - unknown
    return sorted(differing)


def _is_same_model(one: EngineGroup, other: EngineGroup) -> bool:
    if set(one.models) & set(other.models):
        return True
    # Also compare the weights, because a model's name is often its path, which may differ between replicas.
    return "weights" in one.parts and one.parts["weights"] == other.parts.get("weights")
