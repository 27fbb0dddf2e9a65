"""Prompts are restored from the cards, with the same output as without a cache."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from akv.cli.replay.workload import Request
from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_same_output
from tests.support.vllm_testbed import BLOCK, BLOCK_BYTES, CHECKPOINT_INTERVAL, VllmTestbed, metrics

all_engines = pytest.mark.parametrize("engine", ["dense", "state", "window"], indirect=True)
hybrid_engines = pytest.mark.parametrize("engine", ["state", "window"], indirect=True)


def test_output_comparison_detects_one_wrong_block(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.tokens(10 * BLOCK + 5)
    expected = testbed.uncached(engine, prompt)
    for start in range(0, 10 * BLOCK, BLOCK):
        altered = testbed.uncached(engine, prompt[:start] + testbed.tokens(BLOCK) + prompt[start + BLOCK :])
        with pytest.raises(AssertionError):
            assert_same_output(altered, expected)


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_output_comparison_detects_a_corrupted_state(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.stored_prompt(engine)
    engine.post("/collective_rpc", {"method": "corrupt_states"})
    try:
        corrupted = engine.complete(prompt)
    finally:
        engine.post("/collective_rpc", {"method": "repair_restores"})
    assert corrupted.cached_tokens == 10 * BLOCK
    with pytest.raises(AssertionError):
        assert_same_output(corrupted, testbed.uncached(engine, prompt))


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_growing_chats_survive_a_killed_engine(testbed: VllmTestbed, engine: VllmServer) -> None:
    chats: list[list[int]] = [[] for _ in range(8)]
    for turn_tokens in (70, 130, 190):
        for chat in chats:
            chat.extend(testbed.tokens(turn_tokens))
            chat.extend(testbed.verify(engine, chat, max_tokens=4).token_ids)
    engine.wait_idle()

    processes = psutil.Process(engine.pid).children(recursive=True)
    mapped = {mapping.path for process in processes for mapping in process.memory_maps()}
    engine.kill()
    assert not [path for path in mapped if path.startswith("/dev/shm/") and Path(path).exists()]
    engine.start()
    engine.wait_ready()

    hits = testbed.counter("hits")
    states = 3
    for chat in chats:
        assert testbed.verify(engine, chat + testbed.tokens(50)).cached_tokens == len(chat) // BLOCK * BLOCK
    assert testbed.counter("hits") - hits == sum(
        len(chat) // testbed.block_tokens(engine) + states for chat in chats
    )


@hybrid_engines
def test_hybrid_model_keeps_its_capacity(testbed: VllmTestbed, engine: VllmServer) -> None:
    def capacity(server: VllmServer) -> str:
        return str(re.findall(r"KV cache size: (\S+) tokens", server.read_log())[0])

    assert capacity(engine) == capacity(testbed.reference_for(engine))


@hybrid_engines
def test_users_share_a_system_prompt(testbed: VllmTestbed, engine: VllmServer) -> None:
    system = testbed.tokens(600)
    testbed.verify(engine, system + testbed.tokens(30))  # Its last periodic checkpoint is in the shared part.
    for _ in range(4):
        testbed.evict(engine)
        cached = testbed.verify(engine, system + testbed.tokens(200)).cached_tokens
        assert 600 - CHECKPOINT_INTERVAL < cached <= 600


@all_engines
def test_reply_that_ends_on_a_stop_string_is_stored(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.tokens(3 * BLOCK + 4)
    expected = testbed.uncached(engine, prompt, 2 * CHECKPOINT_INTERVAL).token_ids
    end = next(i for i in range(170, len(expected)) if expected[i] not in expected[:i])
    reply = engine.complete(prompt, 300, stop=f"<{expected[end]}>").token_ids
    assert reply == expected[: end + 1]
    testbed.evict(engine)
    next_prompt = prompt + reply + testbed.tokens(40)
    restored = engine.complete(next_prompt)
    granularity = BLOCK if engine.name == "dense" else CHECKPOINT_INTERVAL
    assert restored.cached_tokens >= (len(prompt) + end) // granularity * granularity

    # In 16 bits, decoding rounds differently from a prefill, so the reference must decode the reply too.
    reference = testbed.reference_for(engine)
    reference.complete(prompt, len(reply))
    assert_same_output(restored, reference.complete(next_prompt))


@pytest.mark.no_memory_tier
@all_engines
def test_concurrent_requests_read_and_hold_a_prefix_once(testbed: VllmTestbed, engine: VllmServer) -> None:
    prefix = testbed.stored_prompt(engine, blocks=28)[: 28 * BLOCK]
    start = testbed.counter("gets")
    # A single new token is decoded, which rounds differently from a prefill, so the reference resumes too.
    reference = testbed.reference_for(engine)
    reference.complete([*prefix, 1], 1)
    alone = engine.complete([*prefix, 0])
    assert alone.cached_tokens == len(prefix)
    assert_same_output(alone, reference.complete([*prefix, 0]))
    testbed.evict(engine)
    reads, local = testbed.counter("gets"), engine.metric("prefix_cache_hits_total")
    # The delay keeps the first load running until the other requests have arrived.
    with testbed.card_fault("retrieve delay ms=500"), ThreadPoolExecutor(16) as pool:
        results = list(pool.map(lambda token: engine.complete([*prefix, token], 2), range(16)))
    assert {result.cached_tokens for result in results} == {len(prefix)}
    assert testbed.counter("gets") - reads == reads - start
    assert engine.metric("prefix_cache_hits_total") - local == 15 * len(prefix)
    assert_same_output(results[-1], reference.complete([*prefix, 15], 2))


@hybrid_engines
def test_chat_stays_on_one_card(testbed: VllmTestbed, engine: VllmServer) -> None:
    chat = testbed.tokens(8 * BLOCK + 5)
    with testbed.stores_on_one_card(20):
        for _ in range(6):
            chat += testbed.tokens(2 * BLOCK)
            testbed.verify(engine, chat)


def test_chunked_prefill_is_restored_and_counted_in_metrics(testbed: VllmTestbed, engine: VllmServer) -> None:
    expected = {
        "lookup_blocks_total": 60,
        "hit_blocks_total": 30,
        "store_bytes_total": 30 * BLOCK_BYTES,
        "load_bytes_total": 30 * BLOCK_BYTES,
        "load_queue_seconds_count": 1,
        "load_failed_blocks_total": 0,
        "store_failed_blocks_total": 0,
    }
    before = metrics(engine, *expected)
    prompt = testbed.stored_prompt(engine, blocks=30)  # Five steps of 200 tokens, which end inside blocks.
    assert testbed.verify(engine, prompt).cached_tokens == 30 * BLOCK
    testbed.expect_metrics(engine, **{name: before[name] + expected[name] for name in expected})


@all_engines
def test_akv_size_predicts_the_hits_and_bytes(testbed: VllmTestbed, engine: VllmServer) -> None:
    # A chat that grows, two others that branch off it between checkpoints, and a repeated prompt.
    tokens, chat = testbed.tokens(1200), [(range(length),) for length in (70, 300, 430, 750)]
    branches = [(range(360), range(start, start + 150)) for start in (800, 1000)]
    requests = [Request(sum(map(len, ranges)), ranges) for ranges in (*chat, *branches, chat[-1])]
    before, cached = metrics(engine, "store_bytes_total", "load_bytes_total"), 0
    for request in requests:
        cached += engine.complete([tokens[at] for at in request.block_ids], max_tokens=1).cached_tokens
        testbed.evict(engine)
    hit_tokens, predicted = testbed.predict(engine, requests)
    assert cached == hit_tokens
    testbed.expect_metrics(engine, **{name: before[name] + predicted[name] for name in predicted})


@pytest.mark.parametrize(
    ("length", "cached"),
    [(1, 0), (BLOCK - 1, 0), (BLOCK, BLOCK), (BLOCK + 1, BLOCK), (8 * BLOCK, 8 * BLOCK)],
)
def test_fully_cached_prompt(testbed: VllmTestbed, engine: VllmServer, length: int, cached: int) -> None:
    prompt = testbed.stored_prompt(engine)[:length]
    assert testbed.verify(engine, prompt).cached_tokens == cached
    assert testbed.verify(engine, prompt).cached_tokens == cached


def test_concurrent_requests_store_a_shared_prefix_once(testbed: VllmTestbed, engine: VllmServer) -> None:
    prefix, stored = testbed.tokens(10 * BLOCK), engine.metric("akv_store_bytes_total")
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda token: testbed.verify(engine, [*prefix, token]), range(6)))
    testbed.expect_metrics(engine, store_bytes_total=stored + 10 * BLOCK_BYTES)


@pytest.mark.no_memory_tier
def test_preemption_while_stores_are_slow(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompts = [testbed.tokens(5 * BLOCK + 28) for _ in range(6)]  # They fit until they generate a few tokens.
    preemptions = engine.metric("num_preemptions_total")
    with testbed.card_fault("store delay ms=100"), ThreadPoolExecutor(len(prompts)) as pool:
        answers = list(pool.map(lambda prompt: testbed.verify(engine, prompt, 5 * BLOCK).token_ids, prompts))
    assert engine.metric("num_preemptions_total") > preemptions
    testbed.evict(engine)
    for prompt, answer in zip(prompts, answers, strict=True):
        assert testbed.verify(engine, prompt + answer).cached_tokens == 10 * BLOCK


def test_transfers_leak_no_memory_or_descriptors(testbed: VllmTestbed, engine: VllmServer) -> None:
    def usage_after_transfers(rounds: int) -> tuple[int, int]:
        for _ in range(rounds):
            prompt = testbed.tokens(30 * BLOCK + 1)
            engine.complete(prompt, max_tokens=1)
            testbed.evict(engine)
            assert engine.complete(prompt, max_tokens=1).cached_tokens == 30 * BLOCK
        engine.post("/collective_rpc", {"method": "trim_heap"})
        children = psutil.Process(engine.pid).children(recursive=True)
        return sum(child.memory_info().rss for child in children), sum(child.num_fds() for child in children)

    memory_before, descriptors_before = usage_after_transfers(10)
    memory_after, descriptors_after = usage_after_transfers(40)  # 37 MiB in each direction.
    assert memory_after - memory_before < 8 << 20
    assert descriptors_after <= descriptors_before


def test_logged_parts_of_the_fingerprint_are_exported(engine: VllmServer) -> None:
    parts = dict(re.findall(r"(\w+)=(\w+)", re.findall("fingerprint parts: (.*)", engine.read_log())[-1]))
    assert parts.keys() >= {"weights", "layout", "sharding"}
    assert engine.metric("akv_fingerprint_info") == len(parts)
    for part, digest in parts.items():
        assert engine.metric("akv_fingerprint_info", part=part, digest=digest) == 1
