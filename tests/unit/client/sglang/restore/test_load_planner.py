"""The planner of SGLang, on a card's queue in virtual time with the sizes of Llama-70B."""

import pytest
from akv_client.restore.prefill_cost import PrefillCost
from akv_client.restore.rule import EngineLoad
from akv_client.sglang.restore.load_planner import LoadPlanner, PlannedLoad
from akv_client.transfer.card_queue import Outcome, Transfer
from akv_client.transfer.rate import Rate
from akv_client.values import MEMORY_CARD

from tests.support.simulated_link import Connector, Link

LONG = 100_000  # Tokens, or 33 GB.
IDLE = EngineLoad(0, 0)
TICK = 0.05


class Engine:
    """It computes `LONG` tokens in 8 s."""

    def __init__(self, gigabytes_per_second: float, load: EngineLoad = IDLE) -> None:
        self.link = Link(gigabytes_per_second * 1e9, 5 << 20)
        self.connector = Connector(self.link)
        self.load = load
        cost = PrefillCost()
        for start in range(0, LONG, 10_000):
            cost.record([range(start, start + 10_000)], 0.8)
        self.planner = LoadPlanner(cost)
        self.loads: list[PlannedLoad] = []

    def start(self, tokens: int, *, is_divisible: bool = True, may_decline: bool = True) -> PlannedLoad:
        self.loads.append(PlannedLoad(self.connector.start(tokens), range(tokens), is_divisible, may_decline))
        self.planner.add(self.loads[-1])
        self._review()
        return self.loads[-1]

    def run(self, seconds: float = 60) -> None:
        for _ in range(round(seconds / TICK)):
            self.link.run(TICK)
            self._review()

    def _review(self) -> None:
        for load in self.loads:
            if load.transfer.outcome:
                self.planner.remove(load)
        rates = {1: self.connector.loads.rate} if self.connector.loads.rate else {}
        for load in self.planner.decline(rates, lambda _: self.load, self.link.now):
            self.connector.loads.end(load.transfer, Outcome.SHED)


@pytest.mark.parametrize(
    ("rate", "engine_load", "is_loaded"),
    [
        (7, IDLE, True),
        (3, IDLE, False),
        (3, EngineLoad(waiting_prefill=5, running_requests=0), True),
        (3, EngineLoad(waiting_prefill=0, running_requests=1), True),
        (0.3, EngineLoad(waiting_prefill=5, running_requests=100), False),
    ],
)
def test_hit_is_loaded_or_declined_early(rate: float, engine_load: EngineLoad, is_loaded: bool) -> None:
    engine = Engine(rate, engine_load)
    load = engine.start(LONG)
    engine.run()
    assert load.transfer.outcome is (Outcome.COMPLETE if is_loaded else Outcome.SHED)
    assert is_loaded or engine.connector.seconds[load.transfer] < 1


@pytest.mark.parametrize(("slowdown", "outcome"), [(1.5, Outcome.COMPLETE), (5, Outcome.SHED)])
def test_accepted_hit_is_judged_again_only_if_its_card_slows_down(slowdown: float, outcome: Outcome) -> None:
    engine = Engine(2, EngineLoad(waiting_prefill=20, running_requests=0))
    load = engine.start(LONG)
    engine.run(2)
    engine.load = IDLE
    engine.link.rate /= slowdown
    engine.run()
    assert load.transfer.outcome is outcome


@pytest.mark.parametrize(("is_divisible", "outcome"), [(True, Outcome.SHED), (False, Outcome.COMPLETE)])
def test_hybrid_hit_is_weighed_against_its_whole_recompute(is_divisible: bool, outcome: Outcome) -> None:
    engine = Engine(7)
    load = engine.start(LONG, is_divisible=is_divisible)
    engine.run(3.5)
    assert (load.usable_tokens > LONG / 2) == is_divisible
    engine.link.rate = 1.5e9
    engine.run()
    assert load.transfer.outcome is outcome


def test_load_that_may_not_be_declined_outlasts_a_slow_card() -> None:
    engine = Engine(0.6)
    load = engine.start(LONG, may_decline=False)
    engine.run()
    assert load.transfer.outcome is Outcome.COMPLETE


def test_card_whose_loads_are_all_declined_gets_another_chance() -> None:
    engine = Engine(0.6)
    first = engine.start(LONG)
    engine.run(2)
    engine.link.rate = 7e9
    second = engine.start(LONG)
    assert second.transfer.outcome is Outcome.SHED
    engine.run(6)
    third = engine.start(LONG)
    engine.run()
    assert [first.transfer.outcome, third.transfer.outcome] == [Outcome.SHED, Outcome.COMPLETE]


def test_excess_of_an_overloaded_card_misses_early() -> None:
    engine = Engine(3, EngineLoad(waiting_prefill=5, running_requests=0))
    for _ in range(94):
        engine.start(8000)
        engine.run(0.6)  # The card needs 0.87 s for each.
    engine.run()
    missed = [load.transfer for load in engine.loads if load.transfer.outcome is not Outcome.COMPLETE]
    seconds = engine.connector.seconds
    assert 0.25 < len(missed) / len(engine.loads) <= 1 / 3
    assert not any(transfer.started or seconds[transfer] > 0.5 for transfer in missed)
    assert max(seconds.values()) < 6


@pytest.mark.parametrize("start", [0, 1, 2.1])
@pytest.mark.parametrize("pause", [0.3, 1, 30])
def test_pause_of_the_process_declines_nothing(start: float, pause: float) -> None:
    engine = Engine(3, EngineLoad(waiting_prefill=7, running_requests=0))
    load = engine.start(LONG)
    engine.run(start)
    engine.connector.paused_until = engine.link.now + pause
    engine.run(pause + 15)
    assert load.transfer.outcome is Outcome.COMPLETE


def test_loads_of_a_card_take_turns_but_a_short_one_overtakes() -> None:
    engine = Engine(7)
    loads = [engine.start(tokens) for tokens in (LONG, LONG, 2000)]
    assert engine.planner.being_served() == {loads[0], loads[2]}
    engine.planner.remove(loads[0])
    assert loads[1] in engine.planner.being_served()


@pytest.mark.parametrize("is_divisible", [True, False])
def test_slow_peer_is_declined_only_after_the_local_prefix(is_divisible: bool) -> None:
    planner = Engine(7).planner
    rates = {1: Rate(7e9, measured_at=0), 2: Rate(1e9, measured_at=0)}
    local = Transfer("load", 1, 27 << 30, trickle_seconds=60, queued_at=0)
    rest = Transfer("load", 2, 3 << 30, trickle_seconds=60, queued_at=0)
    load = PlannedLoad(rest, range(LONG), is_divisible, nearer=(local,))
    planner.add(load)
    assert not list(planner.decline(rates, lambda _: IDLE, now=0))
    local.remaining = 0
    planner.add(load)
    assert list(planner.decline(rates, lambda _: IDLE, now=0)) == [load]
    assert load.at_stake == range(90_000, LONG)
    assert not planner.being_served()


def three_parts(*, is_divisible: bool = True) -> PlannedLoad:
    """A hit with a half in memory, two fifths on the own card 1, and a tenth on the peer's card 2."""
    memory, own, peer = (
        Transfer("load", card, gibibytes << 30, trickle_seconds=60, queued_at=0)
        for card, gibibytes in ((MEMORY_CARD, 15), (1, 12), (2, 3))
    )
    return PlannedLoad(peer, range(LONG), is_divisible, nearer=(memory, own))


@pytest.mark.parametrize("is_divisible", [True, False])
def test_three_parts_are_read_in_order(is_divisible: bool) -> None:
    load = three_parts(is_divisible=is_divisible)
    for transfer, arrived in zip(load.transfers, (0, 50_000, 90_000), strict=True):
        assert load.current is transfer
        assert load.usable_tokens == (arrived if is_divisible else 0)
        assert load.at_stake == range(arrived, LONG)
        transfer.remaining = 0
    assert load.usable_tokens == LONG


@pytest.mark.parametrize(("slow_card", "kept_tokens"), [(1, 50_000), (2, 90_000)])
def test_each_part_is_judged_by_the_rate_of_its_source(slow_card: int, kept_tokens: int) -> None:
    planner = Engine(7).planner
    rates = {card: Rate(1e9 if card == slow_card else 10e9, measured_at=0) for card in (MEMORY_CARD, 1, 2)}
    load = three_parts()
    for transfer in load.transfers:
        planner.add(load)
        if list(planner.decline(rates, lambda _: IDLE, now=0)):
            break
        transfer.remaining = 0
    assert load.usable_tokens == kept_tokens


def test_part_in_memory_does_not_wait_for_the_loads_of_a_card() -> None:
    planner = Engine(7).planner
    on_card = PlannedLoad(Transfer("load", 1, 12 << 30, trickle_seconds=60, queued_at=0), range(LONG), True)
    load = three_parts()
    planner.add(on_card)
    planner.add(load)
    assert planner.being_served() == {on_card, load}
    load.current.remaining = 0
    planner.add(load)
    assert planner.being_served() == {on_card}
