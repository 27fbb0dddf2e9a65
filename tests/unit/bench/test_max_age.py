"""The simulation of a maximum age follows the gateway's rule."""

from __future__ import annotations

import math

from bench.suites.max_age import Prompt, replay

LIMIT = 1600
SERVED = 1500
PAUSE = 100
CHAT = [Prompt(turn * PAUSE, range(turn + 1)) for turn in range(50)]


def test_without_a_limit_each_chunk_is_written_once() -> None:
    outcome = replay(CHAT, math.inf)
    assert (outcome.hits, outcome.written, outcome.recomputes) == (sum(range(50)), 50, [])


def test_hits_extend_nothing_and_a_recompute_renews_the_whole_chat() -> None:
    outcome = replay(CHAT, LIMIT)
    assert outcome.recomputes == [SERVED, 2 * SERVED, 3 * SERVED]
    assert outcome.written == 50 + 15 + 30 + 45
    assert outcome.most_recomputes(SERVED) == 1


def test_without_renewal_every_later_turn_recomputes() -> None:
    outcome = replay(CHAT, LIMIT, renews=False)
    assert outcome.recomputes == [prompt.arrival for prompt in CHAT[15:]]
    assert outcome.most_recomputes(SERVED) == 15
