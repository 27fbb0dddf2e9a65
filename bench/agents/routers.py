"""The routers that choose an engine for each turn of a session."""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Sequence
from typing import Protocol

from bench.agents.setups import LLM_D, ROUND_ROBIN, STICKY

# The weights of llm-d's default scheduling profile.
_PREFIX_WEIGHT = 3
_QUEUE_WEIGHT = 2
_FREE_KV_WEIGHT = 2


class Endpoint(Protocol):
    """The metrics that a router scrapes from an engine."""

    def waiting_requests(self) -> int:
        """Return the number of requests that have arrived and are not running."""

    def kv_usage(self) -> float:
        """Return the fraction of the GPUs' KV cache that requests hold."""


class Router(ABC):
    """A routing policy. Sessions and engines are identified by their index.

    Attributes:
        engines_per_session: The number of engines that serve a typical session.
    """

    engines_per_session = 1

    def __init__(self, engines: Sequence[Endpoint]) -> None:
        self._engines = engines
        self._last_prompts: dict[tuple[int, int], bytes] = {}

    @abstractmethod
    def choose(self, session: int, prompt: bytes) -> int:
        """Return the engine for a session's next prompt."""

    def record(self, session: int, prompt: bytes, engine: int) -> None:
        """Note that a session's prompt was sent to an engine."""
        self._last_prompts[session, engine] = prompt


class StickyRouter(Router):
    """Keeps each session on one engine."""

    def choose(self, session: int, prompt: bytes) -> int:
        return session % len(self._engines)


class RoundRobinRouter(Router):
    """Sends each prompt to the next engine."""

    def __init__(self, engines: Sequence[Endpoint]) -> None:
        super().__init__(engines)
        self.engines_per_session = len(engines)
        self._rotation = itertools.cycle(range(len(engines)))

    def choose(self, session: int, prompt: bytes) -> int:
        return next(self._rotation)


class LlmdRouter(Router):
    """Picks the engine with the best weighted sum of llm-d's scores for prefix, queue and free KV cache.

    As in llm-d, the prefix score comes from the prompts that the router has sent, and not from the engines'
    caches. Unlike llm-d's index, this router never forgets a session's last prompt on an engine.
    """

    def __init__(self, engines: Sequence[Endpoint], seed: int) -> None:
        super().__init__(engines)
        self._random = random.Random(f"router {seed}")

    def choose(self, session: int, prompt: bytes) -> int:
        queues = [engine.waiting_requests() for engine in self._engines]
        queue_range = max(1, max(queues) - min(queues))
        scores = []
        for index, engine in enumerate(self._engines):
            last_prompt = self._last_prompts.get((session, index), b"")
            prefix = _common_prefix_length(prompt, last_prompt) / len(prompt)
            queue = (max(queues) - queues[index]) / queue_range
            free_kv = 1 - engine.kv_usage()
            scores.append(_PREFIX_WEIGHT * prefix + _QUEUE_WEIGHT * queue + _FREE_KV_WEIGHT * free_kv)
        best = [index for index, score in enumerate(scores) if score == max(scores)]
        return self._random.choice(best)


def create_router(routing: str, engines: Sequence[Endpoint], seed: int) -> Router:
    """Return the router for a value of `Setup.routing`.

    Raises:
        ValueError: The routing is unknown.
    """
    if routing == STICKY:
        return StickyRouter(engines)
    if routing == ROUND_ROBIN:
        return RoundRobinRouter(engines)
    if routing == LLM_D:
        return LlmdRouter(engines, seed)
    raise ValueError(f"unknown routing {routing!r}")


def _common_prefix_length(first: bytes, second: bytes) -> int:
    def has_diverged(position: int) -> bool:
        return not first.startswith(second[: position + 1])

    return bisect_left(range(len(second)), True, key=has_diverged)
