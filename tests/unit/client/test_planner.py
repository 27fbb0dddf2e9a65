"""The choice between loading and recomputing, in virtual time and at the sizes of Llama-70B."""

import math
import random
import statistics
from collections.abc import Sequence

import pytest
from akv_client.restore.planner import HashedPrompt, PrefillRate, Restore, RestorePlanner
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.rate import Rate

from tests.support.simulated_link import Connector, Link

TOKEN_BYTES = 320 << 10
TOKENS = 100_000
SPEED = 15_000
PREFILL_SECONDS = TOKENS / SPEED
STEP = 0.05


def prompt_of(text: str, tokens: int = TOKENS) -> HashedPrompt:
    return HashedPrompt(tokens, [text.encode()] * (tokens // 1000), hash_tokens=1000)


def planner_with(gbps: float, *, always_load: bool = False) -> RestorePlanner:
    planner = RestorePlanner(always_load=always_load)
    planner.prefill.record(SPEED, 1)
    planner.prompts["other"] = prompt_of("other")
    planner.set_rates({1: Rate(gbps * 1e9, measured_at=0)})
    return planner


def add(planner: RestorePlanner, request: str, tokens: int = TOKENS, card: int = 1) -> Restore:
    planner.prompts[request] = prompt_of(request, tokens)
    planner.restores[request] = Restore(card, tokens * TOKEN_BYTES, tokens, queued_at=0, keeps_prefix=True)
    return planner.restores[request]


@pytest.mark.parametrize(
    ("gbps", "waiting_tokens", "always_load", "loads"),
    [(7, 0, False, True), (3, 0, False, False), (3, TOKENS, False, True), (0.1, 0, True, True)],
)
def test_restore_must_beat_its_recompute_and_the_waiting_prefill(
    gbps: float, waiting_tokens: int, always_load: bool, loads: bool
) -> None:
    planner = planner_with(gbps, always_load=always_load)
    planner.backlog["other"] = waiting_tokens
    add(planner, "request")
    assert planner.is_worth_loading("request", now=0) == loads


def test_forced_restore_is_never_declined() -> None:
    planner = planner_with(0.1)
    add(planner, "request").is_forced = True
    assert planner.is_worth_loading("request", now=0)


@pytest.mark.parametrize("shared_with", ["request", "each other"])
def test_shared_prefix_counts_as_one_prefill(shared_with: str) -> None:
    planner = planner_with(2)
    add(planner, "request")
    for sibling in "abcdefg":
        planner.prompts[sibling] = prompt_of(shared_with)
        planner.backlog[sibling] = TOKENS
    assert not planner.is_worth_loading("request", now=0)


@pytest.mark.parametrize("keeps_prefix", [True, False])
def test_pool_loads_a_prefix_while_the_request_waits_for_the_gpu(keeps_prefix: bool) -> None:
    planner = planner_with(1)
    planner.backlog["other"] = TOKENS
    add(planner, "request").keeps_prefix = keeps_prefix
    assert planner.is_worth_loading("request", now=0) == keeps_prefix
    planner.backlog["other"] = 1000
    assert not planner.is_worth_loading("request", now=6)


def test_assumed_prefill_rate_declines_only_one_of_a_burst() -> None:
    planner = RestorePlanner(always_load=False)
    planner.set_rates({1: Rate(1e8, measured_at=0)})
    for request in "abcdefgh":
        add(planner, request)
        if not planner.is_worth_loading(request, now=0):
            planner.decline(request)
    assert list(planner.backlog) == ["a"]


def test_admitted_restore_is_reconsidered_only_when_it_falls_behind() -> None:
    planner = planner_with(3)
    planner.backlog["other"] = TOKENS
    add(planner, "request")
    assert planner.is_worth_loading("request", now=0)
    del planner.backlog["other"]
    assert planner.is_worth_loading("request", now=1)
    planner.set_rates({1: Rate(1e9, measured_at=2)})
    assert not planner.is_worth_loading("request", now=2)


def test_card_that_was_fast_is_tried_again_seconds_after_a_burst() -> None:
    planner = planner_with(7)
    planner.set_rates({1: Rate(1e9, measured_at=10)})
    for now, loads in [(11, False), (14, True)]:
        add(planner, "request")
        assert planner.is_worth_loading("request", now) == loads


def test_card_that_was_always_slow_is_tried_only_now_and_then() -> None:
    planner = planner_with(1)
    tries = 0
    for now in range(10, 1000, 10):
        add(planner, "request", 30_000)
        if planner.is_worth_loading("request", now):
            tries += 1
            planner.set_rates({1: Rate(1e9 + now, now)})
        planner.decline("request")
        planner.backlog.clear()
    assert 5 <= tries <= 10


def test_slow_engine_loads_from_a_slow_card() -> None:
    planner = planner_with(1)
    planner.prefill.record(2 * SPEED, 20)
    add(planner, "request")
    assert planner.is_worth_loading("request", now=0)


def test_prefill_rate_ignores_small_steps_and_a_stall() -> None:
    rate = PrefillRate()
    for tokens, seconds in [(8000, 30), (8000, 1), (8000, 1), *[(5, 1)] * 100]:
        rate.record(tokens, seconds)
    assert rate.tokens_per_second == 8000


def test_restore_takes_memory_only_shortly_before_its_turn() -> None:
    planner = planner_with(7)
    first = add(planner, "first")
    first.started = True
    second = add(planner, "second")
    assert not planner.is_due(second)
    assert planner.is_due(add(planner, "short", 2000))
    assert planner.is_due(add(planner, "elsewhere", card=2))
    first.remaining //= 10
    assert planner.is_due(second)


class Engine:
    """Serves stored prompts from one card, with one GPU that computes the declined ones in order."""

    def __init__(self, link: Link) -> None:
        self.ttfts: list[float] = []
        self.loaded_bytes = 0
        self._link = link
        self._connector = Connector(link)
        self._planner = RestorePlanner(always_load=False)
        self._arrivals: dict[str, float] = {}
        self._transfers: dict[str, Transfer] = {}

    def submit(self) -> None:
        request = str(len(self._arrivals))
        self._arrivals[request] = self._link.now
        add(self._planner, request)

    def step(self) -> None:
        if rate := self._connector.loads.rate:
            self._planner.set_rates({1: rate})
        for request, restore in list(self._planner.restores.items()):
            self._advance(request, restore)
        for request in list(self._planner.backlog)[:1]:
            self._planner.prefill.record(int(SPEED * STEP), STEP)
            self._planner.backlog[request] -= int(SPEED * STEP)
            if self._planner.backlog[request] <= 0:
                del self._planner.backlog[request]
                self.ttfts.append(self._link.now - self._arrivals[request])

    def _advance(self, request: str, restore: Restore) -> None:
        if transfer := self._transfers.get(request):
            self.loaded_bytes += restore.remaining - transfer.remaining
            restore.remaining = transfer.remaining
        if (transfer and transfer.outcome) or not self._planner.is_worth_loading(request, self._link.now):
            self._planner.decline(request)  # The GPU computes whatever is left.
            self._planner.restores.pop(request, None)
            if transfer:
                self._connector.loads.end(transfer, Outcome.SHED)
        elif not transfer and self._planner.is_due(restore):
            restore.started = True
            self._transfers[request] = self._connector.start(TOKENS)


def without_cache(arrivals: Sequence[float]) -> list[float]:
    ttfts = []
    free_at = -math.inf
    for arrival in arrivals:
        free_at = max(free_at, arrival) + PREFILL_SECONDS
        ttfts.append(free_at - arrival)
    return ttfts


@pytest.mark.parametrize(("gbps", "engine_count"), [(3, 1), (7, 4), (25, 16)])
@pytest.mark.parametrize("load", [0.5, 4])
def test_engines_are_never_much_slower_than_without_a_cache(
    gbps: float, engine_count: int, load: float
) -> None:
    link = Link(gbps * 1e9, 16 * TOKEN_BYTES)
    engines = [Engine(link) for _ in range(engine_count)]
    rng = random.Random(1)
    count = 32 // engine_count
    duration = count * engine_count * TOKENS * TOKEN_BYTES / (load * link.rate)
    plain = []
    for engine in engines:
        arrivals = sorted(rng.uniform(0, duration) for _ in range(count))
        plain += without_cache(arrivals)
        for arrival in arrivals:
            link.after(arrival, engine.submit)
    while link.now < duration + 2 * max(plain):
        link.run(STEP)
        for engine in engines:
            engine.step()

    ttfts = [ttft for engine in engines for ttft in engine.ttfts]
    assert len(ttfts) == len(plain)
    if load == 4:  # The link was kept busy with bytes that were used.
        assert sum(engine.loaded_bytes for engine in engines) >= 0.85 * link.rate * duration
    assert statistics.median(ttfts) <= 1.1 * statistics.median(plain)
    assert max(ttfts) <= 1.1 * max(plain)
