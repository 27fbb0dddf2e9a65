"""The estimate of an engine's cost of prefill."""

from collections.abc import Callable

import pytest
from akv_client.restore.prefill_cost import PrefillCost

STEP = 8192
LONG = range(120_000)


def gpu(tokens_per_second: float, doubling: float) -> Callable[[range], float]:
    return lambda span: sum(1 + position / doubling for position in span) / tokens_per_second


def compute(cost: PrefillCost, seconds: Callable[[range], float], tokens: int) -> None:
    for start in range(0, tokens, STEP):
        span = range(start, min(start + STEP, tokens))
        cost.record([span], seconds(span))


def test_short_prompts_do_not_make_a_long_one_look_cheap() -> None:
    cost = PrefillCost()
    llama = gpu(29_000, doubling=53_000)
    compute(cost, llama, 2000)
    assert cost.seconds(LONG) == pytest.approx(llama(LONG), rel=0.1)


@pytest.mark.parametrize("doubling", [4000, 53_000, 1e12])
def test_one_long_prompt_shows_the_cost_of_attention_for_good(doubling: float) -> None:
    cost = PrefillCost()
    seconds = gpu(5000, doubling)
    compute(cost, seconds, 30_000)
    for _ in range(100):
        compute(cost, seconds, 2000)
    for span in (LONG, range(2000), LONG[-2000:]):
        assert cost.seconds(span) == pytest.approx(seconds(span), rel=0.01)


def test_small_steps_and_a_stall_are_ignored() -> None:
    cost = PrefillCost()
    for tokens, seconds in [(4000, 1), (4000, 30), (4000, 1), *[(8, 1)] * 50]:
        cost.record([range(tokens)], seconds)
    assert cost.seconds(range(4000)) == pytest.approx(1)


@pytest.mark.parametrize("late_seconds", [0.01, 100])
def test_no_measurement_makes_tokens_free(late_seconds: float) -> None:
    cost = PrefillCost()
    cost.record([range(20_000, 24_000)], 1)
    cost.record([range(30_000, 34_000)], late_seconds)
    assert cost.seconds(range(16)) > 0
    assert cost.seconds(LONG[-16:]) >= cost.seconds(range(16))
