"""Seeded random chats, aborts, resets and faults on an emulated engine that is too small for them.

The seed fixes every choice, but not when real I/O completes, so a failure may need a few runs to recur.
"""

from __future__ import annotations

import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, LAYOUTS, MLA_WITH_DRAFT, MLA_WITH_STATES, VOCABULARY, WINDOW
from bench.vllm.server import offloading_config
from tests.support.emulated_testbed import FULL_STAGING, EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

HISTORY_LAYOUTS = LAYOUTS | {
    # These window sizes are not multiples of the block size or the chunk size.
    "odd_window": WINDOW.with_config(sliding_window=150),
    "local": DENSE.with_config(model_type="llama4_text", num_hidden_layers=4, attention_chunk_size=160),
    "mla_with_draft": MLA_WITH_DRAFT,
    "mla_with_states": MLA_WITH_STATES,
}
MAX_TOKENS = 1536
_MAX_REPLY = 300
_MAX_PROMPT = MAX_TOKENS - _MAX_REPLY - 2
_CHATS = 48
_STUCK_SECONDS = 60
_EXTRA_REQUESTS = 3000
# By layout: enough device blocks for two or three of the longest requests, and the prompt length at which a
# burst of requests fills those blocks.
_SIZES = {
    "dense": (100, 192),
    "mla": (100, 192),
    "mla_with_draft": (100, 192),
    "mla_with_states": (60, 128),
    "window": (128, 96),
    "odd_window": (128, 96),
    "local": (180, 96),
    "recurrent": (60, 128),
    "deepseek_v32": (50, 192),
    "deepseek_v4": (280, 64),
}
_BURST = 20
_TIER_BYTES = 2 << 20
_MAX_FAULTS = 32  # A card accepts only a limited number of injected faults.
# Faults that leave a card in service.
_CARD_FAULTS = (
    "retrieve error status=0x87 after=1 count=1",  # Emulates an eviction after the lookup.
    "retrieve corrupt count=1",
    "retrieve delay ms=10 count=8",
    "store error status=0x81 count=16",  # The card is full.
    "store delay ms=10 count=8",
    "exist delay ms=10 count=8",
)
# Faults that exceed a timeout or open a circuit breaker.
_OUTAGES = (
    "retrieve delay ms=2500 count=1",
    "retrieve error count=3",
    "retrieve hang count=1",
    "retrieve short count=1",
    "store delay ms=2500 count=1",
    "store error count=3",
    "exist delay ms=700 count=1",
    "io drop count=1",
)


@dataclass(frozen=True)
class Scenario:
    """The configuration of the engine that a `History` drives.

    Attributes:
        stages: The pipeline parallel size.
        context_ranks: The decode context parallel size.
        chunk_tokens: The connector's chunk size. A value also selects small staging buffers, and None keeps
            the default sizes.
        tier: Put vLLM's CPU tier before akv. It holds only some of the chats, and needs a single worker.
        match_unit: Lets a recurrent model's hits end inside a block, at multiples of this many tokens.
        synchronous: Turn off asynchronous scheduling, so that freed blocks are reused a step earlier.
        outages: Include faults that outlast the connector's timeouts, and so take seconds.
        no_memory: Turn off the gateways' memory tier.
    """

    layout: str
    ranks: int = 1
    stages: int = 1
    context_ranks: int = 1
    chunk_tokens: int | None = None
    tier: bool = False
    late_flush: bool = False
    match_unit: int | None = None
    synchronous: bool = False
    outages: bool = False
    no_memory: bool = False
    seed: int = 0

    @classmethod
    def from_seed(cls, seed: int) -> Scenario:
        rng = random.Random(seed)
        layout = rng.choice([*HISTORY_LAYOUTS, "recurrent"])
        tier = rng.random() < 0.3
        return cls(
            layout=layout,
            ranks=1 if tier else rng.choice([1, 2]),
            stages=1 if tier else rng.choice([1, 1, 2]),
            chunk_tokens=rng.choice([1, 64, 128, None]),
            tier=tier,
            late_flush=rng.random() < 0.3,
            match_unit=rng.choice([None, 16]) if layout == "recurrent" else None,
            synchronous=rng.random() < 0.25,
            outages=rng.random() < 0.2,
            no_memory=rng.random() < 0.25,
            seed=seed,
        )

    def __str__(self) -> str:
        optional = ("tier", "late_flush", "match_unit", "synchronous", "outages", "no_memory")
        features = [name for name in optional if getattr(self, name)]
        sizes = [f"tp{self.ranks}", f"pp{self.stages}", f"chunk{self.chunk_tokens or ''}"]
        if self.context_ranks > 1:
            sizes.append(f"dcp{self.context_ranks}")
        return "-".join([self.layout, *sizes, *features, f"seed{self.seed}"])

    def reader(self) -> Scenario:
        """Return a scenario that differs as much as possible, but can still read this scenario's blocks."""
        ranks = 3 - self.ranks if self.layout == "mla" and self.context_ranks == 1 else self.ranks
        return replace(self, ranks=ranks, tier=False, late_flush=not self.late_flush)

    def options(self) -> Mapping[str, object]:
        """Return the connector's options."""
        if self.chunk_tokens is None:
            return FULL_STAGING
        rng = random.Random(f"options/{self.layout}/{self.seed}")
        return {
            "chunk_tokens": self.chunk_tokens,
            "staging_bytes": rng.choice([1, 1 << 20]),  # With 1 byte, a buffer holds a single value.
            "checkpoint_interval": rng.choice([128, 256, 1024]),
        }

    def start(self, testbed: EmulatedTestbed, is_reader: bool = False, setup: str | None = None) -> Engine:
        rng = random.Random(f"{self.layout}/{self.seed}")
        blocks, _ = _SIZES[self.layout]
        # DeepSeek V4 needs a block for every few tokens of a step.
        step_tokens = 256 if self.layout == "deepseek_v4" else rng.choice([200, 512])
        # A pipeline has more steps in flight, and each step needs its own sliding-window blocks.
        step_tokens //= self.stages
        gpu = Gpu(
            late_flush=self.late_flush,
            copy_delay=rng.choice([10, 30]),
            checkpoint_alignment=rng.choice([64, 64, None]),
            seed=self.seed,
        )
        flags = {
            "max_model_len": MAX_TOKENS,
            "max_num_batched_tokens": step_tokens,
            "prefix_match_unit": self.match_unit,
            "async_scheduling": not self.synchronous,
            "pipeline_parallel_size": self.stages,
            "decode_context_parallel_size": self.context_ranks,
        }
        layout = HISTORY_LAYOUTS[self.layout]
        if self.context_ranks > 1:  # vLLM divides the tokens only among ranks that have the same heads.
            layout = layout.with_config(num_key_value_heads=self.ranks // self.context_ranks)
            blocks //= self.context_ranks
        return testbed.engine(
            layout,
            ranks=self.ranks,
            blocks=blocks,
            sibling=offloading_config(_TIER_BYTES) if self.tier else None,
            options=self.options(),
            flags=flags,
            gpu=gpu,
            role="kv_consumer" if is_reader else "kv_both",
            gateway=1 if is_reader else 0,
            setup=setup,
        )


class History:
    """Drives one engine, which itself checks the KV that its requests read.

    Attributes:
        transcripts: The prompt and the reply of each finished request that has not been read back.
        counts: The number of events of each kind.
    """

    def __init__(self, testbed: EmulatedTestbed, scenario: Scenario, setup: str | None = None) -> None:
        self.engine = scenario.start(testbed, setup=setup)
        self.transcripts: list[tuple[list[int], list[int]]] = []
        self.counts: Counter[str] = Counter()
        self._testbed = testbed
        self._scenario = scenario
        self._random = random.Random(str(scenario))
        self._chats = deque([self._tokens(300)], maxlen=_CHATS)
        self._running: dict[str, list[int]] = {}
        self._faults = self._random.sample(_CARD_FAULTS, len(_CARD_FAULTS))
        self._concurrency = 16
        self._weights = 0
        self._memory_hits = testbed.counter("memory_hits")

    def run(self, requests: int) -> None:
        """Run at least this many more requests, and go on until every kind of event has happened."""
        actions = self._actions()
        requests += self.counts["requests"]
        try:
            while self.counts["requests"] < requests or self._missing():
                assert self.counts["requests"] < requests + _EXTRA_REQUESTS, f"no {self._missing()} happened"
                next(actions)()
                self.engine.step(self._random.choice([0, 0, 1, 3]))
                self._run_until_fewer_than(self._concurrency)
            if self._scenario.outages:
                # Kill the gateway while the last requests run. The restart also resets the gateway's backoff
                # for the cards.
                self._testbed.cluster.gateway.dataplane.kill()
            self._run_until_fewer_than(1)
        finally:
            self._clear_faults()
        self._testbed.assert_clean(self.engine)
        self._testbed.recover()

    def read_back(self) -> int:
        """Repeat or continue each request on another engine and gateway. Return the tokens restored."""
        reader = self._scenario.reader().start(self._testbed, is_reader=True)
        prompts = [self._random.choice([prompt, [*prompt, *reply, 0]]) for prompt, reply in self.transcripts]
        self._random.shuffle(prompts)
        self.transcripts.clear()
        restored = 0
        for start in range(0, len(prompts), 8):
            for reply in reader.complete_all(prompts[start : start + 8]):
                assert reply.finish_reason == "length"
                restored += reply.external_tokens
        self._testbed.assert_clean(reader)
        return restored

    def _actions(self) -> Iterator[Callable[[], None]]:
        """Yield the same actions in repeated shuffles, so that even a short history has every action."""
        frequencies = {
            self._chat: 52,
            self._overfill: 1,
            self._change_load: 3,
            self._abort: 8,
            self._break_cards: 12,
            self._reset: 2,
            self._sleep: 1,
            self._sleep_without_draining: 1,
            self._cause_outage: 3 if self._scenario.outages else 0,
        }
        actions = list(Counter(frequencies).elements())
        while True:
            yield from self._random.sample(actions, len(actions))

    def _missing(self) -> list[str]:
        stats = self.engine.stats()
        if not self.counts["memory hits"]:  # An outage resets the gateway's counter.
            self.counts["memory hits"] = self._testbed.counter("memory_hits") - self._memory_hits
        happened = {
            "preemption": stats.preemptions,
            "load from a card": stats.metrics["akv_load_bytes"],
            "load from memory": self.counts["memory hits"] or self._scenario.no_memory,
            "failed load": stats.metrics["akv_load_failed_blocks"],
            # The gateway's backlog retries a store, so with a memory tier the engine may see no failure.
            "failed store": stats.metrics["akv_store_failed_blocks"] or not self._scenario.no_memory,
            "outage": self.counts["outages"] or not self._scenario.outages,
            **{
                name: self.counts[name]
                for name in ("hits", "early aborts", "late aborts", "resets", "sleeps", "undrained sleeps")
            },
        }
        return [name for name, count in happened.items() if not count]

    def _tokens(self, count: int) -> list[int]:
        return self._random.choices(range(VOCABULARY), k=count)

    def _next_prompt(self) -> list[int]:
        # Prefer long chats, because short chats have little to restore.
        chat = max(self._random.choices(self._chats, k=3), key=len)
        cut = self._random.randint(1, len(chat))
        message = self._tokens(self._random.randint(1, 300))
        [prompt] = self._random.choices(
            [
                chat + message,
                chat[:cut] + message,
                self._tokens(300) + message,
                chat[: max(64, cut // 64 * 64) + self._random.choice([-1, 0, 1])],  # At the edge of a block.
                self._random.choice([chat, *self._running.values()]),
            ],
            weights=[9, 3, 4, 2, 2],
        )
        return prompt if len(prompt) <= _MAX_PROMPT else message

    def _chat(self) -> None:
        [longest] = self._random.choices([1, 12, _MAX_REPLY], weights=[8, 11, 1])
        self._submit(self._next_prompt(), self._random.randint(1, longest))

    def _overfill(self) -> None:
        """Cause preemptions, with prompts that fill the device and then all need more blocks."""
        _, length = _SIZES[self._scenario.layout]
        for _ in range(_BURST):
            self._submit(self._tokens(length - self._random.randint(1, 12)), self._random.randint(15, 45))

    def _submit(self, prompt: list[int], max_tokens: int) -> None:
        self._running[self.engine.submit(prompt, max_tokens)] = prompt
        self.counts["requests"] += 1

    def _run_until_fewer_than(self, requests: int) -> None:
        deadline = time.monotonic() + _STUCK_SECONDS
        while len(self._running) >= requests:
            if time.monotonic() > deadline:
                self.engine.wait_idle(timeout=0)  # Raises, with the state of each request.
            self.engine.step(4)
            self._collect_replies()

    def _collect_replies(self) -> None:
        for reply in self.engine.take_replies():
            assert reply.finish_reason in ("length", "abort"), reply
            prompt = self._running.pop(reply.request_id)
            self.transcripts.append((prompt, reply.token_ids))
            self._chats.append(prompt + reply.token_ids)
            self.counts["hits"] += reply.external_tokens > 0 and reply.computed_tokens < len(prompt)
            if reply.finish_reason == "abort":
                self.counts["late aborts" if reply.token_ids else "early aborts"] += 1

    def _change_load(self) -> None:
        self._concurrency = self._random.choice([4, 12, 32])

    def _abort(self) -> None:
        self._chat()
        self.engine.step(self._random.randrange(6))
        requests = list(self._running)
        # The oldest request is probably decoding, and the newest is probably waiting for its lookup or load.
        self.engine.abort(self._random.choice([requests[0], requests[-1], self._random.choice(requests)]))

    def _break_cards(self) -> None:
        """Give all cards the same fault, because a gateway retries a failed store on another card."""
        if self.counts["faults"] % _MAX_FAULTS == 0:
            self._clear_faults()
        fault = self._faults[self.counts["faults"] % len(self._faults)]
        for card in self._testbed.cluster.cards:
            card.control(f"fault {fault}")
        self.counts["faults"] += 1

    def _cause_outage(self) -> None:
        self._random.choice(self._testbed.cluster.cards).control(f"fault {self._random.choice(_OUTAGES)}")
        self.counts["outages"] += 1

    def _clear_faults(self) -> None:
        for card in self._testbed.cluster.cards:
            card.control("fault clear")

    def _reset(self) -> None:
        self.engine.reset()
        self.counts["resets"] += 1

    def _sleep(self) -> None:
        """Sleep, and sometimes wake up with other weights, under which all stored KV is wrong."""
        # Use other weights only briefly and after some hits, so that `read_back` finds blocks of the original
        # weights.
        may_update = self._weights == 0 and self.counts["hits"] > 5
        self._weights = self._random.choice([0, 1]) if may_update else 0
        self.engine.sleep_and_wake(self._weights, keep_requests=self._random.random() < 0.5)
        self.counts["sleeps"] += 1

    def _sleep_without_draining(self) -> None:
        """Sleep right after the last reply, as an `LLM` does whose engine runs in the caller's process."""
        self._run_until_fewer_than(1)
        self.engine.wait_idle()  # vLLM refuses to sleep while the load of an aborted request holds blocks.
        prompt = self._next_prompt()
        [reply] = self.engine.serve([prompt])
        self.transcripts.append((prompt, reply.token_ids))
        self.engine.sleep_and_wake(drain=False)
        self.counts["undrained sleeps"] += 1
