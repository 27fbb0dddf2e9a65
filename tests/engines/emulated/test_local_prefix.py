"""A hit that continues on a slow or broken peer still restores its local prefix."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import TYPE_CHECKING

import pytest

from bench.links import UNLIMITED, ShapedCluster
from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import LAYOUTS
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import GATEWAY_SETTINGS, NO_MEMORY_TIER
from tests.support.links import REQUIRES_LINKS

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

pytestmark = [*REQUIRES_LINKS, pytest.mark.no_memory_tier]

NAMES = ["dense", "mla", "window", "recurrent"]
LOCAL = 1024
TOTAL = 3840


@pytest.fixture
def cluster() -> Iterator[ShapedCluster]:
    settings = GATEWAY_SETTINGS | NO_MEMORY_TIER
    with ShapedCluster(cards=2, gateways=0, capacity=1 << 30, settings=settings) as cluster:
        for card in cluster.cards:
            cluster.add_gateway(own_cards=[card.serial])
        cluster.wait_active()
        yield cluster


def start_engines(testbed: EmulatedTestbed, layout: str) -> list[Engine]:
    wide = LAYOUTS[layout].with_config(**({"kv_lora_rank": 2040} if layout == "mla" else {"head_dim": 256}))
    gpu = Gpu(tokens_per_second=10_000)
    return [testbed.engine(wide, ranks=2, gateway=index, gpu=gpu) for index in range(2)]


def store_across(testbed: EmulatedTestbed, engines: list[Engine]) -> list[int]:
    """Return a prompt of which the first server has `LOCAL` tokens, and the second server all."""
    prompt = testbed.tokens(TOTAL + 5)
    for engine, length in zip(engines, (LOCAL, TOTAL), strict=True):
        engine.complete(prompt[: length + 5])
        testbed.evict(engine)
    return prompt


@pytest.mark.parametrize(
    ("layout", "fault"),
    [
        *(pytest.param(layout, "retrieve error", marks=pytest.mark.gate) for layout in ("dense", "window")),
        *product(["mla", "recurrent"], ["retrieve error"]),
        *product(NAMES, ["retrieve hang", "io hang"]),
    ],
)
def test_broken_peer_costs_only_its_part(testbed: EmulatedTestbed, layout: str, fault: str) -> None:
    engines = start_engines(testbed, layout)
    prompt = store_across(testbed, engines)
    peer = testbed.cluster.cards[1]
    peer.control(f"fault {fault}")
    reply = engines[0].complete(prompt)
    peer.control("fault clear")
    assert reply.computed_tokens == len(prompt) - LOCAL
    assert reply.external_tokens == LOCAL
    testbed.assert_clean(engines[0])


@pytest.mark.parametrize("layout", NAMES)
@pytest.mark.usefixtures("small_chunks")
def test_slow_peer_costs_only_its_part(testbed: EmulatedTestbed, cluster: ShapedCluster, layout: str) -> None:
    engines = start_engines(testbed, layout)
    prompts = [store_across(testbed, engines) for _ in range(2)]
    cluster.set_rate(1e6, cluster.cards[1])
    # The first load measures the peer, so that the second hit can be shortened before it starts.
    for prompt in prompts:
        assert LOCAL <= engines[0].complete(prompt).external_tokens < TOTAL
    assert engines[0].stats().metrics["akv_declined_loads"]

    testbed.evict(engines[0])
    assert engines[0].complete(prompts[0][: LOCAL + 5]).external_tokens == LOCAL
    cluster.set_rate(UNLIMITED)
    testbed.assert_clean(engines[0])
