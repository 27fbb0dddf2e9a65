"""Requests that wait in a long queue, with the connector's default options."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest
from akv_client.connector_options import DEFAULT_CHUNK_TOKENS as CHUNK
from akv_client.vllm.restore.loads import HITS_PER_STEP

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import ALWAYS_LOAD
from tests.support.weight_faults import RELEASE_FILE

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

BLOCK = DENSE.block_size
ONE_AT_A_TIME = {"max_num_seqs": 1}
SLOW_STEPS = Gpu(min_step_seconds=0.02)


def run_steps(engine: Engine, count: int) -> None:
    last = engine.stats().steps + count
    while engine.stats().steps < last:
        engine.step()


@contextmanager
def busy(testbed: EmulatedTestbed, engine: Engine, prompt_tokens: int = 1) -> Iterator[None]:
    """Keep a request running during the body and a few more steps, and then run the engine's queue."""
    request = engine.submit(testbed.tokens(prompt_tokens), 1000)
    run_steps(engine, 1)
    yield
    run_steps(engine, 10)
    engine.abort(request)
    assert len(engine.take_replies()) == 1
    testbed.assert_clean(engine)


def cached_tokens(engine: Engine) -> list[int]:
    return [reply.cached_tokens for reply in engine.take_replies()]


@pytest.mark.gate
def test_batch_reuses_the_documents_that_it_has_stored(testbed: EmulatedTestbed) -> None:
    length = 2 * CHUNK
    engine = testbed.engine(
        DENSE,
        blocks=8 * (length // BLOCK + 1) + 1,
        flags={"max_num_batched_tokens": 1024},
        gpu=Gpu(tokens_per_second=10_000),
        setup="tests.support.emulated_hooks:let_slow_machines_keep_up",
    )
    documents = [testbed.tokens(length) for _ in range(24)]
    prompts = [document + testbed.tokens(8) for _ in range(4) for document in documents]
    misses = testbed.misses()
    replies = engine.complete_all(prompts)
    assert [reply.cached_tokens for reply in replies] == [0] * 24 + [length] * 72
    # The hit ratio may count a few lookups that overtook a slow store, but no second round of questions.
    assert (testbed.misses() - misses).total() < 2 * 24 * length // CHUNK
    testbed.assert_clean(engine)


@pytest.mark.gate
@pytest.mark.parametrize(("layout", "chunk"), [("dense", CHUNK), ("window", CHUNK), ("recurrent", 64)])
def test_request_gets_what_another_engine_stored_meanwhile(
    testbed: EmulatedTestbed, layout: str, chunk: int
) -> None:
    other = testbed.engine(LAYOUTS[layout], gateway=1)
    engine = testbed.engine(LAYOUTS[layout], flags=ONE_AT_A_TIME, gpu=SLOW_STEPS)
    missing, partial = (testbed.tokens(4 * chunk + 1) for _ in range(2))
    other.complete(partial[: chunk + 1])
    with testbed.expect_misses(lookup=4 + 3), busy(testbed, engine):
        engine.submit(missing)
        engine.submit(partial)
        testbed.step_until(engine, lambda: engine.stats().metrics["akv_lookup_blocks"] >= 8, "the lookups")
        other.complete_all([missing[: 3 * chunk + 1], partial])
    assert sorted(cached_tokens(engine)) == [3 * chunk, 4 * chunk]


@pytest.mark.gate
def test_request_that_did_not_fit_is_looked_up_again(testbed: EmulatedTestbed) -> None:
    other = testbed.engine(DENSE)
    engine = testbed.engine(DENSE, blocks=70, flags={"max_model_len": 2200}, gpu=SLOW_STEPS)
    prompt = testbed.tokens(5 * CHUNK + 1)
    with busy(testbed, engine, 4 * CHUNK):
        engine.submit(prompt)
        run_steps(engine, 20)
        other.complete(prompt)
    assert cached_tokens(engine) == [5 * CHUNK]


@pytest.mark.gate
@pytest.mark.parametrize("fault", ["suspend", "kill"])
def test_request_outlasts_an_outage_of_the_gateway(testbed: EmulatedTestbed, fault: str) -> None:
    namespace = uuid4().hex
    engine = testbed.engine(DENSE, options={"namespace": namespace}, flags=ONE_AT_A_TIME, gpu=SLOW_STEPS)
    prompt = testbed.tokens(2 * CHUNK + 1)
    engine.complete(prompt)
    testbed.evict(engine)

    def has_reconnected() -> bool:
        states = testbed.cluster.gateway.status().namespace_states
        # The scheduler and the worker reconnect separately.
        return sum(state.sessions for state in states if state.name == namespace) == 2

    with busy(testbed, engine):
        getattr(testbed.cluster.gateway.dataplane, fault)()
        engine.submit(prompt)
        if fault == "suspend":
            testbed.step_until(engine, lambda: engine.stats().metrics["akv_lookup_failures"], "the timeout")
        testbed.recover()
        testbed.announcements(namespace)
        testbed.cluster.wait_until(has_reconnected, "the engine to reconnect")
    assert cached_tokens(engine) == [2 * CHUNK]


@pytest.mark.gate
def test_request_outlasts_the_hash_of_the_checkpoint(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(
        DENSE,
        options={"namespace": uuid4().hex},
        flags=ONE_AT_A_TIME,
        gpu=SLOW_STEPS,
        setup="tests.support.weight_faults:hold_hashes",
    )
    prompt = testbed.tokens(2 * CHUNK + 1)
    with busy(testbed, engine):
        engine.submit(prompt)
        run_steps(engine, 10)
        assert "fingerprint parts" not in testbed.read_log(engine)
        (testbed.directory / RELEASE_FILE).touch()
        testbed.step_until(engine, lambda: "fingerprint parts" in testbed.read_log(engine), "the hash")
    testbed.evict(engine)
    assert engine.complete(prompt).cached_tokens == 2 * CHUNK


@pytest.mark.gate
def test_long_prefill_waits_only_briefly_for_an_older_lookup(testbed: EmulatedTestbed) -> None:
    options = {"lookup_timeout": 600, "io_timeout": 600}  # No timeout ends the lookup.
    engine = testbed.engine(DENSE, options=options, flags={"max_num_batched_tokens": 64, "max_num_seqs": 2})
    testbed.cluster.gateway.dataplane.suspend()
    engine.submit(testbed.tokens(CHUNK + 1))
    prefill = engine.submit(testbed.tokens(CHUNK - 1))  # It is too short to need a lookup.
    engine.step()
    assert engine.stats().steps == 0

    testbed.step_until(engine, lambda: engine.stats().steps >= CHUNK // 64, "the prefill")
    engine.step(10)
    assert [reply.request_id for reply in engine.take_replies()] == [prefill]
    testbed.recover()
    testbed.assert_clean(engine)


@pytest.mark.gate
def test_misses_keep_their_order_and_share_their_refreshes(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, flags={"max_num_batched_tokens": 4096}, role="kv_consumer", gpu=SLOW_STEPS)
    with testbed.expect_misses(lookup=64):
        before = testbed.misses().total()
        requests = [engine.submit(testbed.tokens(CHUNK + 1)) for _ in range(64)]
        testbed.cluster.wait_until(lambda: testbed.misses().total() == before + 64, "the first lookups")
        with testbed.card_fault("exist delay ms=30"):
            engine.wait_idle()
    assert [reply.request_id for reply in engine.take_replies()] == requests
    assert engine.stats().steps <= 16
    assert engine.stats().metrics["akv_lookup_seconds_count"] <= 64 + 16


@pytest.mark.gate
@pytest.mark.parametrize("miss_every", [0, 3])
@pytest.mark.no_memory_tier
def test_loads_behind_a_full_batch_preempt_nothing(testbed: EmulatedTestbed, miss_every: int) -> None:
    # The device holds four whole requests, or six prompts.
    flags = {"max_num_seqs": 4, "max_model_len": 1024}
    engine = testbed.engine(DENSE, blocks=56, flags=flags, gpu=Gpu(checks=False), options=ALWAYS_LOAD)
    prompts = [testbed.tokens(CHUNK + 1) for _ in range(12)]
    for number, prompt in enumerate(prompts, 1):
        if not miss_every or number % miss_every:
            engine.complete(prompt)
    testbed.evict(engine)
    with testbed.card_fault("retrieve delay ms=50"):
        replies = engine.complete_all(prompts, max_tokens=150)
    assert engine.stats().preemptions == 0
    assert sum(reply.cached_tokens == CHUNK for reply in replies) == (8 if miss_every else 12)
    testbed.assert_clean(engine)


@pytest.mark.gate
def test_hit_that_waits_for_blocks_keeps_its_turn(testbed: EmulatedTestbed) -> None:
    # Beside the first request, the device holds the third request, but not the second one's long reply.
    flags = {**ONE_AT_A_TIME, "max_model_len": 1024}
    engine = testbed.engine(DENSE, blocks=36, flags=flags, gpu=Gpu(checks=False), options=ALWAYS_LOAD)
    prompts = [testbed.tokens(CHUNK + 1) for _ in range(3)]
    for prompt in prompts:
        engine.complete(prompt)
    testbed.evict(engine)
    with busy(testbed, engine):
        hits = engine.stats().metrics["akv_hit_blocks"]
        requests = [
            engine.submit(prompt, max_tokens=length)
            for prompt, length in zip(prompts, (1, 700, 1), strict=True)
        ]
        testbed.step_until(engine, lambda: engine.stats().metrics["akv_hit_blocks"] >= hits + 3, "the hits")
    replies = engine.take_replies()
    assert [reply.request_id for reply in replies] == requests
    assert [reply.cached_tokens for reply in replies] == [CHUNK] * 3


@pytest.mark.gate
def test_hits_with_a_place_in_the_batch_reserve_nothing_for_their_replies(testbed: EmulatedTestbed) -> None:
    # The device holds three prompts with room to grow, but only one reply of `max_tokens`.
    engine = testbed.engine(DENSE, blocks=46, flags={"max_model_len": 1024}, gpu=SLOW_STEPS)
    prompts = [testbed.tokens(CHUNK + 1) for _ in range(3)]
    engine.complete_all(prompts)
    testbed.evict(engine)
    metrics = engine.stats().metrics
    for count, prompt in enumerate(prompts, 1):
        engine.submit(prompt, max_tokens=700)
        loaded = metrics["akv_store_bytes"] * count // len(prompts)
        while engine.stats().metrics["akv_load_bytes"] < loaded:
            assert not engine.take_replies()
            engine.step()


@pytest.mark.parametrize("layout", [pytest.param("dense", marks=pytest.mark.gate), "window"])
@pytest.mark.no_memory_tier
def test_work_per_step_is_linear_in_the_queue(testbed: EmulatedTestbed, layout: str) -> None:
    gpu = Gpu(checks=False, poll_seconds=0.02)
    prompts = [testbed.tokens(CHUNK + 1) for _ in range(1000)]
    writer = testbed.engine(LAYOUTS[layout], blocks=4000, gpu=gpu)
    for start in range(0, len(prompts), 50):  # A longer queue would take the blocks of waiting stores.
        writer.complete_all(prompts[start : start + 50])
    setup = "tests.support.emulated_hooks:log_lines_per_step"
    engine = testbed.engine(LAYOUTS[layout], blocks=12_000, gpu=gpu, setup=setup)
    with testbed.card_fault("retrieve delay ms=150"):
        for prompt in prompts:
            engine.submit(prompt)
        testbed.step_until(engine, lambda: engine.stats().metrics["akv_load_bytes"], "the first load")
        engine.step(10)
    lines = max(map(int, re.findall(r"lines in step: (\d+)", testbed.read_log(engine))))
    metrics = engine.stats().metrics
    assert metrics["akv_hit_blocks"] == metrics["akv_lookup_blocks"]
    assert lines < len(prompts) ** 2 / 2
    # A step examines a limited number of hits when they are offered, predicted and loading.
    max_scans = 3 * HITS_PER_STEP * len(testbed.cluster.cards)
    assert max_scans < len(prompts) / 3
    for scans, longest in re.findall(r"scans in step: (\d+) of at most (\d+)", testbed.read_log(engine)):
        assert int(scans) <= max_scans
        assert int(longest) < 30 * len(prompts)


@pytest.mark.parametrize(
    ("layout", "priority", "is_prefix_on_device"),
    [pytest.param("dense", 0, False, marks=pytest.mark.gate), ("dense", 5, True), ("window", 0, True)],
)
@pytest.mark.no_memory_tier
def test_queue_behind_a_system_prompt_needs_few_searches(
    testbed: EmulatedTestbed, layout: str, priority: int, is_prefix_on_device: bool
) -> None:
    # A step that only waits may search for the first request, so the engine must not poll quickly.
    gpu = Gpu(checks=False, min_step_seconds=0.05, poll_seconds=0.05)
    flags = {"scheduling_policy": "priority" if priority else "fcfs", "max_num_seqs": 32}
    engine = testbed.engine(LAYOUTS[layout], blocks=2000, gpu=gpu, flags=flags, options=ALWAYS_LOAD)
    system_prompt = testbed.tokens(8 * CHUNK)
    prompts = [system_prompt + testbed.tokens(CHUNK + 1) for _ in range(100)]
    engine.complete([*system_prompt, 0])
    for cached in (8 * CHUNK, 9 * CHUNK):
        before = engine.stats().prefix_searches
        for prompt in prompts:
            engine.submit(prompt, priority=priority)
        with testbed.card_fault("retrieve delay ms=5"):
            engine.wait_idle()
        assert engine.stats().prefix_searches - before <= 2 * len(prompts)
        assert cached_tokens(engine) == [cached] * len(prompts)
        testbed.evict(engine)
        # This request also outlasts the check of the weights that follows a reset.
        engine.complete([*system_prompt, 0] if is_prefix_on_device else [0])
    testbed.assert_clean(engine)


@pytest.mark.no_memory_tier
def test_metric_names_what_requests_wait_for(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE, options=ALWAYS_LOAD)
    prompt = testbed.tokens(4 * CHUNK + 1)
    engine.complete(prompt)
    testbed.evict(engine)
    with testbed.card_fault("retrieve delay ms=100"):
        engine.complete_all([prompt] * 2)
    metrics = engine.stats().metrics
    assert metrics["akv_deferred_seconds_load"] > 0
    assert metrics["akv_deferred_seconds_shared_load"] > 0
    assert metrics["akv_deferred_seconds_card"] == 0
