"""The messages with which a scheduler learns the weights that its workers have."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class Event(IntEnum):
    """Something that may have changed the weights. A higher one covers the lower ones."""

    NONE = 0
    ADAPTERS = 1  # An adapter was loaded or removed.
    RESET = 2  # The prefix cache was reset, which is all that shows of some updates.
    UPDATE = 3  # Code that can write to the weights ran in the workers.


class Identity(NamedTuple):
    """Identifies one worker's model or adapter.

    Attributes:
        version: Changes whenever the weights do, and is known at once. It is valid only within the worker.
        digest: Equal in all engines that load the same content, or None while that is being hashed. Content
            that cannot be identified has a random one.
    """

    version: bytes
    digest: bytes | None


class Adapter(NamedTuple):
    """The LoRA adapter that a request names.

    Attributes:
        number: The workers load the adapter only if they have none with this number.
        name: The engine's own caches know the adapter by this and its path.
        reloads: The workers load it even if they have one with this number.
    """

    number: int
    name: str
    path: str
    reloads: bool = False


class Assumption(NamedTuple):
    """An adapter's number, and the version that the scheduler expects in each rank, if it knows any."""

    number: int
    versions: tuple[bytes, ...]


@dataclass
class WeightQuery:
    """The scheduler's part, which goes with every step.

    Attributes:
        step: The number of this step.
        acknowledged: By rank, the latest step whose report the scheduler has.
        computes: The step runs the model.
        event: From RESET on, the workers checksum their model.
        wants_report: The workers must report even if nothing has changed.
        wanted: The report must identify these adapters, whether or not they are in memory.
        assumed: The adapters that the step uses.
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
        model: Its version is the checksum of the worker's tensors. Its digest is that of the checkpoint if
            the tensors are known to come from it, and otherwise the checksum again.
        adapters: Those in memory, by number.
        answers: Each wanted adapter as a request would get it now, unless it first has to be downloaded.
        refuted: The query's assumptions that were wrong.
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
        """Return the loaded adapter that a request would run with, or None if it would load one."""
        return None if adapter.reloads else self.adapters.get(adapter.number)
