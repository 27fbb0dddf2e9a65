"""Probes: the requests with which `akv verify` tests a running engine. See docs/get-started/verify.md.

A probe's `cache_salt` has two parts. The engine's own caches use both, and the keys on the cards only the
first. An original probe stores a prompt. Its twins have a new second part, and therefore miss the engine's
memory and hit the cards. Probes share no block with any other request, and their keys cover the same content.

A survey is a probe that also asks each worker for its `WorkerInfo`. The workers answer during its prefill, so
a survey must generate at least two tokens. Any client that may choose its `cache_salt` can send a probe, so a
report must contain no address, path, name of a host or namespace, or serial number.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass, field

REPORT_KEY = "akv_probe"
_SALT = re.compile(r"akv-probe-([0-9a-f]{32})-([0-9a-f]{32})")
SURVEY_ID = "f" * 32
"""The `local` part of a survey's salt."""


def random_id() -> str:
    """Return 32 random hex digits."""
    return secrets.token_hex(16)


@dataclass(frozen=True)
class ProbeSalt:
    """The two parts of a probe's salt. Each is random unless it is given."""

    shared: str = field(default_factory=random_id)
    local: str = field(default_factory=random_id)

    @classmethod
    def parse(cls, cache_salt: str | None) -> ProbeSalt | None:
        """Return the parts of a request's salt, or None if the request is not a probe."""
        match = _SALT.fullmatch(cache_salt or "")
        return cls(match[1], match[2]) if match else None

    @property
    def original(self) -> ProbeSalt:
        """The salt that is the same in the engine and on the cards."""
        return ProbeSalt(self.shared, "0" * 32)

    @property
    def is_survey(self) -> bool:
        return self.local == SURVEY_ID

    @property
    def for_engine(self) -> str:
        """The request's `cache_salt`."""
        return f"akv-probe-{self.shared}-{self.local}"

    @property
    def for_cards(self) -> str:
        """The salt of the keys on the cards. It is a probe's salt too, so no other request can have it."""
        return self.original.for_engine


@dataclass(frozen=True)
class EngineInfo:
    """The properties of an engine that determine how it is tested.

    Attributes:
        fingerprint: A digest of each part of the fingerprint, and of the namespace.
        block_tokens: The distance between the positions at which a restore can end.
        max_tokens: The longest context that the engine can both serve and restore.
        device_capacity: An upper bound of the tokens that the device's cache holds.
        min_tokens: The shortest hit that the engine loads.
        instance: A random id, which reveals two URLs of one engine.
        parallel_sizes: The number of ranks for each kind of parallelism.
        can_add_cpu_tier: vLLM's CPU tier is off, and the engine's release can run the tier beside akv.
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
    can_add_cpu_tier: bool = False

    @property
    def is_hashing(self) -> bool:
        """True while the engine's checkpoint is being hashed, and so its requests bypass the cache."""
        return "weights" not in self.fingerprint


@dataclass(frozen=True)
class WorkerInfo:
    """One worker at the time of a survey. The GPU's fields are None without a GPU, or if a query failed.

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


@dataclass
class TokenSources:
    """The prompt tokens that a request did not compute, by where their KV was found."""

    device: int = 0
    host: int = 0
    cards: int = 0


@dataclass(frozen=True)
class ProbeReport:
    """The value of `REPORT_KEY` in a probe's response.

    vLLM has it in `kv_transfer_params`, and SGLang as JSON text in `cached_tokens_details`.

    Attributes:
        connected: The gateway responded when the request ended.
        load_failed: Blocks were found on the cards, but did not arrive.
        storing: An earlier probe with the same shared salt has unfinished stores.
        lacked_room: The engine skipped the lookup or gave up the hit, because its memory was occupied.
        workers: The workers that ran a survey, by ascending rank. Empty for any other probe.
    """

    engine: EngineInfo
    sources: TokenSources
    connected: bool
    load_failed: bool
    storing: bool
    lacked_room: bool = False
    workers: list[WorkerInfo] = field(default_factory=list)
