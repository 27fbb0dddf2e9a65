"""The messages with which the scheduler queries the workers for the identity of their weights."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class Event(IntEnum):
    """An event that may have changed the weights. A higher value implies the checks of all lower values."""

    NONE = 0
    ADAPTERS = 1  # An adapter was loaded or removed.
    RESET = 2  # The prefix cache was reset. For a direct write to the tensors, this is the only sign.
    UPDATE = 3  # Code that can write to the weights ran in the workers.


class Identity(NamedTuple):
    """Identifies one worker's model or adapter.

    Attributes:
        version: Changes whenever the weights change, and is available immediately. Versions of different
            workers are not comparable.
        digest: A hash that is equal in all engines that load the same content, or None while it is being
            computed. Content that cannot be identified gets a random digest.
    """

    version: bytes
    digest: bytes | None


class Adapter(NamedTuple):
    """The LoRA adapter that a request specifies.

    Attributes:
        number: vLLM's `lora_int_id`. A worker reuses a loaded adapter that has this id, without reading
            `path`.
        name: Together with `path`, identifies the adapter in vLLM's own caches.
        reloads: vLLM's `load_inplace`. If True, workers read `path` even if an adapter with this id is
            loaded.
    """

    number: int
    name: str
    path: str
    reloads: bool = False


class Assumption(NamedTuple):
    """The version of an adapter that the scheduler expects in each rank. `versions` is empty if unknown."""

    number: int
    versions: tuple[bytes, ...]


@dataclass
class WeightQuery:
    """The query about the weights that the scheduler sends to the workers with every step.

    Attributes:
        step: The number of this step.
        acknowledged: For each rank, the step of the latest report that the scheduler has received.
        computes: True if the step runs the model.
        event: The highest event not sent before. RESET and UPDATE make the workers checksum their model.
        wants_report: True if the workers must report even if nothing has changed.
        wanted: The report must identify these adapters, whether or not they are in memory.
        assumed: The expected versions of the adapters that the step uses.
    """

    step: int
    acknowledged: tuple[int, ...] = ()
    computes: bool = False
    event: Event = Event.NONE
    wants_report: bool = False
    wanted: set[Adapter] = field(default_factory=set)
    assumed: set[Assumption] = field(default_factory=set)


@dataclass
class WeightReport:
    """A worker's weights at the end of a step.

    Attributes:
        model: The base model. The version is the checksum of the worker's tensors. The digest is the hash of
            the model checkpoint if the tensors are known to come from its files, and otherwise a checksum of
            the tensors.
        adapters: The loaded adapters, by `Adapter.number`.
        answers: For each adapter in `WeightQuery.wanted`, the identity of the weights that a request would
            use now. Adapters that have yet to be downloaded are omitted.
        refuted: The members of `WeightQuery.assumed` whose adapter is loaded with a different version.
    """

    rank: int
    step: int
    model: Identity
    adapters: dict[int, Identity] = field(default_factory=dict)
    answers: dict[Adapter, Identity] = field(default_factory=dict)
    refuted: list[Assumption] = field(default_factory=list)

    def refutes(self, assumption: Assumption) -> bool:
        """Return True if the adapter is in memory, but not with the expected version."""
        loaded = self.adapters.get(assumption.number)
        expected = assumption.versions[self.rank] if assumption.versions else None
        return loaded is not None and loaded.version != expected

    def in_memory(self, adapter: Adapter) -> Identity | None:
        """Return the loaded adapter that a request would use, or None if the worker would read the files."""
        return None if adapter.reloads else self.adapters.get(adapter.number)
