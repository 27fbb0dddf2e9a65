"""Prompts are restored from the cards, with the same output as without a cache."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_same_output
from tests.support.vllm_testbed import BLOCK, BLOCK_BYTES, VllmTestbed

connector_and_tier = pytest.mark.parametrize("engine", ["connector", "tier"], indirect=True)


@pytest.mark.usefixtures("engine")
def test_output_comparison_detects_one_wrong_block(testbed: VllmTestbed) -> None:
    prompt = testbed.tokens(10 * BLOCK + 5)
    expected = testbed.reference.complete(prompt)
    for start in range(0, 10 * BLOCK, BLOCK):
        altered = testbed.reference.complete(prompt[:start] + testbed.tokens(BLOCK) + prompt[start + BLOCK :])
        with pytest.raises(AssertionError):
            assert_same_output(altered, expected)


@connector_and_tier
def test_growing_chats_survive_an_engine_restart(testbed: VllmTestbed, engine: VllmServer) -> None:
    chats: list[list[int]] = [[] for _ in range(8)]
    for turn_tokens in (70, 130, 190):
        for chat in chats:
            chat.extend(testbed.tokens(turn_tokens))
            chat.extend(testbed.verify(engine, chat, max_tokens=4).token_ids)
    engine.wait_idle()

    engine.stop()
    engine.start()
    engine.wait_ready()

    hits = testbed.counter("hits")
    for chat in chats:
        assert testbed.verify(engine, chat + testbed.tokens(50)).cached_tokens == len(chat) // BLOCK * BLOCK
    assert testbed.counter("hits") - hits == sum(len(chat) // BLOCK for chat in chats)


def test_two_engines_share_a_prefix_through_different_gateways(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    # Other tests clear the namespace on the first gateway, and there is no cluster to pass that on.
    first, second = testbed.cluster.gateways
    second.dataplane.stop()
    for generations in first.directory.glob("namespace_generations"):
        shutil.copy(generations, second.directory)
    second.start()
    testbed.cluster.wait_active()

    shutil.copytree(testbed.directory / "llama", testbed.directory / "same-weights")
    prefix = testbed.stored_prompt(engine, blocks=6)
    prompt = prefix + testbed.tokens(3 * BLOCK)
    with testbed.connector_server(
        "peer", model="same-weights", gateway=1, num_gpu_blocks_override=64
    ) as peer:
        assert testbed.verify(peer.wait_ready(), prompt).cached_tokens == 6 * BLOCK
        peer.wait_idle()
        assert peer.metric("akv_load_bytes_total") == 6 * BLOCK_BYTES
        assert peer.metric("akv_store_bytes_total") == 3 * BLOCK_BYTES
        assert testbed.verify(engine, prompt).cached_tokens == 9 * BLOCK


@connector_and_tier
def test_chat_stays_on_one_card(testbed: VllmTestbed, engine: VllmServer) -> None:
    chat = testbed.tokens(8 * BLOCK + 5)
    with testbed.stores_on_one_card(14):
        for _ in range(6):
            chat += testbed.tokens(BLOCK)
            testbed.verify(engine, chat)


def test_generated_blocks_are_stored(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.tokens(BLOCK)
    answer = testbed.verify(engine, prompt, max_tokens=3 * BLOCK).token_ids
    testbed.evict(engine)
    # The last generated token has no KV, so its block is incomplete.
    assert testbed.verify(engine, prompt + answer + testbed.tokens(5)).cached_tokens == 3 * BLOCK


def test_chunked_prefill_is_restored_and_counted_in_metrics(testbed: VllmTestbed, engine: VllmServer) -> None:
    expected = {
        "akv_lookup_blocks_total": 60,
        "akv_hit_blocks_total": 30,
        "akv_store_bytes_total": 30 * BLOCK_BYTES,
        "akv_load_bytes_total": 30 * BLOCK_BYTES,
        "akv_load_seconds_count": 10,
        "akv_load_failed_blocks_total": 0,
        "akv_store_failed_blocks_total": 0,
    }
    before = {name: engine.metric(name) for name in expected}
    prompt = testbed.stored_prompt(engine, blocks=30)  # Five steps of 200 tokens, which end inside blocks.
    assert testbed.verify(engine, prompt).cached_tokens == 30 * BLOCK
    engine.wait_idle()
    assert {name: engine.metric(name) - before[name] for name in expected} == expected


def test_load_continues_a_local_hit(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt = testbed.stored_prompt(engine)
    testbed.verify(engine, prompt[: 4 * BLOCK + 1])
    hits = testbed.counter("hits")
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK
    assert testbed.counter("hits") - hits == 6


@pytest.mark.parametrize(
    ("length", "cached"),
    [(1, 0), (BLOCK - 1, 0), (BLOCK, BLOCK - 1), (BLOCK + 1, BLOCK), (8 * BLOCK, 8 * BLOCK - 1)],
)
def test_fully_cached_prompt(testbed: VllmTestbed, engine: VllmServer, length: int, cached: int) -> None:
    prompt = testbed.stored_prompt(engine)[:length]
    assert testbed.verify(engine, prompt).cached_tokens == cached
    assert testbed.verify(engine, prompt).cached_tokens == cached


def test_concurrent_requests_store_a_shared_prefix_once(testbed: VllmTestbed, engine: VllmServer) -> None:
    prefix, stored = testbed.tokens(10 * BLOCK), engine.metric("akv_store_bytes_total")
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda token: testbed.verify(engine, [*prefix, token]), range(6)))
    engine.wait_idle()
    assert engine.metric("akv_store_bytes_total") - stored == 10 * BLOCK_BYTES


def test_preemption_while_stores_are_slow(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompts = [testbed.tokens(5 * BLOCK + 28) for _ in range(6)]  # They fit until they generate a few tokens.
    preemptions = engine.metric("num_preemptions_total")
    with testbed.card_fault("store delay ms=100"), ThreadPoolExecutor(len(prompts)) as pool:
        answers = list(pool.map(lambda prompt: testbed.verify(engine, prompt, 5 * BLOCK).token_ids, prompts))
    assert engine.metric("num_preemptions_total") > preemptions
    testbed.evict(engine)
    for prompt, answer in zip(prompts, answers, strict=True):
        assert testbed.verify(engine, prompt + answer).cached_tokens == 10 * BLOCK


def test_blocks_are_not_reused_until_they_are_stored(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompts = [testbed.tokens(30 * BLOCK + 5) for _ in range(2)]  # The second needs the blocks of the first.
    with testbed.card_fault("store delay ms=200"):
        for prompt in prompts:
            engine.complete(prompt, max_tokens=1)
    testbed.evict(engine)
    for prompt in prompts:
        assert testbed.verify(engine, prompt).cached_tokens == 30 * BLOCK


def test_transfers_leak_no_memory_or_descriptors(testbed: VllmTestbed, engine: VllmServer) -> None:
    def usage_after_transfers(rounds: int) -> tuple[int, int]:
        for _ in range(rounds):
            prompt = testbed.tokens(30 * BLOCK + 1)
            engine.complete(prompt, max_tokens=1)
            testbed.evict(engine)
            assert engine.complete(prompt, max_tokens=1).cached_tokens == 30 * BLOCK
        children = psutil.Process(engine.pid).children(recursive=True)
        return sum(child.memory_info().rss for child in children), sum(child.num_fds() for child in children)

    memory_before, descriptors_before = usage_after_transfers(10)
    memory_after, descriptors_after = usage_after_transfers(40)  # 37 MiB in each direction.
    assert memory_after - memory_before < 16 << 20
    assert descriptors_after <= descriptors_before
