"""`AkvL2Adapter` below LMCache's real storage manager. The driver verifies every retrieved byte."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from xmlrpc.client import Fault

import pytest
from akv_client._protocol import wire

from akvcli.local.process import wait_until
from bench.vllm.ports import HOST, server_port
from tests.support.engine_process import EngineProcess
from tests.support.engine_testbed import TIMEOUTS, EngineTestbed, assert_no_exception
from tests.support.gateway_proxy import GatewayProxy

CHUNK_BYTES = 16 << 10
PLUGIN = {"type": "plugin", "module_path": "akv_client.lmcache", "class_name": "AkvL2Adapter"}
OPTIONS = {"model_id": "v1", "lora": "none", **TIMEOUTS}
# Two ranks, each with full attention, a sliding window of two chunks and a recurrent state.
HYBRID = {"world_size": 2, "group": None, "windows": (-1, 2, 1)}


class Lmcache(EngineProcess):
    """A client of `tests.support.lmcache_driver`. `fields` are those of its `Request`."""

    def open(self, shared_pool: bool = True, **options: object) -> None:
        self.wait_ready().rpc.open({**PLUGIN, "adapter_params": OPTIONS | options}, shared_pool)
        self.wait_connected()

    def status(self, name: str) -> Any:
        return self.rpc.status()[name]

    def wait_connected(self) -> None:
        wait_until(lambda: self.status("gateway_connected"), "the adapter to connect")

    def evict(self) -> None:
        """Wait for the stores, empty L1, and require that no lock or allocation is left."""
        wait_until(lambda: not self.status("read_locked_count"), "all read locks to be released")
        self.rpc.clear_l1(False)
        wait_until(lambda: not self.status("memory_used_bytes"), "all L1 memory to be freed")

    def retrieve(self, tokens: list[int], **fields: object) -> int:
        """Return the number of hits, which must be the same prefix on all ranks."""
        first, *others = self.rpc.retrieve({"tokens": tokens, **fields})
        assert all(row == list(range(len(first))) for row in (first, *others))
        return len(first)

    def serve(self, tokens: list[int], **fields: object) -> Any:
        """Retrieve a prompt, store the chunks that were missing, and return the number of hits."""
        hits = self.retrieve(tokens, **fields)
        self.rpc.store({"tokens": tokens, "start": hits, **fields})
        self.evict()
        return hits


@pytest.fixture(scope="module")
def driver(testbed: EngineTestbed) -> Iterator[Lmcache]:
    with Lmcache(testbed, "lmcache", "tests.support.lmcache_driver") as process:
        yield process


@pytest.fixture
def cache(testbed: EngineTestbed, driver: Lmcache) -> Iterator[Lmcache]:
    """A new storage manager. After the test it must hold no lock or memory, and cache again."""
    driver.open()
    log_length = len(driver.read_log())
    yield driver
    testbed.recover()
    driver.wait_connected()
    prompt = testbed.tokens(3)
    wait_until(lambda: driver.serve(prompt) == 3, "LMCache to use akv")
    assert_no_exception(driver.read_log()[log_length:])


@pytest.fixture
def prompt(testbed: EngineTestbed, cache: Lmcache) -> list[int]:
    """Ten chunks that are on a card and not in L1."""
    tokens = testbed.tokens(10)
    assert cache.serve(tokens) == 0
    return tokens


def test_chats_stored_in_mixed_batches_survive_a_restart(testbed: EngineTestbed, cache: Lmcache) -> None:
    chats = [testbed.tokens(8) for _ in range(12)]
    for _ in range(4):
        chats = [chat + testbed.tokens(2) for chat in chats]
        cache.rpc.store(*({"tokens": chat, "start": cache.retrieve(chat)} for chat in chats))
        cache.evict()
    cache.kill()
    cache.start()
    cache.open()
    assert [cache.retrieve(chat) for chat in chats] == [16] * 12

    # The chats are spread over the cards, and each is whole on one of them.
    max(testbed.cluster.cards, key=lambda card: card.stats()["keys"]).kill()
    wait_until(lambda: {cache.retrieve(chat) for chat in chats} == {0, 16}, "only whole chats to be lost")


def test_generated_chunks_that_no_lookup_announced_are_restored(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int]
) -> None:
    chat = prompt + testbed.tokens(5)
    cache.rpc.store({"tokens": chat, "start": 10})
    cache.evict()
    assert cache.retrieve(chat) == 15


@pytest.mark.parametrize(("shared_pool", "direct", "staged"), [(True, 15, 0), (False, 0, 15)])
def test_shared_pool_needs_no_copy(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int], shared_pool: bool, direct: int, staged: int
) -> None:
    cache.open(shared_pool)
    assert cache.serve(prompt + testbed.tokens(5)) == 10
    assert [cache.status(f"{path}_values") for path in ("direct", "staged", "inline")] == [direct, staged, 0]
    assert (cache.status("load_bytes"), cache.status("store_bytes")) == (10 * CHUNK_BYTES, 5 * CHUNK_BYTES)


def test_chunks_are_copied_through_the_port(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens, port = testbed.tokens(10), server_port()
    testbed.cluster.add_gateway(bind_address=HOST, port=port)
    testbed.cluster.wait_active()
    cache.open(port=port)
    assert [cache.serve(tokens), cache.serve(tokens)] == [0, 10]
    assert [cache.status(f"{path}_values") for path in ("direct", "staged", "inline")] == [0, 0, 20]
    assert 'gateway connected, transfers are copied; use "socket"' in cache.read_log()


def test_keys_cover_everything_that_changes_a_chunk(cache: Lmcache, prompt: list[int]) -> None:
    # All chunks have the same size, so only the key can tell them apart.
    variants: list[dict[str, object]] = [
        {"salt": "alice"},
        {"salt": "bob"},
        {"model": "other"},
        {"group": 1},
        {"dtype": "bfloat16"},
        {"shape": (4, 2, 16, 64)},
        {"world_size": 2, "rank": 0},
        {"world_size": 2, "rank": 1},
        {"world_size": 2, "rank": 1, "shape": (2, 2, 16, 128)},  # Split by layers instead of by heads.
    ]
    for hits in (0, 10):
        for fields in variants:
            assert cache.serve(prompt, **fields) == hits, fields
    cache.open(model_id="v2")
    assert cache.retrieve(prompt) == 0


def test_keys_cover_the_small_files_of_a_local_model(
    cache: Lmcache, prompt: list[int], tmp_path: Path
) -> None:
    for file, hits in [("config.json", 0), ("README.md", 10), ("preprocessor_config.json", 0)]:
        (tmp_path / file).write_text("{}")
        cache.open()
        assert cache.serve(prompt, model=str(tmp_path)) == hits
        digest = cache.status("fingerprints")[str(tmp_path)]["files"]
        assert f"files={digest}" in cache.read_log()


def test_gateway_learns_the_misses_and_the_fingerprint(testbed: EngineTestbed, cache: Lmcache) -> None:
    cache.open(namespace="announced")
    tokens = testbed.tokens(10)
    with testbed.expect_misses(lookup=10):
        assert [cache.serve(tokens[:4]), cache.serve(tokens)] == [0, 4]
    [announced] = testbed.announcements("announced")
    assert f"weights={cache.status('fingerprints')[announced.model]['weights']}" in announced.parts


def test_prefix_needs_every_rank(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens = testbed.tokens(10)
    cache.serve(tokens, world_size=2, rank=0)
    cache.serve(tokens[:4], world_size=2, rank=1)
    assert cache.retrieve(tokens, world_size=2) == 4
    assert cache.status("hit_blocks") == 14
    cache.evict()  # The six chunks that were found but not loaded left nothing behind.


def test_hit_ends_where_every_object_group_has_its_window(testbed: EngineTestbed, cache: Lmcache) -> None:
    request = {"tokens": testbed.tokens(10), **HYBRID}
    assert cache.rpc.retrieve(request) == [[]] * 6
    cache.rpc.store(
        request | {"group": 0},
        request | {"group": 1, "chunks": [2, 3, 5, 6, 9]},
        request | {"group": 2, "chunks": [3, 9]},
        request | {"group": 2, "chunks": [6], "rank": 0},
    )
    cache.evict()
    assert cache.status("trailing_chunks") == 2 * 5 + 2 * 2 + 1  # Cards evict these on their own.
    assert cache.rpc.retrieve(request) == [[0, 1, 2, 3]] * 2 + [[2, 3]] * 2 + [[3]] * 2
    cache.rpc.store(request | {"group": 2, "chunks": [6], "rank": 1})
    cache.evict()
    assert cache.rpc.retrieve(request) == [[*range(7)]] * 2 + [[5, 6]] * 2 + [[6]] * 2


def test_ranks_and_object_groups_of_a_chat_are_on_one_card(testbed: EngineTestbed, cache: Lmcache) -> None:
    chats: list[list[int]] = [[] for _ in range(12)]
    for start in (0, 4, 8):
        for chat in chats:
            chat.extend(testbed.tokens(4))
            cache.rpc.retrieve({"tokens": chat, **HYBRID})
        for group, first in ((2, 3), (1, 2), (0, 0)):  # The sparse groups cannot rely on the full one.
            cache.rpc.store(
                *({"tokens": chat, **HYBRID, "group": group, "start": start + first} for chat in chats)
            )
        cache.evict()

    def hits() -> set[int]:
        return {len(cache.rpc.retrieve({"tokens": chat, **HYBRID})[0]) for chat in chats}

    assert hits() == {12}
    cache.evict()
    max(testbed.cluster.cards, key=lambda card: card.stats()["keys"]).kill()
    assert hits() == {0, 12}


def test_mla_chunks_are_written_once(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens, puts = testbed.tokens(10), testbed.counter("puts")
    for _ in range(4):  # LMCache gives all ranks the same key, and lets one rank per server write it.
        cache.rpc.store({"tokens": tokens})
        cache.evict()
    assert cache.retrieve(tokens, readers=4) == 10
    assert testbed.counter("puts") - puts == 10


@pytest.mark.parametrize("fault", ["error", "error after=4", "corrupt after=4 count=1"])
def test_failed_retrieve_is_not_reported_as_done(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int], fault: str
) -> None:
    cache.open()  # A new pool, in which the right bytes cannot be left over.
    with testbed.card_fault(f"retrieve {fault}"), testbed.expect_misses() as misses:
        hits = cache.retrieve(prompt)
        misses["load_failed"] = 10 - hits
    assert cache.status("hit_blocks") == 10
    assert cache.status("load_failed_blocks") == 10 - hits > 0


def test_failed_store_releases_its_chunks(testbed: EngineTestbed, cache: Lmcache) -> None:
    with testbed.card_fault("store error"):
        cache.serve(testbed.tokens(10))
    assert cache.status("store_failed_blocks") == 10


def test_chunks_may_be_stored_out_of_order(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens = testbed.tokens(6)
    for chunks in ([5, 4], [1, 3], [2, 0]):
        assert cache.retrieve(tokens) == 0
        cache.rpc.store({"tokens": tokens, "chunks": chunks})
        cache.evict()
    assert cache.retrieve(tokens) == 6
    assert cache.status("load_queue_seconds_count") == 1


def test_stores_that_fill_l1_lose_a_suffix(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens = testbed.tokens(40)
    shape = (2, 4, 1024, 64)  # L1 holds 64 such chunks.
    assert cache.retrieve(tokens, shape=shape) == 0

    def dropped_for_a_request() -> Any:
        cache.retrieve(testbed.tokens(1), shape=shape)
        return cache.status("store_dropped_blocks")

    with testbed.card_fault("store delay ms=1000"):
        for start in range(0, 40, 4):
            cache.rpc.store({"tokens": tokens[: start + 4], "start": start, "shape": shape})
        wait_until(dropped_for_a_request, "stores to be dropped")
    cache.evict()
    hits = cache.retrieve(tokens, shape=shape)
    assert 0 < hits == 40 - cache.status("store_dropped_blocks") == cache.status("store_bytes") >> 20


def test_restore_from_a_slow_card_is_declined(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens = testbed.tokens(30)
    shape = (2, 4, 1024, 64)
    assert cache.serve(tokens, shape=shape) == 0
    cache.open(io_timeout=2, always_load=False)
    with testbed.card_fault("retrieve delay ms=1000"), testbed.expect_misses() as misses:
        hits = cache.retrieve(tokens, shape=shape)
        misses["load_declined"] = 30 - hits
    assert hits < 30
    assert (cache.status("declined_loads"), cache.status("load_failed_blocks")) == (1, 0)


@pytest.mark.parametrize("victim", ["card", "gateway"])
def test_killed_during_a_prefetch(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int], victim: str
) -> None:
    with testbed.card_fault("retrieve hang"), ThreadPoolExecutor() as pool:
        hits = pool.submit(cache.retrieve, prompt)
        card = testbed.wait_for_fault()
        (card if victim == "card" else testbed.cluster.gateway.dataplane).kill()
        assert hits.result() == 0
    assert cache.serve(prompt) == 0
    assert cache.status("is_healthy")


def test_late_read_cannot_overwrite_other_chunks(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int]
) -> None:
    other = testbed.tokens(20)
    with testbed.card_fault("retrieve delay ms=3000"), ThreadPoolExecutor() as pool:
        hits = pool.submit(cache.retrieve, prompt)
        testbed.wait_for_fault()
        testbed.cluster.gateway.dataplane.suspend()
        assert hits.result() == 0
    assert (cache.status("total_object_count"), cache.status("memory_used_bytes")) == (0, 10 * CHUNK_BYTES)
    cache.rpc.store({"tokens": other})

    testbed.cluster.gateway.dataplane.resume()
    wait_until(lambda: cache.status("memory_used_bytes") == 20 * CHUNK_BYTES, "the abandoned load to end")
    assert cache.retrieve(other) == 20


def test_chunks_that_are_never_released_cost_only_their_own_memory(
    testbed: EngineTestbed, cache: Lmcache, short_path: Path
) -> None:
    tokens = testbed.tokens(20)
    shape = (2, 4, 1024, 64)  # 1 MiB, so that the load takes several batches.
    assert cache.serve(tokens, shape=shape) == 0
    with GatewayProxy(short_path / "proxy.sock", testbed.cluster.gateway.socket) as proxy:
        with proxy.open_fence():
            cache.open(socket=str(proxy.path))
            proxy.lose_session_at(wire.GET)
            assert cache.retrieve(tokens, shape=shape) == 0
            held = cache.status("memory_used_bytes")
            assert 0 < held < 20 << 20
            cache.wait_connected()
            assert cache.retrieve(tokens, shape=shape) == 20
            cache.rpc.reset()
            assert cache.status("memory_used_bytes") == held
        cache.evict()
        cache.open()


def test_late_write_cannot_store_other_chunks(testbed: EngineTestbed, cache: Lmcache) -> None:
    tokens, other = testbed.tokens(10), testbed.tokens(10)
    cache.open(io_timeout=60)
    testbed.cluster.gateway.dataplane.suspend()
    cache.rpc.store({"tokens": tokens})
    cache.rpc.clear_l1(True)  # Frees locked chunks, as eviction does once their locks have expired.
    cache.rpc.store({"tokens": other})
    testbed.cluster.gateway.dataplane.resume()
    cache.evict()
    assert (cache.retrieve(tokens), cache.retrieve(other)) == (10, 10)


def test_engine_reset_spares_other_servers_and_serves_no_old_chunk(cache: Lmcache, prompt: list[int]) -> None:
    cache.rpc.reset()
    assert [cache.serve(prompt), cache.serve(prompt)] == [0, 10]  # The weights may have changed.
    cache.open()
    assert cache.retrieve(prompt) == 10


def test_clear_makes_a_server_share_chunks_again(cache: Lmcache, prompt: list[int]) -> None:
    cache.rpc.reset()
    cache.rpc.clear()
    assert cache.serve(prompt) == 0
    cache.open()
    assert cache.retrieve(prompt) == 10


@pytest.mark.parametrize("command", ["clear", "reset"])
def test_clear_covers_queued_stores(testbed: EngineTestbed, cache: Lmcache, command: str) -> None:
    prompts = [testbed.tokens(10) for _ in range(3)]
    with testbed.card_fault("store delay ms=20"):
        for tokens in prompts:
            cache.rpc.store({"tokens": tokens})
        getattr(cache.rpc, command)()
    assert cache.status("total_object_count") == 0
    assert [cache.retrieve(tokens) for tokens in prompts] == [0] * 3


def test_clear_while_the_gateway_is_down(testbed: EngineTestbed, cache: Lmcache, prompt: list[int]) -> None:
    testbed.cluster.gateway.dataplane.kill()
    cache.rpc.clear()
    testbed.recover()
    cache.wait_connected()
    assert cache.retrieve(prompt) == 0


@pytest.mark.parametrize("missing", ["model_id", "lora"])
def test_option_is_required(driver: Lmcache, missing: str) -> None:
    options = {name: value for name, value in OPTIONS.items() if name != missing}
    with pytest.raises(Fault, match=missing):
        driver.wait_ready().rpc.open({**PLUGIN, "adapter_params": options}, False)


def test_server_loads_the_plugin_and_clears_it(
    testbed: EngineTestbed, cache: Lmcache, prompt: list[int]
) -> None:
    port = server_port()
    flags = [
        *("--l1-size-gb=0.0625", "--eviction-policy=LRU", "--no-l1-use-lazy", f"--shm-name=akv{port}"),
        *("--l2-adapter", json.dumps({**PLUGIN, "adapter_params": OPTIONS})),
        *(f"--host={HOST}", f"--port={port}", f"--http-host={HOST}", "--http-port"),
    ]
    with EngineProcess(testbed, "server", "lmcache.cli.main", "server", *flags) as server:
        server.wait_ready()
        assert "transfers are direct" in server.read_log()
        assert json.loads(server.call("GET", "/status"))["storage_manager"]["l2_adapters"][0]["sessions"] == 1
        assert cache.serve(prompt) == 10
        server.call("POST", "/cache/clear")
        assert cache.serve(prompt) == 0
