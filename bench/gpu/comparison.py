"""The benchmark's measurements, in which the running systems take turns."""

from __future__ import annotations

import http.client
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import fmean, median

import psutil

from akv.cli.local.process import LocalClusterError
from bench import process_trees
from bench.gpu import workloads
from bench.gpu.systems import NO_CACHE, Sizes, System
from bench.gpu.workloads import TAIL_TOKENS, USERS, first_token
from bench.measure import shuffled
from bench.restores import DRIVE, MEMORY, TTFT, random_prompt
from bench.vllm.server import Completion

DECODING = f"{USERS} users"
NEW_PROMPTS = "new prompts"
CONVERSATIONS = "conversations"
RESTORED = "restored, % of the prompt"
FROM_DRIVE = "read from the drive, % of the prompt"
TRANSFER = "transfer alone"

_LENGTHS = (512, 2048, 8192, 32_768, 65_536)
# A longer miss is timed only once, because a long prefill hardly varies, and takes seconds to store.
_MAX_REPEATED_MISS = 8192
_LENGTHS_BESIDE_USERS = (32_768, 8192)
_MIN_TOKENS = 256
_NEW_PROMPTS, _NEW_PROMPT_TOKENS = 24, 4096
_DOCUMENTS, _DOCUMENT_TOKENS = 10, 8192

# Takes a row, a column, a table and a sample, like `Result.add`.
Record = Callable[[str, str, str, float], None]


def _restored_percent(replies: Sequence[Completion]) -> float:
    cacheable = sum(reply.prompt_tokens - TAIL_TOKENS for reply in replies)
    return 100 * sum(reply.cached_tokens for reply in replies) / cacheable


class Comparison:
    """Measures systems that run side by side. Only one of them is busy at any time.

    Args:
        systems: Started systems, which need not be ready.
        repeats: The number of samples of each short measurement.
        rates: The bytes per second of the GPU's link and of the drive, by `MEMORY` and `DRIVE`.

    Attributes:
        failures: The error of each system that has failed. The others continue, as a GPU's time is scarce.
    """

    def __init__(
        self,
        systems: Sequence[System],
        sizes: Sizes,
        repeats: int,
        rates: Mapping[str, float],
        record: Record,
    ) -> None:
        self.failures: dict[str, str] = {}
        self._systems = systems
        self._sizes = sizes
        self._repeats = repeats
        self._rates = rates
        self._record = record
        self._prompts = {length: self._prompt(length, "kept") for length in _LENGTHS}

    def run(self) -> None:
        self._take_turns(lambda system: system.engine.wait_ready())
        self._take_turns(self._warm_up)
        self._take_turns(self._new_prompts)
        self._take_turns(self._conversations)
        # The remaining measurements restore the prompts that the misses have stored.
        self._take_turns(self._misses)
        self._take_turns(self._bring_into_memory)
        for number in range(self._repeats):
            self._take_turns(partial(self._hits, source=MEMORY), number)
            self._take_turns(self._decoding, number)
        self._take_turns(self._hits_from_drive)

    def _take_turns(self, measure: Callable[[System], object], seed: int = 0) -> None:
        for system in shuffled(self._systems, seed):
            if system.title not in self.failures:
                try:
                    measure(system)
                    system.engine.wait_idle()
                except (LocalClusterError, OSError, http.client.HTTPException, psutil.Error) as error:
                    self.failures[system.title] = str(error)
                    print(f"{system.title} has failed: {error}", flush=True)

    def _prompt(self, length: int, *seed: object) -> list[int]:
        tokens = max(_MIN_TOKENS, length // self._sizes.divisor)
        return random_prompt(tokens + TAIL_TOKENS, (length, *seed))

    def _warm_up(self, system: System) -> None:
        """Run the kernels that vLLM compiles at their first use, and wait until the cache works."""
        system.engine.complete(self._prompt(_MAX_REPEATED_MISS, "warm-up"), max_tokens=4)
        if system.title != NO_CACHE:
            system.engine.wait_caching()

    def _new_prompts(self, system: System) -> None:
        prompts = [self._prompt(_NEW_PROMPT_TOKENS, "new", number) for number in range(_NEW_PROMPTS)]
        seconds, _ = workloads.send_together(system.engine, prompts)
        # The prompts overflow the GPU, which has therefore evicted each one before its repetition.
        _, repeated = workloads.send_together(system.engine, prompts)
        self._record("tokens/s", system.title, NEW_PROMPTS, sum(map(len, prompts)) / seconds)
        self._record("hits at once afterwards, %", system.title, NEW_PROMPTS, _restored_percent(repeated))

    def _conversations(self, system: System) -> None:
        system.free_drive()
        documents = [self._prompt(_DOCUMENT_TOKENS, "document", number) for number in range(_DOCUMENTS)]
        turns, seconds, cpu_seconds = workloads.converse(system.engine, documents)
        for row, value in {
            "requests/s": len(turns) / seconds,
            "median TTFT, ms": 1e3 * median(turn.ttft for turn in turns),
            "computed prompt tokens per request": fmean(t.prompt_tokens - t.cached_tokens for t in turns),
            "busy cores": cpu_seconds / seconds,
        }.items():
            self._record(row, system.title, CONVERSATIONS, value)

    def _misses(self, system: System) -> None:
        system.free_drive()
        short = [length for length in _LENGTHS if length <= _MAX_REPEATED_MISS]
        extra = [self._prompt(length, number) for length in short for number in range(self._repeats - 1)]
        for prompt in (*extra, *self._prompts.values()):
            reply = first_token(system.engine, prompt)
            system.engine.wait_idle()
            self._record(f"miss, {len(prompt) - TAIL_TOKENS:,} tokens", system.title, TTFT, 1e3 * reply.ttft)

    def _bring_into_memory(self, system: System) -> None:
        """Restore each prompt once. A growing memory tier may have left a store to the drive."""
        if system.title != NO_CACHE:
            system.engine.clear_gpu_cache()
            for prompt in self._prompts.values():
                first_token(system.engine, prompt)
                system.engine.wait_idle()

    def _hits(self, system: System, source: str) -> None:
        if system.title == NO_CACHE:
            return
        engine = system.engine
        pids = engine.pids()
        engine.clear_gpu_cache()
        for prompt in self._prompts.values():
            tokens = len(prompt) - TAIL_TOKENS
            size = tokens * self._sizes.model.token_bytes
            read_before = process_trees.drive_bytes(pids)
            reply = first_token(engine, prompt)
            engine.wait_idle()
            read = process_trees.drive_bytes(pids) - read_before
            row = f"hit {source}, {tokens:,} tokens"
            self._record(row, system.title, TTFT, 1e3 * reply.ttft)
            self._record(row, TRANSFER, TTFT, 1e3 * size / self._rates[source])
            self._record(row, system.title, RESTORED, _restored_percent([reply]))
            self._record(row, system.title, FROM_DRIVE, 100 * read / size)

    def _hits_from_drive(self, system: System) -> None:
        if system.clear_memory:
            system.clear_memory()
            self._hits(system, DRIVE)

    def _decoding(self, system: System) -> None:
        system.engine.clear_gpu_cache()
        has_cache = system.title != NO_CACHE
        prompts = [self._prompts[length] for length in _LENGTHS_BESIDE_USERS] if has_cache else []
        quiet_gaps, busy_gaps, restores = workloads.decode(system.engine, prompts)
        rows = {"ms per token, no traffic to the cache": 1e3 * fmean(quiet_gaps)}
        if has_cache:
            rows["ms per token during restores"] = 1e3 * fmean(busy_gaps)
            rows["longest pause during restores, ms"] = 1e3 * max(busy_gaps)
        for reply in restores:
            rows[f"TTFT of a hit of {reply.prompt_tokens - TAIL_TOKENS:,} tokens, ms"] = 1e3 * reply.ttft
        for row, value in rows.items():
            self._record(row, system.title, DECODING, value)
