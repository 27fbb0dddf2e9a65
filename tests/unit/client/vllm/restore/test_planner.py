"""The choice between loading and recomputing, in virtual time and at the sizes of Llama-70B."""

import math
import random
import statistics
from collections.abc import Sequence
from uuid import uuid4

import pytest
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.rate import Rate
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import CardHit, Record, State

from tests.support.simulated_link import Connector, Link
from tests.support.waiting_requests import new_record

TOKEN_BYTES = 320 << 10
TOKENS = 100_000
SPEED = 15_000
PREFILL_SECONDS = TOKENS / SPEED
STEP = 0.05


def planner_with(gbps: float, *, speed: int = SPEED) -> RestorePlanner:
    """Return a planner that has seen an engine whose tokens all cost the same."""
    planner = RestorePlanner()
    for start in (0, TOKENS):
        planner.cost.record([range(start, start + speed)], 1)
    set_rate(planner, gbps)
    return planner


def set_rate(planner: RestorePlanner, gbps: float, now: float = 0) -> None:
    planner.rates = {1: Rate(gbps * 1e9, measured_at=now)}


def hit_of(tokens: int = TOKENS, card: int = 1, *, is_divisible: bool = True) -> CardHit:
    return CardHit(card, tokens * TOKEN_BYTES, range(tokens), is_divisible)


def add(planner: RestorePlanner, tokens: int, *, is_forced: bool = False) -> Record:
    record = new_record(uuid4().hex, tokens, is_forced=is_forced)
    planner.restart(record)
    return record


def add_hit(
    planner: RestorePlanner, tokens: int = TOKENS, card: int = 1, *, is_forced: bool = False
) -> Record:
    record = add(planner, tokens + 1, is_forced=is_forced)
    planner.queue(record, hit_of(tokens, card))
    return record


def add_miss(planner: RestorePlanner, tokens: int = TOKENS) -> Record:
    record = add(planner, tokens)
    planner.make_ready(record, 0)
    return record


def add_decoding(planner: RestorePlanner, count: int) -> None:
    for _ in range(count):
        planner.record_step(add(planner, 100), range(100, 100))


def goes_on(planner: RestorePlanner, record: Record, now: float = 0) -> bool:
    """Act on the verdict, as the scheduler does."""
    verdict = planner.evaluate(record, now)
    if verdict and not verdict.loads:
        planner.cancel_load(record)
    return record.state is not State.READY


@pytest.mark.parametrize(("is_divisible", "first_computed"), [(True, 750), (False, 0)])
def test_load_that_is_given_up_keeps_what_has_arrived_if_it_is_divisible(
    is_divisible: bool, first_computed: int
) -> None:
    planner = planner_with(7)
    request = add(planner, 1100)
    planner.start_load(request, hit_of(1000, is_divisible=is_divisible))
    assert request.prefill == range(1000, 1100)
    planner.record_progress(request, 250 * TOKEN_BYTES)
    planner.cancel_load(request)
    assert request.prefill == range(first_computed, 1100)


def test_last_token_is_computed_even_after_a_complete_hit() -> None:
    planner = planner_with(7)
    request = add(planner, 1000)
    planner.queue(request, hit_of(1000))
    assert request.prefill == range(999, 1000)


@pytest.mark.parametrize(
    ("gbps", "waiting_tokens", "loads"), [(7, 1, True), (3, 1, False), (3, TOKENS, True)]
)
def test_restore_must_beat_its_recompute_and_the_waiting_prefill(
    gbps: float, waiting_tokens: int, loads: bool
) -> None:
    planner = planner_with(gbps)
    add_miss(planner, waiting_tokens)
    request = add_hit(planner)
    assert goes_on(planner, request) == loads


def test_prompt_that_may_yet_hit_is_no_waiting_prefill() -> None:
    planner = planner_with(0.7)
    for _ in range(8):
        add(planner, TOKENS)
    request = add_hit(planner)
    assert not goes_on(planner, request)


def test_declined_hit_is_waiting_prefill_at_once() -> None:
    planner = planner_with(3)
    first = add_hit(planner)
    second = add_hit(planner)
    assert [goes_on(planner, request) for request in (first, second)] == [False, True]


@pytest.mark.parametrize(("gbps", "users", "loads"), [(2, 1, False), (2, 2, True), (0.7, 100, False)])
def test_restore_waits_for_the_sake_of_running_requests_but_not_without_bound(
    gbps: float, users: int, loads: bool
) -> None:
    planner = planner_with(gbps)
    add_decoding(planner, users)
    request = add_hit(planner)
    assert goes_on(planner, request) == loads


def test_busy_engine_waits_for_a_long_queue_on_a_fast_card() -> None:
    planner = planner_with(7)
    add_decoding(planner, 20)
    hits = [add_hit(planner) for _ in range(12)]
    assert goes_on(planner, hits[-1])


def test_forced_restore_is_never_declined() -> None:
    planner = planner_with(0.1)
    request = add_hit(planner, is_forced=True)
    assert goes_on(planner, request)


def test_short_wait_is_always_accepted() -> None:
    planner = planner_with(1)
    request = add_hit(planner, tokens=700)
    assert goes_on(planner, request)


def test_wait_includes_the_queue_of_its_own_card() -> None:
    planner = planner_with(7)
    add_hit(planner, card=2)
    first = add_hit(planner)
    second = add_hit(planner)
    assert [goes_on(planner, request) for request in (first, second)] == [True, False]


@pytest.mark.parametrize("is_preempted", [False, True])
def test_request_that_ends_or_starts_anew_leaves_the_queue(is_preempted: bool) -> None:
    planner = planner_with(7)
    first = add_hit(planner)
    second = add_hit(planner)
    if is_preempted:
        planner.restart(first)
    else:
        planner.remove(first)
    assert goes_on(planner, second)


def test_restore_loads_until_its_card_has_a_recent_rate() -> None:
    planner = planner_with(0.1)
    request = add_hit(planner)
    assert goes_on(planner, request, now=6)
    set_rate(planner, 0.1, now=7)
    assert not goes_on(planner, request, now=7)


def test_accepted_restore_is_judged_again_only_when_its_card_slows_down() -> None:
    planner = planner_with(5)
    request = add_hit(planner)
    assert goes_on(planner, request)
    planner.queue(request, hit_of())  # vLLM asks again in every step.
    set_rate(planner, 3)
    assert planner.evaluate(request, now=0) is None
    set_rate(planner, 2)
    assert not goes_on(planner, request)


def test_slow_engine_loads_from_a_slow_card() -> None:
    planner = planner_with(0.5, speed=1000)
    request = add_hit(planner)
    assert goes_on(planner, request)


def test_restore_takes_blocks_only_shortly_before_its_turn() -> None:
    planner = planner_with(7)
    first = add_hit(planner)
    second = add_hit(planner)
    short = add_hit(planner, 999)
    elsewhere = add_hit(planner, card=2)
    planner.start_load(first, hit_of())
    assert list(map(planner.is_due, [second, short, elsewhere])) == [False, True, True]
    planner.record_progress(first, 1 << 30)
    assert planner.is_due(second)


def test_long_prefill_waits_briefly_for_an_older_restore_that_is_about_to_end() -> None:
    planner = planner_with(7)
    older = add_hit(planner)
    planner.start_load(older, hit_of())
    prefill = add_miss(planner)
    assert not planner.hold_prefill(prefill, reached=set(), now=0)

    planner.record_progress(older, 1 << 30)
    assert planner.hold_prefill(prefill, reached=set(), now=0)
    assert planner.hold_prefill(prefill, reached=set(), now=1)
    assert not planner.hold_prefill(prefill, reached=set(), now=2)


def test_long_prefill_waits_for_an_older_lookup_only_if_the_engine_has_reached_it() -> None:
    planner = planner_with(7)
    older = add(planner, TOKENS)
    prefill = add_miss(planner)
    younger = add(planner, TOKENS)
    assert not planner.hold_prefill(prefill, reached={younger}, now=0)
    assert planner.hold_prefill(prefill, reached={older}, now=0)


class Engine:
    """Serves stored prompts from one card, with one GPU that computes the declined ones in order."""

    def __init__(self, link: Link) -> None:
        self.ttfts: list[float] = []
        self._link = link
        self._connector = Connector(link)
        self._planner = planner_with(1)
        self._planner.rates = {}
        self._arrivals: dict[Record, float] = {}
        self._requests: list[Record] = []
        self._transfers: dict[Record, Transfer] = {}

    @property
    def loaded_bytes(self) -> int:
        return sum(transfer.size - transfer.remaining for transfer in self._transfers.values())

    def submit(self) -> None:
        request = add_hit(self._planner)
        self._arrivals[request] = self._link.now
        self._requests.append(request)

    def step(self) -> None:
        if rate := self._connector.loads.rate:
            self._planner.rates = {1: rate}
        for request in filter(self._has_hit, self._requests):
            self._advance(request)
        runnable = [request for request in self._requests if not self._has_hit(request)]
        for request in runnable[:1]:
            prefill = request.prefill[int(SPEED * STEP) :]
            self._planner.record_step(request, prefill)
            if not prefill:
                self._planner.remove(request)
                self._requests.remove(request)
                self.ttfts.append(self._link.now - self._arrivals[request])

    def _has_hit(self, request: Record) -> bool:
        return request.state in (State.QUEUED, State.LOADING)

    def _advance(self, request: Record) -> None:
        transfer = self._transfers.get(request)
        if transfer:
            self._planner.record_progress(request, transfer.remaining)
        if transfer and transfer.outcome:
            self._planner.make_ready(request, TOKENS - transfer.remaining // TOKEN_BYTES)
        elif not goes_on(self._planner, request, self._link.now):
            if transfer:
                self._connector.loads.end(transfer, Outcome.SHED)
        elif not transfer and self._planner.is_due(request):
            self._planner.start_load(request, hit_of())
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
    assert statistics.mean(ttfts) <= 1.1 * statistics.mean(plain)


@pytest.mark.parametrize("is_divisible", [True, False])
@pytest.mark.parametrize(("peer_gbps", "loads_rest"), [(0.1, False), (7, True)])
def test_each_part_of_a_hit_is_judged_by_its_card(
    is_divisible: bool, peer_gbps: float, loads_rest: bool
) -> None:
    planner = planner_with(7)
    planner.rates = {**planner.rates, 2: Rate(peer_gbps * 1e9, measured_at=0)}
    rest = CardHit(2, 10_000 * TOKEN_BYTES, range(90_000, TOKENS), is_divisible)
    request = add(planner, TOKENS + 1)
    planner.start_load(request, hit_of(90_000, is_divisible=is_divisible), rest)
    planner.record_progress(request, rest.size + 1)
    assert goes_on(planner, request)
    planner.record_progress(request, rest.size)
    assert goes_on(planner, request) == loads_rest
    assert request.prefill.start == (TOKENS if loads_rest else 90_000)


def test_local_hit_does_not_queue_behind_the_bytes_of_a_peer() -> None:
    planner = planner_with(7)
    rest = CardHit(2, TOKENS * TOKEN_BYTES, range(1000, 1000 + TOKENS), is_divisible=True)
    split = add(planner, rest.span.stop + 1)
    planner.start_load(split, hit_of(1000), rest)
    local = add_hit(planner)
    verdict = planner.evaluate(local, 0)
    assert verdict is not None
    assert verdict.total_bytes == (1000 + TOKENS) * TOKEN_BYTES
