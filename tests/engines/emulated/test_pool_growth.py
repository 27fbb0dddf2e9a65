"""A pool that is pinned while the engine serves. The emulated GPU enforces CUDA's rules for pinned memory."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from akv_client._protocol import wire
from akv_client.identity.probe import SURVEY_ID, ProbeSalt

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, RECURRENT, Layout
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.gateway_proxy import GatewayProxy

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

MAX_TOKENS = 512
GROWN = "the host pool has grown"


def start(
    testbed: EmulatedTestbed,
    layout: Layout = DENSE,
    *,
    host_blocks: int = 256,
    pinnable_bytes: float = math.inf,
    setup: str = "grow_slowly",
    options: Mapping[str, object] | None = None,
) -> Engine:
    return testbed.engine(
        layout,
        ranks=2,
        blocks=128,
        host_blocks=host_blocks,
        options={"always_load": True, **(options or {})},
        flags={"max_model_len": MAX_TOKENS},
        gpu=Gpu(pinnable_bytes=pinnable_bytes),
        setup=f"tests.support.emulated_pinning:{setup}",
    )


def store_and_restore(testbed: EmulatedTestbed, engine: Engine, count: int) -> float:
    """Run prompts of the greatest length twice, and return the blocks that then came from the cards."""
    prompts = [testbed.tokens(MAX_TOKENS - 1) for _ in range(count)]
    for prompt in prompts:
        engine.complete(prompt)
    assert engine.reset(connector=False)
    before = testbed.counter("gets")
    assert all(engine.complete(prompt).cached_tokens for prompt in prompts)
    return testbed.counter("gets") - before


@pytest.mark.parametrize(
    ("layout", "setup"),
    [(DENSE, "grow_slowly"), pytest.param(RECURRENT, "grow_by_slices", marks=pytest.mark.nightly)],
    ids=["whole-rows", "slices"],
)
def test_pool_serves_from_the_start_and_caches_more_as_it_grows(
    testbed: EmulatedTestbed, layout: Layout, setup: str
) -> None:
    engine = start(testbed, layout, setup=setup)
    testbed.cluster.wait_until(lambda: store_and_restore(testbed, engine, 4) == 0, "a pool for four prompts")
    assert GROWN in testbed.read_log(engine)
    assert engine.stats().pageable_copies == 0
    testbed.assert_clean(engine)


def test_neither_gpu_nor_gateway_gets_rows_that_could_not_be_pinned(
    testbed: EmulatedTestbed, short_path: Path
) -> None:
    pinnable = 384 << 10
    with GatewayProxy(short_path / "proxy.sock", testbed.cluster.gateway.socket) as proxy:
        engine = start(testbed, pinnable_bytes=pinnable, options={"socket": str(proxy.path)})
        testbed.cluster.wait_until(lambda: "stops growing" in testbed.read_log(engine), "the failure")
        assert store_and_restore(testbed, engine, 6) > 0
        registered = [int.from_bytes(frame[-8:], "little") for frame in proxy.frames(wire.REGISTER)]
        assert 0 < sum(registered) <= pinnable
    assert engine.stats().pageable_copies == 0
    testbed.assert_clean(engine)


@pytest.mark.nightly
def test_only_a_survey_reports_the_bytes_that_are_pinned_by_then(testbed: EmulatedTestbed) -> None:
    pinnable = 384 << 10
    engine = start(testbed, pinnable_bytes=pinnable, setup="grow_and_log_surveys")
    testbed.cluster.wait_until(lambda: "stops growing" in testbed.read_log(engine), "the failure")
    for salt in (ProbeSalt(), ProbeSalt(local=SURVEY_ID)):
        engine.submit([1, 1], max_tokens=4, cache_salt=salt.for_engine)
        engine.wait_idle()
    [sizes] = re.findall(r"pinned bytes: (\d+) (\d+)", testbed.read_log(engine))
    assert pinnable // 2 < max(map(int, sizes)) <= pinnable


@pytest.mark.nightly
def test_pool_that_cannot_be_pinned_at_all_still_works(testbed: EmulatedTestbed) -> None:
    engine = start(testbed, pinnable_bytes=0)
    assert store_and_restore(testbed, engine, 3) > 0
    assert engine.stats().pinned_copies == 0
    testbed.assert_clean(engine)


@pytest.mark.nightly
def test_engine_sleeps_and_shuts_down_while_its_pool_grows(testbed: EmulatedTestbed) -> None:
    engine = start(testbed, host_blocks=1 << 20)  # It would grow for half an hour.
    prompt = testbed.tokens(MAX_TOKENS - 1)
    engine.complete(prompt)
    engine.sleep_and_wake()
    assert engine.complete(prompt).cached_tokens
    testbed.assert_clean(engine)
    engine.shutdown()
    assert "Traceback" not in testbed.read_log(engine)
