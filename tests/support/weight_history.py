"""Random histories of weight updates, adapter swaps, resets and restarts on two replicas of any engine.

Weights and adapter contents are numbered versions. Each step leaves blocks on a replica's device, makes one
change, and then sends new and old prompts to both replicas. `verify` compares all replies with a recompute.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Generic, Protocol, TypeVar

from akv.cli.local.process import wait_until

# Replicas start with version 0, and restart with 0 or 1.
WEIGHT_VERSIONS = 4
ADAPTER_VERSIONS = 3
ADAPTER_NAMES = ("first", "second", "third")
_NEVER_STARTED_WITH = 2
_VOCABULARY = 500

Prompt = tuple[int, ...]


class Reply(Protocol):
    @property
    def cached_tokens(self) -> int: ...


ReplyT = TypeVar("ReplyT", bound=Reply)
ReplyT_co = TypeVar("ReplyT_co", bound=Reply, covariant=True)


class Replica(Protocol[ReplyT_co]):
    """An engine with akv. Every method returns once the engine has acknowledged the operation."""

    @property
    def update_methods(self) -> Sequence[str]:
        """The names that `update` accepts."""

    @property
    def adapter_methods(self) -> Sequence[str]:
        """The names that `load_adapter` accepts. It is empty if the engine serves no adapters."""

    def complete(self, prompt: Prompt, adapter: str | None) -> ReplyT_co:
        """Run a short greedy request."""

    def begin(self, prompt: Prompt, adapter: str | None) -> Callable[[], Sequence[int]]:
        """Start a long request, and return a function that waits for its tokens, even after an abort."""

    def update(self, version: int, method: str) -> None:
        """Replace the weights."""

    def load_adapter(self, name: str, version: int, method: str) -> None:
        """Write an adapter's files and load them, in place of any adapter with this name."""

    def overwrite_adapter(self, name: str, version: int) -> None:
        """Overwrite a loaded adapter's files without notifying the engine."""

    def reset(self, *, full: bool) -> None:
        """Empty the device's cache. A full reset waits for all stores, and also empties host memory."""

    def restart(self, version: int) -> None:
        """Start again with these weights and no adapters."""

    def wait_for_stores(self) -> None:
        """Wait until the engine's pending stores have completed, without emptying its caches."""


class WrongOutputError(AssertionError):
    """A reply differs from a recompute."""


@dataclass(frozen=True)
class _Observation(Generic[ReplyT]):
    step: int
    replica: int
    weights: int
    adapters: tuple[int | None, ...]
    prompt: Prompt
    reply: ReplyT


class WeightHistory(Generic[ReplyT]):
    """Drives two replicas that have just started with version 0.

    Args:
        replicas: The two engines, on one cluster.
        is_right: Takes a prompt, its reply, and versions of the weights and of the adapter, if any. Returns
            True if a recompute gives that reply. Calls are ordered by the weights.
        seed: Determines the steps and the prompts.
        span: Tokens that are enough for a hit, in whole blocks. A prompt has up to three spans, or two and
            the reply of `begin`, and a few more tokens.

    Attributes:
        steps: A description of each change so far.
        counts: Numbers of requests, comparisons and hits.
    """

    def __init__(
        self,
        replicas: Sequence[Replica[ReplyT]],
        is_right: Callable[[Prompt, ReplyT, int, int | None], bool],
        seed: int | str,
        span: int,
    ) -> None:
        self.steps: list[str] = []
        self.counts: Counter[str] = Counter()
        self._replicas = replicas
        self._is_right = is_right
        self._random = random.Random(seed)
        self._span = span
        self._stems = [self._tokens(span) for _ in range(2)]
        self._weights = [0, 0]
        # An engine may read overwritten files again at any time, so an adapter has several possible versions.
        self._adapters: list[dict[str, tuple[int, ...]]] = [{}, {}]
        self._unverified: list[_Observation[ReplyT]] = []

    def run(self, rounds: int = 1) -> None:
        """Take every kind of step once per round in random order, restart once, and verify the replies."""
        steps: list[Callable[[int], None]] = [self.restart]
        for _ in range(rounds):
            for method in self._replicas[0].update_methods:
                steps += [partial(self.update, method=method, busy=busy) for busy in (False, True)]
                steps.append(partial(self.update_and_revert, method=method))
            for method in self._replicas[0].adapter_methods:
                steps += [partial(self.swap_adapter, method=method, busy=busy) for busy in (False, True)]
                steps.append(partial(self.overwrite_adapter, method=method))
        self._random.shuffle(steps)
        for step in steps:
            step(self._random.randrange(2))
        self.verify()

    def update(self, index: int, method: str, *, busy: bool = False, version: int | None = None) -> None:
        """Update one replica, and sometimes the other. `busy` keeps requests in flight meanwhile."""
        if version is None:
            version = self._other_version(index)
        adapter = self._random.choice([None, None, *self._adapters[index]])
        with self._requests_around(index, adapter, busy=busy) as prompts:
            self._update(index, version, method)
        if self._random.random() < 0.5:
            self._update(1 - index, version, self._random.choice(self._replicas[1 - index].update_methods))
            self._reset(1 - index, full=True)
            self._ask(1 - index, prompts, adapter)

    def update_and_revert(self, index: int, method: str) -> None:
        """Update one replica's weights, and revert them while blocks of the updated weights are cached."""
        version = self._weights[index]
        with self._requests_around(index, None, busy=False) as prompts:
            self._update(index, self._other_version(index), method)
            self._ask(index, prompts, None)
            self._update(index, version, method)
            prompts.append(prompts[-1] + self._tokens(self._span))

    def swap_adapter(self, index: int, method: str, *, busy: bool = False) -> None:
        """Load different content under an adapter's name on one replica, and sometimes on the other."""
        name = self._random.choice(ADAPTER_NAMES)
        old, new = self._random.sample(range(ADAPTER_VERSIONS), 2)
        for replica in range(2):
            self._load_adapter(replica, name, old, method)
        with self._requests_around(index, name, busy=busy) as prompts:
            self._load_adapter(index, name, new, method)
        if self._random.random() < 0.5:
            self._load_adapter(1 - index, name, new, method)
            self._ask(1 - index, prompts, name)

    def overwrite_adapter(self, index: int, method: str) -> None:
        """Overwrite an adapter's files before its first request, use the other adapters, and reload it."""
        name = self._random.choice(ADAPTER_NAMES)
        old, new = self._random.sample(range(ADAPTER_VERSIONS), 2)
        self._load_adapter(index, name, old, method)
        self.steps.append(f"replica {index}: overwrite the files of adapter {name} with version {new}")
        self._replicas[index].overwrite_adapter(name, new)
        self._adapters[index][name] += (new,)
        prompts = [self._new_prompt()]
        self._ask(index, prompts, name)
        # The other adapters can evict this adapter, whose files the engine then reads again.
        for other in ADAPTER_NAMES:
            if other != name:
                self._load_adapter(index, other, self._random.randrange(ADAPTER_VERSIONS), method)
                self._ask(index, prompts, other)
        prompts.append(prompts[0] + self._tokens(self._span))
        self._ask(index, prompts, name)
        for replica, version in ((index, new), (1 - index, old)):
            self._load_adapter(replica, name, version, method)
            self._reset(replica, full=True)
            self._ask(replica, prompts, name)

    def restart(self, index: int) -> None:
        """Restart one replica with version 0 or 1 of the weights."""
        version = self._random.randrange(_NEVER_STARTED_WITH)
        with self._requests_around(index, None, busy=False):
            self.steps.append(f"replica {index}: restart with version {version}")
            self._replicas[index].restart(version)
            self._weights[index] = version
            self._adapters[index] = {}

    def expect_sharing(self, adapter: str | None = None) -> None:
        """Wait until each replica restores a new prompt that the other replica has stored."""
        for writer in range(2):
            wait_until(partial(self._is_shared, writer, adapter), f"a hit after {self.steps[-4:]}")

    def expect_sharing_after_update(self) -> None:
        """Give both replicas the same update by random methods, and require that they share again."""
        for index, replica in enumerate(self._replicas):
            self._update(index, _NEVER_STARTED_WITH, self._random.choice(replica.update_methods))
            self._reset(index, full=True)
        self.expect_sharing()

    def expect_sharing_of_adapters(self) -> None:
        """Require that replicas with equal weights share the blocks of adapters.

        Swapping one adapter must not cause misses for requests that do not use that adapter.
        """
        kept, swapped = ADAPTER_NAMES[:2]
        method = self._random.choice(self._replicas[0].adapter_methods)
        for index in range(2):
            self._load_adapter(index, kept, 0, method)
            self._load_adapter(index, swapped, 1, method)
        for adapter in (None, swapped, kept):
            self.expect_sharing(adapter)
        prompt = self._tokens(2 * self._span + 1)
        for adapter in (None, kept):
            self._ask(0, [prompt], adapter)
        for index in range(2):
            self._load_adapter(index, swapped, 2, method)
            self._reset(index, full=True)
        for adapter in (None, kept):
            for index in range(2):
                cached = self._complete(index, prompt, adapter).cached_tokens
                assert cached >= self._span, f"a swap made adapter {adapter} cold on replica {index}"
        self.expect_sharing(swapped)

    def verify(self) -> None:
        """Compare the replies since the last call with a recompute.

        Raises:
            WrongOutputError: With the first wrong reply and the steps that led to it.
        """
        observations = sorted(self._unverified, key=lambda seen: seen.weights)
        self._unverified = []
        self.counts["compared"] += len(observations)
        wrong = [
            seen
            for seen in observations
            if not any(self._is_right(seen.prompt, seen.reply, seen.weights, v) for v in seen.adapters)
        ]
        if wrong:
            first = min(wrong, key=lambda seen: seen.step)
            summary = (
                f"{len(wrong)} of {len(observations)} replies are wrong. The first is from replica "
                f"{first.replica} with weights {first.weights} and adapter {first.adapters}, which had "
                f"{first.reply.cached_tokens} of {len(first.prompt)} tokens cached, after:"
            )
            raise WrongOutputError("\n".join([summary, *self.steps[: first.step]]))

    @contextmanager
    def _requests_around(self, index: int, adapter: str | None, *, busy: bool) -> Iterator[list[Prompt]]:
        """Send requests before, during and after the body's change to a replica, and yield their prompts."""
        replica = self._replicas[index]
        earlier = self._new_prompt()
        self._ask(index, [earlier], adapter)
        overlapping = [self._new_prompt() for _ in range(2 if busy else 0)]
        if busy:
            self.steps.append(f"replica {index}: begin requests with adapter {adapter}")
        in_flight = [replica.begin(prompt, adapter) for prompt in overlapping]
        # The first prompt extends blocks from before the change. The second prompt is entirely new, so that
        # no previously stored value can hide a wrong store.
        prompts = [earlier + self._tokens(self._span), self._tokens(2 * self._span + 1)]
        yield prompts
        for prompt, finish in zip(overlapping, in_flight, strict=True):
            prompts.append((*prompt, *finish(), 0))
        if reset := self._random.choice([None, None, "plain", "full"]):
            self._reset(index, full=reset == "full")
        self._ask(index, prompts, adapter)
        self._ask(1 - index, prompts, adapter)
        self._reset(index, full=True)
        self._ask(index, prompts, adapter)

    def _is_shared(self, writer: int, adapter: str | None) -> bool:
        prompt = self._tokens(2 * self._span + 1)
        self._ask(writer, [prompt], adapter)
        return self._complete(1 - writer, prompt, adapter).cached_tokens >= self._span

    def _ask(self, index: int, prompts: Sequence[Prompt], adapter: str | None) -> None:
        if adapter not in self._adapters[index]:
            adapter = None
        for prompt in prompts:
            self._complete(index, prompt, adapter)
        self._replicas[index].wait_for_stores()

    def _complete(self, index: int, prompt: Prompt, adapter: str | None) -> ReplyT:
        replica = self._replicas[index]
        reply = replica.complete(prompt, adapter)
        self.counts["requests"] += 1
        self.counts["hits"] += reply.cached_tokens > 0
        adapters = self._adapters[index][adapter] if adapter else (None,)
        self._unverified.append(
            _Observation(len(self.steps), index, self._weights[index], adapters, prompt, reply)
        )
        return reply

    def _update(self, index: int, version: int, method: str) -> None:
        self.steps.append(f"replica {index}: update to version {version} by {method}")
        self._replicas[index].update(version, method)
        self._weights[index] = version

    def _load_adapter(self, index: int, name: str, version: int, method: str) -> None:
        self.steps.append(f"replica {index}: load version {version} as adapter {name} by {method}")
        self._replicas[index].load_adapter(name, version, method)
        self._adapters[index][name] = (version,)

    def _reset(self, index: int, *, full: bool) -> None:
        self.steps.append(f"replica {index}: {'full' if full else 'plain'} reset")
        self._replicas[index].reset(full=full)

    def _other_version(self, index: int) -> int:
        return self._random.choice([v for v in range(WEIGHT_VERSIONS) if v != self._weights[index]])

    def _new_prompt(self) -> Prompt:
        return self._random.choice(self._stems) + self._tokens(self._span + 1)

    def _tokens(self, count: int) -> Prompt:
        return tuple(self._random.choices(range(_VOCABULARY), k=count))
