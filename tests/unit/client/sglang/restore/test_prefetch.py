"""The state of SGLang's prefetches, and the order in which its ranks acknowledge them."""

from collections import deque

import pytest
from akv_client.sglang.restore.ack_order import AckOrder, merge_votes
from akv_client.sglang.restore.load_planner import PlannedLoad
from akv_client.sglang.restore.prefetch import DECLINED, SHORT_LOAD, LocalPrefix, Miss, Prefetch, State, Stop
from akv_client.transfer.card_queue import Transfer
from akv_client.values import MEMORY_CARD, LoadMiss
from hypothesis import given
from hypothesis import strategies as st

OWN_CARD = 1
PEER = 2
IN_MEMORY = LocalPrefix(MEMORY_CARD, frozenset("ab"))
ON_THIS_SERVER = LocalPrefix(OWN_CARD, frozenset("abcde"))


def planned(tokens: int, *, is_divisible: bool = True) -> PlannedLoad:
    """A load with one byte per token."""
    return PlannedLoad(Transfer("load", 1, tokens, 1, 0), range(tokens), is_divisible)


def test_each_lost_token_is_counted_once_with_its_cause() -> None:
    prefetch = Prefetch(1000)
    assert prefetch.abandon(100, "host_capacity") == Miss(100, "host_capacity")
    load = planned(800)
    assert prefetch.start(load, 800) == Miss(100, "other_rank")
    load.transfer.remaining = 500
    prefetch.end(DECLINED)
    assert prefetch.expected_tokens == 300
    assert prefetch.abandon(500, SHORT_LOAD) == Miss(500, DECLINED)
    assert prefetch.abandon(50, "already_cached").tokens == 0
    assert prefetch.settle(200, "device_capacity") == Miss(50, "device_capacity")
    assert prefetch.settle(0, "aborted").tokens == 0


def test_hit_that_is_settled_before_its_load_starts_is_not_counted_again() -> None:
    prefetch = Prefetch(1000)
    assert prefetch.settle(0, "aborted") == Miss(1000, "aborted")
    assert prefetch.start(planned(800), 800).tokens == 0


def test_settling_without_a_reason_counts_only_a_skipped_lookup() -> None:
    assert Prefetch(1000).settle(0, None).tokens == 0
    skipped = Prefetch(1000, state=State.SKIPPED)
    assert skipped.expected_tokens == 0
    assert skipped.settle(0, None) == Miss(1000, "rate_limit")


@pytest.mark.parametrize(
    ("reason", "load_miss"),
    [
        ("declined", LoadMiss.DECLINED),
        ("deadline", LoadMiss.DECLINED),
        ("below_threshold", LoadMiss.DECLINED),
        ("failed", LoadMiss.FAILED),
        ("host_capacity", LoadMiss.UNUSABLE),
        ("of a later release", LoadMiss.UNUSABLE),
        ("rate_limit", None),
    ],
)
def test_every_reason_has_one_of_the_gateway(reason: str, load_miss: LoadMiss | None) -> None:
    assert Miss(1, reason).load_miss is load_miss


def test_rank_loads_as_far_as_the_one_that_stopped_and_takes_its_reason() -> None:
    prefetch = Prefetch(1000)
    load = planned(1000)
    prefetch.start(load, 1000)
    prefetch.limit(Stop(300, DECLINED))
    prefetch.limit(Stop(600, "failed"))
    reached = []
    for load.transfer.remaining in (800, 700):
        reached.append(prefetch.has_reached_stop)
    assert reached == [False, True]
    assert prefetch.abandon(700, SHORT_LOAD) == Miss(700, DECLINED)


def test_hybrid_hit_that_stops_short_stops_all_ranks_at_once() -> None:
    prefetch = Prefetch(1000)
    load = planned(1000, is_divisible=False)
    prefetch.start(load, 1000)
    load.transfer.remaining = 1
    prefetch.end("failed")
    assert prefetch.stop == Stop(0, "failed")


def test_each_page_is_read_from_its_nearest_source() -> None:
    prefetch = Prefetch(6, PEER, local_prefixes=[IN_MEMORY, ON_THIS_SERVER])
    assert list(prefetch.count_pages("abcdef").items()) == [(MEMORY_CARD, 2), (OWN_CARD, 3), (PEER, 1)]
    # SGLang may load only a part of a hit.
    assert prefetch.count_pages("cd") == {OWN_CARD: 2}


@pytest.mark.parametrize(
    ("remaining", "fallback"),
    [((2, 3, 1), IN_MEMORY), ((0, 3, 1), IN_MEMORY), ((0, 1, 1), IN_MEMORY), ((0, 0, 1), ON_THIS_SERVER)],
)
def test_fallback_is_the_longest_local_prefix_that_arrived_or_the_nearest(
    remaining: tuple[int, ...], fallback: LocalPrefix
) -> None:
    prefetch = Prefetch(6, PEER, local_prefixes=[IN_MEMORY, ON_THIS_SERVER])
    assert prefetch.fallback_pages == IN_MEMORY.pages
    *nearer, last = (
        Transfer("load", card, size, 1, 0) for card, size in prefetch.count_pages("abcdef").items()
    )
    load = PlannedLoad(last, range(6), is_divisible=False, nearer=tuple(nearer))
    prefetch.start(load, 6)
    for transfer, size in zip(load.transfers, remaining, strict=True):
        transfer.remaining = size
    prefetch.end("failed")
    assert prefetch.fallback_pages == fallback.pages


def test_hit_with_one_source_has_no_fallback() -> None:
    assert not Prefetch(6, MEMORY_CARD).fallback_pages


class Rank:
    """Starts the loads in order, and then makes progress on any of them."""

    def __init__(self, ack_counts: list[int]) -> None:
        self.order: AckOrder[int, tuple[int, int]] = AckOrder()
        self.unstarted = deque(enumerate(ack_counts))
        self.unsent: dict[int, deque[int]] = {}
        self.passed: list[tuple[int, int]] = []

    def step(self, choice: int) -> None:
        if self.unstarted and (choice == 0 or not self.unsent):
            load, count = self.unstarted.popleft()
            self.order.open(load)
            self.unsent[load] = deque(range(count))
        elif self.unsent:
            load = list(self.unsent)[choice % len(self.unsent)]
            ack = self.unsent[load].popleft()
            self.order.add(load, (load, ack), None, is_last=not self.unsent[load])
            if not self.unsent[load]:
                del self.unsent[load]


@given(
    ack_counts=st.lists(st.integers(1, 4), max_size=5),
    steps=st.lists(st.tuples(st.integers(0, 3), st.integers(0, 4), st.booleans()), max_size=80),
)
def test_ranks_pass_on_all_acks_in_one_order(
    ack_counts: list[int], steps: list[tuple[int, int, bool]]
) -> None:
    ranks = [Rank(ack_counts) for _ in range(4)]
    to_the_end = [(index, 0, True) for _ in range(25) for index in range(4)]
    for index, choice, tries_vote in steps + to_the_end:
        if not tries_vote or not all(rank.order.has_open_loads for rank in ranks):
            ranks[index].step(choice)
            continue
        votes = [rank.order.vote() for rank in ranks]
        ranks[index].step(choice)  # While the vote is under way.
        merged = merge_votes([merge_votes(votes[:2]), merge_votes(votes[2:])])
        for rank in ranks:
            rank.passed += rank.order.apply(merged)[0]
        assert all(rank.passed == ranks[0].passed for rank in ranks)
    ranks_left = [rank for rank in ranks if rank.order.has_open_loads]
    assert not ranks_left
    in_order = [(load, ack) for load, count in enumerate(ack_counts) for ack in range(count)]
    assert sorted(ranks[0].passed, key=lambda ack: ack[0]) == in_order


def test_later_load_overtakes_and_a_stop_reaches_the_rank_that_still_waits() -> None:
    orders: list[AckOrder[str, str]] = [AckOrder(), AckOrder()]
    for order in orders:
        order.open("long")
        order.open("short")
        order.add("short", "done", None, is_last=True)
    orders[0].add("long", "nothing", Stop(0, DECLINED), is_last=True)
    merged = merge_votes([order.vote() for order in orders])
    assert [order.apply(merged) for order in orders] == [(["done"], {"long": Stop(0, DECLINED)})] * 2
    assert all(order.has_open_loads for order in orders)
