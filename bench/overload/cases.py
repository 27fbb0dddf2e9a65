"""Single situations in which a cache can slow an engine down, each with its targets."""

from __future__ import annotations

import random
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from bench.agents.runner import simulate
from bench.agents.setups import COMPUTED, HIT_TTFT, Setup
from bench.links import UNLIMITED, ShapedCluster
from bench.overload.models import MODELS
from bench.overload.testbed import CARD_BYTES, LOG_DIR, Testbed, replay, restored_tokens, ttft
from bench.results import Result, require
from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import Arrival
from bench.vllm.emulated.results import Replay

UNIT = "case"
AKV = "akv"
SIMULATED = "akv in virtual time"
NO_CACHE = "no cache"
AT_MOST = "at most"
AT_LEAST = "at least"

_CHAT_TOKENS = 2000
_HOT_LOAD = 1.5

# Each row has a quantity's name, its value with akv, and its value without akv or None.
_Rows = Iterator[tuple[str, float, float | None]]


@dataclass(frozen=True)
class Case:
    """A measurement and its parameters.

    Attributes:
        count: The number of prompts.
        tokens: The length of each prompt.
        gbps: Each card's link, in real GB/s.
        warm_tokens: The length of a warm-up prompt. With 0, the connector starts with no measured prefill
            rate.
        seed: Determines the prompts, and therefore the cards that store them.
        options: The measured connector's options.
        at_most: The upper targets by quantity. `at_least` has the lower targets.
    """

    title: str
    measure: Callable[[_Trial], _Rows]
    count: int = 1
    tokens: int = 100_000
    gbps: float = 3.0
    cards: int = 4
    model: str = "dense"
    ranks: int = 1
    warm_tokens: int = 0
    seed: int = 1
    options: Mapping[str, object] = field(default_factory=dict)
    at_most: Mapping[str, float] = field(default_factory=dict)
    at_least: Mapping[str, float] = field(default_factory=dict)


class _Trial:
    """One run of a case. `details` explain its result, and `simulated` has quantities in virtual time."""

    def __init__(self, case: Case, testbed: Testbed) -> None:
        self.case = case
        self.testbed = testbed
        self.random = random.Random(case.seed)
        self.prompts = [self.random.randbytes(case.tokens) for _ in range(case.count)]
        self.together = [Arrival(0, prompt) for prompt in self.prompts]
        self.kv_bytes = case.count * case.tokens * testbed.model.token_bytes
        self.details: dict[str, object] = {}
        self.simulated: dict[str, float] = {}

    def run(self, arrivals: Sequence[Arrival]) -> Replay:
        """Replay on a new engine with limited links, and let its stores finish."""
        self.testbed.limit_links(self.case.gbps)
        with self.testbed.engine(0, **self.case.options) as engine:
            if self.case.warm_tokens:
                engine.complete(self.random.randbytes(self.case.warm_tokens))
            outcome = replay(engine, arrivals)
            engine.wait_idle(timeout=300)
            metrics = engine.stats().metrics
        self.details["TTFT, s"] = [round(ttft(reply), 1) for reply in outcome.replies]
        self.details["computed tokens"] = [reply.computed_tokens for reply in outcome.replies]
        self.details["metrics"] = {name: round(metrics[name], 2) for name in metrics if "akv_" in name}
        return outcome


def _stores(trial: _Trial) -> _Rows:
    testbed = trial.testbed
    yield from _mean_ttft(trial, trial.run(trial.together))
    yield "written, %", 100 * testbed.card_bytes("written") / trial.kv_bytes, None
    testbed.cluster.set_rate(UNLIMITED)
    with testbed.instant_engine(always_load=True) as reader:
        found = [restored_tokens(reader.complete(prompt), len(prompt)) for prompt in trial.prompts]
    trial.details["restorable tokens"] = found
    yield "restorable, %", 100 * statistics.mean(found) / trial.case.tokens, None


def _restores(trial: _Trial) -> _Rows:
    serials = trial.testbed.store(trial.prompts)
    trial.details["prompts by card"] = dict(Counter(serials))
    outcome = trial.run(trial.together)
    trial.simulated = _simulate_restores(trial, serials)
    restored = statistics.mean(restored_tokens(reply, trial.case.tokens) for reply in outcome.replies)
    yield from _mean_ttft(trial, outcome)
    yield "read, %", 100 * trial.testbed.card_bytes("read") / trial.kv_bytes, None
    yield "restored, %", 100 * restored / trial.case.tokens, None


def _simulate_restores(trial: _Trial, serials: Sequence[str]) -> dict[str, float]:
    """Repeat the restores as the agents benchmark would run them, with each prompt on the same card."""
    case = trial.case
    setup = Setup(
        "cold",
        model=case.model,
        cards=case.cards,
        gbps=case.gbps,
        flat_cost=True,
        options=case.options,
        hits=case.count,
        tokens=case.tokens,
        placement=tuple(1 + sorted(set(serials)).index(serial) for serial in serials),
    )
    figures = simulate(trial.testbed.emulator, setup)
    return {"mean TTFT, s": figures[HIT_TTFT], "restored, %": 100 - figures[COMPUTED]}


def _mean_ttft(trial: _Trial, outcome: Replay) -> _Rows:
    """Yield the mean TTFT. The baseline is calculated for sequential prefills without any overhead."""
    prefill = trial.case.tokens / trial.testbed.model.tokens_per_second
    yield "mean TTFT, s", statistics.mean(map(ttft, outcome.replies)), prefill * (trial.case.count + 1) / 2


def _hot_card(trial: _Trial) -> _Rows:
    case = trial.case
    testbed = trial.testbed
    testbed.store(trial.prompts)
    idle_card = testbed.cluster.add_card()
    testbed.cluster.wait_active()
    candidates = [trial.random.randbytes(_CHAT_TOKENS) for _ in range(40)]
    placed = zip(candidates, testbed.store(candidates), strict=True)
    chats = [chat for chat, serial in placed if serial == idle_card.serial]
    require(bool(chats), "no chat was stored on the idle card")

    seconds = trial.kv_bytes / (_HOT_LOAD * case.gbps * 1e9)
    arrivals = [
        Arrival(seconds * number / len(prompts), prompt)
        for prompts in (trial.prompts, chats)
        for number, prompt in enumerate(prompts)
    ]
    arrivals.sort(key=lambda arrival: arrival.at)
    pairs = list(zip(arrivals, trial.run(arrivals).replies, strict=True))
    hot = [reply for arrival, reply in pairs if arrival.prompt not in chats]
    idle = [reply for arrival, reply in pairs if arrival.prompt in chats]
    restored = statistics.mean(restored_tokens(reply, case.tokens) for reply in hot)
    yield "restored, %", 100 * restored / case.tokens, None
    yield "mean TTFT, s", statistics.mean(map(ttft, hot)), None
    yield "mean TTFT on the idle card, s", statistics.mean(map(ttft, idle)), None


def _restore_cpu(trial: _Trial) -> _Rows:
    trial.testbed.store(trial.prompts)
    outcome = trial.run(trial.together)
    require(all(reply.external_tokens for reply in outcome.replies), "the prompt was not restored")
    trial.details["longest step, ms"] = round(1e3 * max(outcome.step_cpu), 1)
    trial.details["CPU of other threads, s"] = round(outcome.background_cpu, 2)
    yield "scheduler CPU per step, ms", 1e3 * statistics.mean(outcome.step_cpu), None


def _arrival_cpu(trial: _Trial) -> _Rows:
    trial.testbed.limit_links(trial.case.gbps)
    longest = []
    for gateway in (0, None):
        with trial.testbed.engine(gateway, **trial.case.options) as engine:
            # Stop early, because computing all prompts would take minutes.
            outcome = replay(engine, trial.together, seconds=10)
        longest.append(1e3 * max(outcome.step_cpu))
    yield "scheduler CPU of the longest step, ms", longest[0], longest[1]
    yield "added by akv, ms", longest[0] - longest[1], None


def _checkpoints(trial: _Trial) -> _Rows:
    outcome = trial.run(trial.together)
    with trial.testbed.engine(None) as engine:
        plain = replay(engine, trial.together)
    yield "steps", outcome.replies[0].steps, plain.replies[0].steps
    yield (
        "keys looked up on cards",
        sum(card.stats()["commands"]["exist"] for card in trial.testbed.cluster.cards),
        None,
    )
    yield "values written", sum(trial.testbed.cluster.gateway.puts_by_card().values()), None


CASES = {
    "stores": Case("20 new prompts, 3 GB/s", _stores, count=20, at_least={"restorable, %": 95}),
    "restores": Case(
        "8 restores, 7 GB/s", _restores, count=8, gbps=7.0, at_most={"mean TTFT, s": 13, "read, %": 101}
    ),
    "restores-slow": Case("8 restores, 3 GB/s", _restores, count=8, at_most={"mean TTFT, s": 23}),
    "single": Case("1 restore, 3 GB/s", _restores),
    # With a slower link, the restores would arrive so slowly that the GPU could recompute them all. The TTFT
    # target lets a chat wait for three prefill steps of 0.55 s.
    "hot-card": Case(
        "94 restores of 16,000 tokens at 1.5 times one card's 7 GB/s",
        _hot_card,
        count=94,
        tokens=16_000,
        gbps=7.0,
        cards=1,
        at_least={"restored, %": 60},
        at_most={"mean TTFT on the idle card, s": 1.65},
    ),
    "restore-cpu": Case(
        "1 restore, 7 GB/s", _restore_cpu, gbps=7.0, at_most={"scheduler CPU per step, ms": 1}
    ),
    "arrival-cpu": Case("64 new prompts", _arrival_cpu, count=64, at_most={"added by akv, ms": 100}),
    "checkpoints": Case("1 new prompt on Qwen3-Next", _checkpoints, model="hybrid", at_most={"steps": 17}),
}


def run_case(emulator: Emulator, name: str, case: Case, result: Result) -> dict[str, object]:
    """Measure a case on a new cluster, add its rows to `result`, and return details that explain them."""
    with ShapedCluster(cards=case.cards, capacity=CARD_BYTES) as cluster:
        testbed = Testbed(emulator, cluster, MODELS[case.model], LOG_DIR / name, case.ranks)
        trial = _Trial(case, testbed)
        for quantity, with_akv, without in case.measure(trial):
            columns = {
                AKV: with_akv,
                SIMULATED: trial.simulated.get(quantity),
                NO_CACHE: without,
                AT_MOST: case.at_most.get(quantity),
                AT_LEAST: case.at_least.get(quantity),
            }
            for column, value in columns.items():
                if value is not None:
                    result.add(f"{case.title}: {quantity}", column, UNIT, value)
    return trial.details
