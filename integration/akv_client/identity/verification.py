"""Verification requests, with which `akv verify` tests a running engine. See docs/guide/start.md.

The `cache_salt` of a verification request has a shared part and a local part. The engine's own caches use
both parts, but the keys on the cards use only the shared part. An "original" request stores a prompt. Its
"twins" repeat the prompt with a new local part, and therefore miss the engine's memory and hit the cards.
Verification requests share no blocks with ordinary requests, but their keys are derived from the same inputs.

A "survey" is a verification request that also collects each worker's `WorkerInfo`. The workers respond during
the prefill, so a survey must generate at least two tokens.

Any client that can set `cache_salt` can send a verification request, so a report must not contain addresses,
paths, host names, namespace names or serial numbers.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass, field

REPORT_KEY = "akv_probe"
_SALT = re.compile(r"akv-probe-([0-9a-f]{32})-([0-9a-f]{32})")
SURVEY_ID = "f" * 32
"""The `local` part of a survey's salt."""
VERIFY_ADVICE = "akv: run `akv verify` once to check that restored KV gives this model's own output"
"""The line that each engine logs when it starts."""


def random_id() -> str:
    """Return 32 random hex digits."""
    return secrets.token_hex(16)


@dataclass(frozen=True)
class VerificationSalt:
    """The two parts of a verification request's salt. Each part defaults to a random id.

    Attributes:
        shared: Requests with the same value share blocks on the cards.
        local: Requests share blocks in the engine's own caches only if this part is equal too.
    """

    shared: str = field(default_factory=random_id)
    local: str = field(default_factory=random_id)

    @classmethod
    def parse(cls, cache_salt: str | None) -> VerificationSalt | None:
        """Return the parts of a verification request's salt, or None for any other salt."""
        match = _SALT.fullmatch(cache_salt or "")
        return cls(match[1], match[2]) if match else None

    @property
    def original(self) -> VerificationSalt:
        """The salt of the request that first stores the prompt. Its `for_engine` equals its `for_cards`."""
        return VerificationSalt(self.shared, "0" * 32)

    @property
    def is_survey(self) -> bool:
        return self.local == SURVEY_ID

    @property
    def for_engine(self) -> str:
        """The request's `cache_salt`."""
        return f"akv-probe-{self.shared}-{self.local}"

    @property
    def for_cards(self) -> str:
        """The salt of the keys on the cards. It has the verification format, unlike any ordinary salt."""
        return self.original.for_engine


@dataclass(frozen=True)
class EngineInfo:
    """The properties of an engine that determine how it is tested.

    Attributes:
        fingerprint: A digest of each part of the fingerprint, and of the namespace.
        vocabulary: The number of token ids.
        block_tokens: The granularity of a restore, in tokens.
        max_tokens: The longest context that the engine can both serve and restore.
        device_capacity: An upper bound of the tokens that the device's cache holds.
        loads: The engine is configured to load from the cards.
        stores: The engine is configured to store on the cards.
        min_tokens: The shortest hit that the engine loads.
        instance: A random id, used to detect that two URLs lead to the same engine.
        parallel_sizes: The number of ranks for each kind of parallelism.
    """

    version: str
    dtype: str
    fingerprint: dict[str, str]
    vocabulary: int
    block_tokens: int
    max_tokens: int
    device_capacity: int
    loads: bool
    stores: bool
    min_tokens: int = 0
    instance: str = field(default_factory=random_id)
    parallel_sizes: dict[str, int] = field(default_factory=dict)

    @property
    def is_hashing(self) -> bool:
        """True while the engine's checkpoint is being hashed, and so its requests bypass the cache."""
        return "weights" not in self.fingerprint


@dataclass(frozen=True)
class KvSize:
    """The bytes that a worker adds to the cards. Workers with identical KV count an equal share of it each.

    Attributes:
        token_bytes: Per token, for the layers whose every token is stored.
        trailing_token_bytes: Per token, for windows and recurrent states, if every block had a checkpoint.
        checkpoint_bytes: The windows and states of one checkpoint.
        checkpoint_tokens: The least distance between the periodic checkpoints of a prompt.
    """

    token_bytes: float = 0
    trailing_token_bytes: float = 0
    checkpoint_bytes: float = 0
    checkpoint_tokens: int = 1

    def of_prompt(self, tokens: int) -> float:
        """Return an upper bound of the bytes for a prompt. Two more checkpoints lie near a prompt's end."""
        checkpoints = tokens // self.checkpoint_tokens + 2
        trailing_bytes = min(checkpoints * self.checkpoint_bytes, tokens * self.trailing_token_bytes)
        return tokens * self.token_bytes + trailing_bytes


@dataclass(frozen=True)
class WorkerInfo:
    """One worker's versions and memory. The GPU's fields are None without a GPU, or if a query failed.

    Attributes:
        releases: The versions of akv, PyTorch, CUDA and ROCm.
        pinned_bytes: The host memory for KV that this worker's GPU has registered. Workers may share it.
    """

    rank: int
    releases: dict[str, str | None]
    pinned_bytes: int
    gpu: str | None
    driver: str | None
    free_gpu_bytes: int | None
    total_gpu_bytes: int | None
    kv_size: KvSize = KvSize()


@dataclass
class TokenSources:
    """The numbers of prompt tokens that a request found in each cache tier."""

    device: int = 0
    host: int = 0
    cards: int = 0


@dataclass(frozen=True)
class VerificationReport:
    """The value of `REPORT_KEY` in the response to a verification request.

    vLLM returns the report in `kv_transfer_params`. SGLang returns it as JSON in `cached_tokens_details`.

    Attributes:
        connected: The gateway was responsive when the request completed.
        load_failed: Blocks were found on the cards, but did not arrive.
        storing: An earlier request with the same shared salt has unfinished stores.
        lacked_room: The engine skipped the lookup or abandoned the hit, because its memory was full.
        workers: Each worker's versions and memory, by ascending rank. Empty unless the salt `is_survey`.
        card_bytes: The capacity of the smallest card that may get a new prompt, or 0 if it is unknown. None
            while the engine waits for the gateway's answer, which each survey requests anew.
    """

    engine: EngineInfo
    sources: TokenSources
    connected: bool
    load_failed: bool
    storing: bool
    lacked_room: bool = False
    workers: list[WorkerInfo] = field(default_factory=list)
    card_bytes: int | None = 0
