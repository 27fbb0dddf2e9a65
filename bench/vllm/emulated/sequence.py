"""The emulated model's output: a hash of each prefix, from which the KV and the next token follow."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray
from vllm.v1.core.sched.output import NewRequestData

from bench.vllm.emulated.layouts import VOCABULARY
from bench.vllm.emulated.model import MAX_TOKENS

Words: TypeAlias = NDArray[np.uint32]
Indices: TypeAlias = NDArray[np.int64]

_FACTORS = np.random.default_rng(0).integers(1 << 32, size=MAX_TOKENS, dtype=np.uint32)
_MIXED = np.uint32(0x9E3779B9)


@dataclass(frozen=True)
class Query:
    """The tokens `start` to `end` of a request, which one step computes.

    Attributes:
        hashes: For each position, a hash of the weights and of all tokens up to and including it.
        block_tables: The request's blocks in each KV cache group.
        checks_prefix: Whether this step checks the prefix's KV. A request's first step checks the restored
            KV, and its last step detects damage by stray copies. Checking in every step would take too long.
        is_checked: False if the KV that the request reads is exempt from all checks.
        replay_start: The position from which the request recomputes the end of its hit, or 0. vLLM uses such
            a bounded replay to rebuild the windows that it does not cache.
    """

    request_id: str
    start: int
    end: int
    hashes: Words
    block_tables: list[Indices]
    checks_prefix: bool
    is_checked: bool
    replay_start: int


class RunningSequence:
    """A worker's state of a request, from its admission until it ends or is preempted.

    `is_shifted` means that M-RoPE has moved the tokens to other positions, which changes the KV.
    """

    _hashes: Words

    def __init__(self, request: NewRequestData, *, is_shifted: bool) -> None:
        assert request.sampling_params
        assert request.sampling_params.max_tokens
        self.adapter = request.lora_request
        self.computed: int = request.num_computed_tokens
        self._request_id = request.req_id
        self._is_shifted = is_shifted
        self._replay_start: int = request.replay_start
        self._block_tables = [np.array(blocks, np.int64) for blocks in request.block_ids]
        self._weights: int | None = None
        self._known = len(request.prefill_token_ids)
        self._tokens = np.zeros(request.prompt_len + request.sampling_params.max_tokens, np.uint32)
        self._tokens[: self._known] = request.prefill_token_ids

    def add_blocks(self, blocks: tuple[list[int], ...]) -> None:
        # Create new tables, because queued steps still refer to the old tables.
        tables = zip(self._block_tables, blocks, strict=True)
        self._block_tables = [np.append(table, new) if new else table for table, new in tables]

    def next_query(self, tokens: int, weights: int, *, is_checked: bool) -> Query:
        """Return the next step's work, given the version of the weights that it runs with."""
        is_new = self._weights is None
        if is_new:
            self._generate(weights)
        # The weights changed during the request, so its further KV must match neither version.
        elif weights != self._weights:
            self._hashes = self._hashes.copy()
            self._hashes[self.computed :] += _MIXED
        self._weights = weights
        end = self.computed + tokens
        checks_prefix = is_new or end == len(self._tokens) - 1
        return Query(
            self._request_id,
            self.computed,
            end,
            self._hashes,
            self._block_tables,
            checks_prefix,
            is_checked,
            self._replay_start,
        )

    def _generate(self, weights: int) -> None:
        length = len(self._tokens)
        hashes = np.cumsum((self._tokens + 1) * _FACTORS[:length], dtype=np.uint32)
        for position in range(self._known, length):
            previous = int(hashes[position - 1])
            token = ((previous >> 16) + weights) % VOCABULARY
            self._tokens[position] = token
            hashes[position] = (previous + (token + 1) * int(_FACTORS[position])) % (1 << 32)
        self._hashes = hashes ^ _FACTORS[weights]
        if self._is_shifted:
            self._hashes = ~self._hashes

    def sample(self, query: Query) -> list[int]:
        """Return the token that follows the query, or none in the middle of a prefill."""
        return [int(self._tokens[query.end])] if query.end >= self._known else []
