"""Chunks of several blocks, as with the default options, alone and behind vLLM's CPU tier."""

from collections.abc import Iterator

import pytest

from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_overflow import verify_overflowing_chats
from tests.support.vllm_requests import check_hostile_client
from tests.support.vllm_testbed import BLOCK, CHUNK, VllmTestbed, reset_device

# A position inside the second chunk, at which every model has the end of a block.
INSIDE = CHUNK + 2 * BLOCK


def start_server(testbed: VllmTestbed, model: str, *, has_tier: bool) -> Iterator[VllmServer]:
    name = f"chunks-{model}{'-tier' if has_tier else ''}"
    with testbed.connector_server(name, model, has_tier=has_tier) as server:
        testbed.reference(model)
        yield server.wait_ready()
        assert_no_exception(server.read_log())


@pytest.fixture(scope="module", params=["llama", "gemma3"])
def server(testbed: VllmTestbed, request: pytest.FixtureRequest) -> Iterator[VllmServer]:
    yield from start_server(testbed, request.param, has_tier=False)


@pytest.fixture(scope="module")
def tiered(testbed: VllmTestbed) -> Iterator[VllmServer]:
    """A recurrent model. tests/engines/emulated runs the same tier with the other layouts."""
    yield from start_server(testbed, "qwen3_next", has_tier=True)


def test_hostile_client_changes_no_output(testbed: VllmTestbed, server: VllmServer) -> None:
    check_hostile_client(testbed, server)


def loaded_bytes(server: VllmServer) -> tuple[float, float]:
    """Return the bytes that have come from the CPU tier, and those from the cards."""
    server.wait_idle()
    return server.metric("kv_offload_load_bytes_total"), server.metric("akv_load_bytes_total")


def test_chat_is_restored_in_whole_chunks(testbed: VllmTestbed, server: VllmServer) -> None:
    chat: list[int] = []
    for length in (CHUNK - 20, CHUNK + 1, 2 * CHUNK - 20, 2 * CHUNK + BLOCK, 3 * CHUNK + 5, 3 * CHUNK + 99):
        stored = len(chat) // CHUNK * CHUNK
        chat += testbed.tokens(length - len(chat))
        assert testbed.verify(server, chat).cached_tokens == stored
        testbed.evict(server)


def test_restore_continues_a_local_hit_that_ends_inside_a_chunk(
    testbed: VllmTestbed, server: VllmServer
) -> None:
    prompt = testbed.stored_prompt(server, blocks=3 * CHUNK // BLOCK)
    testbed.verify(server, prompt[: INSIDE + 1])
    local = server.metric("prefix_cache_hits_total")
    assert testbed.verify(server, prompt).cached_tokens == 3 * CHUNK
    assert server.metric("prefix_cache_hits_total") - local == INSIDE


@pytest.mark.no_memory_tier
def test_failed_load_is_recomputed(testbed: VllmTestbed, server: VllmServer) -> None:
    prompt = testbed.stored_prompt(server, blocks=3 * CHUNK // BLOCK)
    failures = server.metric("akv_load_failed_blocks_total")
    with testbed.card_fault("retrieve corrupt after=1 count=1"):
        testbed.verify(server, prompt)
    assert server.metric("akv_load_failed_blocks_total") > failures
    testbed.evict(server)
    assert testbed.verify(server, prompt).cached_tokens == 3 * CHUNK


def test_full_device(testbed: VllmTestbed, server: VllmServer) -> None:
    verify_overflowing_chats(testbed, [server], testbed.reference_for(server), chats=24)


@pytest.mark.no_memory_tier
def test_chat_that_the_tier_serves_is_still_stored(testbed: VllmTestbed, tiered: VllmServer) -> None:
    chat = testbed.tokens(INSIDE + 5)
    with testbed.card_fault("store error"):
        testbed.verify(tiered, chat)
        testbed.wait_for_fault()
        reset_device(tiered)
    chat += testbed.tokens(3 * CHUNK - INSIDE)
    _, from_cards = loaded_bytes(tiered)
    assert testbed.verify(tiered, chat).cached_tokens == INSIDE
    assert loaded_bytes(tiered)[1] == from_cards
    testbed.evict(tiered)
    assert testbed.verify(tiered, chat).cached_tokens == 3 * CHUNK


def test_longest_hit_wins(testbed: VllmTestbed, tiered: VllmServer) -> None:
    prompt = testbed.stored_prompt(tiered, blocks=3 * CHUNK // BLOCK)
    testbed.verify(tiered, prompt[: INSIDE + 5])
    reset_device(tiered)
    assert testbed.verify(tiered, prompt).cached_tokens == 3 * CHUNK

    prompt += testbed.tokens(2 * BLOCK)
    testbed.verify(tiered, prompt)
    reset_device(tiered)
    from_tier, from_cards = loaded_bytes(tiered)
    assert testbed.verify(tiered, prompt).cached_tokens == 3 * CHUNK + 2 * BLOCK
    assert loaded_bytes(tiered)[0] > from_tier
    assert loaded_bytes(tiered)[1] == from_cards > 0


@pytest.mark.no_memory_tier
def test_failed_load_behind_the_tier_is_recomputed(testbed: VllmTestbed, tiered: VllmServer) -> None:
    prompt = testbed.stored_prompt(tiered, blocks=3 * CHUNK // BLOCK)
    testbed.verify(tiered, prompt[: INSIDE + 5])
    reset_device(tiered)
    failures = tiered.metric("akv_load_failed_blocks_total")
    with testbed.card_fault("retrieve error"):
        testbed.verify(tiered, prompt)
    assert tiered.metric("akv_load_failed_blocks_total") > failures
    testbed.evict(tiered)
    testbed.verify(tiered, prompt)
