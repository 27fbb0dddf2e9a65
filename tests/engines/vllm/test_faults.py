"""Cards and gateways fail under requests. The `engine` fixture checks recovery and leaks after each test.

The cases are spread over the models, because the emulated histories inject faults into every layout.
"""

import pytest

from bench.vllm.server import VllmServer
from tests.support.vllm_testbed import BLOCK, VllmTestbed


def load_failures(engine: VllmServer) -> float:
    return engine.metric("akv_load_failed_blocks_total")


@pytest.mark.no_memory_tier
@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_card_killed_during_a_load(testbed: VllmTestbed, engine: VllmServer) -> None:
    # A single batch, so that no other card has a copy of the prompt's start.
    prompt, failures = testbed.stored_prompt(engine, blocks=2), load_failures(engine)
    with testbed.during_load(engine, prompt) as card:
        card.kill()
    assert load_failures(engine) > failures

    # The recomputed blocks have been stored on another card.
    testbed.evict(engine)
    failures = load_failures(engine)
    assert testbed.verify(engine, prompt).cached_tokens == 2 * BLOCK
    assert load_failures(engine) == failures


@pytest.mark.no_memory_tier
def test_gateway_killed_during_a_load(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt, failures = testbed.stored_prompt(engine), load_failures(engine)
    with testbed.during_load(engine, prompt):
        testbed.cluster.gateway.dataplane.kill()
    assert load_failures(engine) > failures
    testbed.evict(engine)
    assert testbed.verify(engine, prompt).cached_tokens == 0

    testbed.wait_until_caching(engine)
    testbed.evict(engine)
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK


# The second server has so few staging buffers that the abandoned reads hold most of them.
@pytest.mark.no_memory_tier
@pytest.mark.parametrize("engine", ["dense", "window"], indirect=True)
def test_gateway_frozen_during_a_load(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt, failures = testbed.stored_prompt(engine), load_failures(engine)
    other = testbed.tokens(30 * BLOCK + 5)
    with testbed.during_load(engine, prompt):
        testbed.cluster.gateway.dataplane.suspend()
    assert load_failures(engine) > failures
    testbed.verify(engine, other)

    # The gateway now finishes the abandoned reads, which must not overwrite memory that has been reused.
    testbed.cluster.gateway.dataplane.resume()
    testbed.verify(engine, other)
    testbed.wait_until_caching(engine)
    testbed.verify(engine, other)
    testbed.verify(engine, prompt)


@pytest.mark.no_memory_tier
def test_engine_sleeps_while_a_frozen_gateway_holds_its_memory(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    prompt, other = testbed.stored_prompt(engine), testbed.tokens(20 * BLOCK + 5)
    with testbed.during_load(engine, prompt):
        testbed.cluster.gateway.dataplane.suspend()
    engine.post("/sleep")
    engine.post("/wake_up")
    testbed.verify(engine, other)

    testbed.wait_until_caching(engine)
    testbed.verify(engine, other)
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK


@pytest.mark.no_memory_tier
@pytest.mark.parametrize(
    ("engine", "fault"),
    [
        ("dense", "retrieve error"),
        ("state", "retrieve error after=2"),
        ("window", "retrieve corrupt after=2 count=1"),
    ],
    indirect=["engine"],
)
def test_failed_load_is_recomputed_and_not_retried(
    testbed: VllmTestbed, engine: VllmServer, fault: str
) -> None:
    # It has only one checkpoint. The engine would go on to read an earlier one.
    prompt, failures = testbed.stored_prompt(engine, blocks=4), load_failures(engine)
    start = testbed.counter("gets")
    assert testbed.verify(engine, prompt).cached_tokens == 4 * BLOCK
    testbed.evict(engine)
    reads = testbed.counter("gets")
    with testbed.card_fault(fault):
        testbed.verify(engine, prompt)
    assert load_failures(engine) > failures
    assert testbed.counter("gets") - reads <= reads - start


@pytest.mark.no_memory_tier
@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_prefix_that_only_the_engine_holds_is_stored_again(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.tokens(6 * BLOCK + 5)
    with testbed.card_fault("store error"):
        testbed.verify(engine, prompt)
        testbed.wait_for_fault()
        engine.wait_idle()

    prompt += testbed.tokens(2 * BLOCK)
    assert testbed.verify(engine, prompt).cached_tokens == 6 * BLOCK
    testbed.evict(engine)
    assert testbed.verify(engine, prompt).cached_tokens == 8 * BLOCK


@pytest.mark.parametrize("engine", ["window"], indirect=True)
def test_gateway_killed_during_a_store(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.tokens(10 * BLOCK + 5)
    with testbed.card_fault("store hang"):
        testbed.verify(engine, prompt)
        testbed.wait_for_fault()
        testbed.cluster.gateway.dataplane.kill()
    engine.wait_idle()
    testbed.wait_until_caching(engine)
    testbed.verify(engine, prompt)


def test_memory_tier_serves_without_any_card(testbed: VllmTestbed, engine: VllmServer) -> None:
    testbed.wait_for_memory_tier()
    earlier = testbed.stored_prompt(engine)
    for card in testbed.cluster.cards:
        card.kill()
    later = testbed.stored_prompt(engine)
    for prompt in (earlier, later):
        assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK
