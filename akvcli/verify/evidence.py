"""The measurements from which the verdicts follow."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from itertools import takewhile

from akv_client.identity.probe import EngineInfo, ProbeReport, WorkerInfo

# Stands for NaN, which would pass every comparison. vLLM reports minus infinity this way too.
INVALID_LOGPROB = -9999.0


class EngineKind(StrEnum):
    VLLM = "vLLM"
    SGLANG = "SGLang"


@dataclass(frozen=True)
class Step:
    """A generated token, and the log probabilities of the likeliest tokens in its place."""

    token: str
    logprobs: dict[str, float]


@dataclass(frozen=True)
class Run:
    """One response. `seconds` is the time to its first token, or to its last if it was not streamed."""

    output: list[Step]
    seconds: float
    report: ProbeReport

    @property
    def is_valid(self) -> bool:
        return all(max(step.logprobs.values()) > INVALID_LOGPROB for step in self.output)

    @property
    def has_loaded(self) -> bool:
        """True if any of its KV came from outside the device."""
        return bool(self.report.sources.cards or self.report.sources.host)


@dataclass
class Case:
    """The runs of one prompt on one server.

    Attributes:
        server: The server's name in the report.
        tokens: The length of the prompt.
        computed: Runs that could not reuse the KV of the first, which stored the prompt.
        resumed: Runs that could reuse the first run's KV on the device.
        restored: Runs that could load the first run's KV.
        shared: Runs that could load the KV of the server `peer`.
        decoy: A run of another prompt with the same ending. It shows the effect of wrong KV.
    """

    server: str
    tokens: int
    computed: list[Run] = field(default_factory=list)
    resumed: list[Run] = field(default_factory=list)
    restored: list[Run] = field(default_factory=list)
    shared: list[Run] = field(default_factory=list)
    peer: str | None = None
    decoy: Run | None = None

    @property
    def label(self) -> str:
        return f"{self.server}, {self.tokens:,} tokens"

    @property
    def engine(self) -> EngineInfo:
        return self.computed[0].report.engine

    @property
    def resumed_on_device(self) -> list[Run]:
        """The resumed runs until other traffic evicted the prompt, which SGLang then loads again."""
        return list(takewhile(lambda run: not run.has_loaded, self.resumed))

    @property
    def references(self) -> list[Run]:
        """The runs whose KV never left the device, except those spoiled by NaN that a restore left there."""
        first, *later = self.computed + self.resumed_on_device
        return [first, *(run for run in later if run.is_valid and not run.has_loaded)]

    @property
    def loaded(self) -> list[Run]:
        """The runs that used any KV from akv."""
        return [run for run in self.restored + self.shared if run.has_loaded]

    def whole(self, runs: list[Run]) -> list[Run]:
        """Select the runs that read the whole prompt from the cards."""
        # Besides the incomplete block, a model with a drafter may compute the last complete one again.
        blocks = max(1, self.tokens // self.engine.block_tokens - 1)
        enough = blocks * self.engine.block_tokens
        return [run for run in runs if run.report.sources.cards >= enough and not run.report.load_failed]

    @property
    def prefill_seconds(self) -> float:
        """The best time, because other traffic can only add to it."""
        first, *later = self.computed
        cold = [run for run in later if not run.report.sources.device and not run.has_loaded]
        return min(run.seconds for run in (first, *cold))

    @property
    def restore_seconds(self) -> float | None:
        """The best time of a whole restore, if there was one."""
        return min((run.seconds for run in self.whole(self.restored + self.shared)), default=None)

    @property
    def is_slow(self) -> bool:
        return self.restore_seconds is not None and self.restore_seconds >= self.prefill_seconds


@dataclass(frozen=True)
class Replica:
    """A server's first answers.

    Attributes:
        report: None if it does not run akv's connector.
        kind: None if it calls itself neither vLLM nor SGLang, as a router may.
    """

    name: str
    model: str
    report: ProbeReport | None
    kind: EngineKind | None = EngineKind.VLLM


@dataclass
class Evidence:
    """All measurements.

    Attributes:
        stress: The prompts of the flood, or None if it was not asked for.
        error: The failure of a request that ended the measurements early.
        interrupted: True if the user ended them early.
        workers: The workers of each connector at its latest survey, by the server's name.
    """

    replicas: list[Replica]
    cases: list[Case] = field(default_factory=list)
    stress: list[Case] | None = None
    error: str | None = None
    interrupted: bool = False
    workers: dict[str, list[WorkerInfo]] = field(default_factory=dict)
