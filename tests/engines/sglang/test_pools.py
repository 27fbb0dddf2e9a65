"""`AkvStorage` with real host pools but no server, which makes it cheap to vary layouts and settings."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from xmlrpc.client import Fault

import pytest
from akv_client._protocol import wire

from akv.cli.local.process import wait_until
from bench.vllm.ports import HOST, server_port
from tests.support.engine_log import LogMark
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.gateway_proxy import GatewayProxy
from tests.support.sglang_backend import Backend

pytestmark = pytest.mark.usefixtures("steady_memory")

ALL_PAGES = {"hit_policy": "all_pages"}
STATE = {"hit_policy": "trailing_pages", "keys": [""]}
WINDOW = {"hit_policy": "trailing_pages", "keys": [""] * 2}
BLOCKS = {"hit_policy": "block_groups", "block_pages": 2, "group_pages": 1}


def forward_hook(factory: str, **config: object) -> str:
    hook = {"target_modules": ["model.layers.0"], "hook_factory": factory, "config": config}
    return f"--forward-hooks={json.dumps([hook])}"


@pytest.fixture(scope="module")
def backend(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[Backend]:
    with Backend(testbed, fork_server, models / "llama") as process:
        yield process.wait_ready()


@pytest.fixture
def keys(testbed: EngineTestbed) -> list[str]:
    return [testbed.random.randbytes(32).hex() for _ in range(3)]


@pytest.mark.parametrize(
    ("pool", "settings", "direct", "staged"),
    [
        ("kv", {"layout": "page_first"}, 12, 0),
        ("kv", {"layout": "page_first_direct"}, 12, 0),
        ("kv", {"layout": "page_head"}, 12, 0),
        ("kv", {"layout": "layer_first"}, 0, 6),
        ("kv", {"allocator": "default"}, 0, 12),
        ("kv", {"flags": ["--hicache-storage-prefetch-policy=wait_complete"]}, 12, 0),
        ("swa", {}, 12, 0),
        ("mamba", {}, 12, 0),
        ("mamba", {"allocator": "default"}, 0, 12),
        ("indexer", {}, 0, 6),
        ("draft", {}, 0, 12),
        ("deepseek_v4_c128", {"layout": "logical"}, 0, 6),
    ],
)
def test_pages_are_restored_into_other_slots(
    testbed: EngineTestbed,
    backend: Backend,
    keys: list[str],
    pool: str,
    settings: dict[str, Any],
    direct: int,
    staged: int,
) -> None:
    assert round_trip(testbed, backend, keys, pool, settings) == [direct, staged, 0]


def round_trip(
    testbed: EngineTestbed, backend: Backend, keys: list[str], pool: str, settings: dict[str, Any]
) -> list[int]:
    """Restore three pages in a new pool. Return the numbers of direct, staged and inline values."""
    before = {name: backend.rpc.counter(name) for name in ("direct_values", "staged_values", "inline_values")}
    backend.open(pools={pool: {}}, **settings)
    # A value that finds no page in the tier is sent a second time.
    testbed.wait_for_memory_tier(testbed.cluster.gateways[-1 if "port" in settings else 0])
    stored = backend.rpc.checksums(pool)[:3]
    assert backend.rpc.store(keys, [0, 1, 2], pool) == [True] * 3

    backend.open(pools={pool: {}}, **settings)
    expected = backend.rpc.checksums(pool)
    expected[6], expected[1], expected[4] = stored
    assert backend.rpc.load(keys, [6, 1, 4], pool) == [True] * 3
    assert backend.rpc.checksums(pool) == expected
    return [backend.rpc.counter(name) - count for name, count in before.items()]


def test_pages_are_copied_through_the_port(testbed: EngineTestbed, backend: Backend, keys: list[str]) -> None:
    port = server_port()
    testbed.cluster.add_gateway(bind_address=HOST, port=port)
    testbed.cluster.wait_active()
    for pool in ("kv", "mamba"):
        log = LogMark(backend)
        assert round_trip(testbed, backend, keys, pool, {"port": port}) == [0, 0, 12]
        assert f'gateway connected, {pool} transfers are copied; use "socket"' in log.read()


@pytest.mark.parametrize(
    ("policies", "stored", "restorable"),
    [
        ({"indexer": ALL_PAGES}, {"indexer": [0, 1, 3]}, [1, 2]),
        ({"mamba": STATE}, {"mamba": [1, 4, 7]}, [2, 5]),
        ({"mamba": STATE}, {"mamba": []}, []),
        ({"swa": WINDOW}, {"swa": [0, 2, 3, 4, 6]}, [1, 4, 5]),
        ({"swa": WINDOW, "mamba": STATE}, {"swa": [0, 1, 4, 5], "mamba": [1, 3, 4]}, [2]),
        ({"deepseek_v4_c128": BLOCKS}, {"deepseek_v4_c128": [1, 3, 7]}, [2, 4]),
        ({"deepseek_v4_c128": BLOCKS}, {"deepseek_v4_c128": [1, 5]}, [2]),
    ],
)
@pytest.mark.parametrize("layout", ["page_first", "logical"])
def test_hit_needs_the_pages_of_every_pool(
    testbed: EngineTestbed,
    backend: Backend,
    policies: dict[str, object],
    stored: dict[str, list[int]],
    restorable: list[int],
    layout: str,
) -> None:
    keys = [testbed.random.randbytes(32).hex() for _ in range(8)]
    backend.open(layout=layout, pools={pool: {} for pool in policies})
    for pool, pages in (stored | {"kv": list(range(7))}).items():
        assert all(backend.rpc.store([keys[page] for page in pages], pages, pool, keys[: -len(pages)]))
    result = backend.rpc.restorable(keys, policies)
    assert result["restorable_prefix_pages"] == restorable
    assert result["kv_hit_pages"] == max(restorable, default=0)
    assert result["extra_pool_hit_pages"]["kv"] == 7  # Tells SGLang where to store the missing window.


@pytest.mark.gate
def test_keys_tell_pools_and_their_ranks_apart(backend: Backend, keys: list[str]) -> None:
    # The pages of the first three pools have the same size, and so do all the states.
    pools: dict[str, object] = {"kv": {}, "swa": {}, "draft": {}, "mamba": {}, "indexer": {}}
    for tp_rank in (0, 1):
        backend.open(rank={"is_mla_model": True, "tp_rank": tp_rank}, pools=pools)
        for pool in pools:
            # Of an MLA model's other pools, only the indexer is the same on all ranks.
            assert backend.rpc.load(keys, [0, 1, 2], pool) == [pool == "indexer" and tp_rank == 1] * 3
            assert backend.rpc.store(keys, [0, 1, 2], pool) == [True] * 3
    backend.open(rank={"is_mla_model": True}, pools={"mamba": {"dtype": "bfloat16"}})
    assert backend.rpc.load(keys, [0, 1, 2], "mamba") == [False] * 3


def test_ranks_and_pools_of_a_chat_are_on_one_card(testbed: EngineTestbed, backend: Backend) -> None:
    keys = [testbed.random.randbytes(32).hex() for _ in range(8)]
    ranks = [{"tp_rank": tp_rank, "pp_rank": pp_rank} for tp_rank in (0, 1) for pp_rank in (0, 1)]
    with testbed.stores_on_one_card(len(ranks) * 2 * (2 + 4 + 4 + 8)):
        for start in (0, 4):
            for rank in ranks:
                backend.open(rank=rank, pools={"swa": {}, "mamba": {}, "indexer": {}})
                for pool, count in {"mamba": 1, "swa": 2, "indexer": 4, "kv": 4}.items():  # SGLang's order.
                    first = start + 4 - count
                    assert all(
                        backend.rpc.store(keys[first : start + 4], [*range(count)], pool, keys[:first])
                    )


@pytest.mark.gate
def test_keys_cover_everything_that_changes_a_page(backend: Backend, keys: list[str]) -> None:
    # All pages have the same size and storage type, so only the key can tell them apart.
    variants: list[dict[str, Any]] = [
        {},
        {"layout": "page_first_direct"},
        {"layout": "page_head"},
        {"layout": "layer_first"},
        {"rank": {"tp_rank": 1}},
        {"rank": {"tp_size": 4}},
        {"rank": {"pp_rank": 1}},
        {"rank": {"attn_cp_rank": 1}},
        {"flags": ["--dtype=bfloat16"]},
        {"flags": ["--kv-cache-dtype=bfloat16"]},
        {"flags": ['--json-model-override-args={"rms_norm_eps": 0.1}']},
        {"flags": ["--mamba-cache-philox-rounds=3"]},
        {"flags": [forward_hook("json:loads", scale=1)]},
        {"flags": [forward_hook("json:loads", scale=2)]},
        {"flags": ["--linear-attn-backend=flashinfer"]},
        {"model_id": "named"},
    ]
    for settings in variants:
        backend.open(**settings)
        assert backend.rpc.look_up(keys) == 0, settings
        assert backend.rpc.store(keys, [0, 1, 2]) == [True] * 3


@pytest.mark.parametrize(
    ("flags", "part"),
    [
        (["--model-path={}"], "files"),
        (["--tokenizer-path={}"], "files"),
        (["--quantization-param-path={}/settings.json"], "quantization"),
        (["--speculative-algorithm=STANDALONE", "--speculative-draft-model-path={}"], "draft"),
    ],
)
def test_files_count_by_content_and_the_part_that_differs_is_shown(
    backend: Backend, keys: list[str], models: Path, tmp_path: Path, flags: list[str], part: str
) -> None:
    def open_copy(name: str, settings: str) -> Any:
        directory = shutil.copytree(models / "llama", tmp_path / name, dirs_exist_ok=True)
        (directory / "settings.json").write_text(settings)
        backend.open([flag.format(directory) for flag in flags])
        return backend.rpc.fingerprint()

    original = open_copy("original", "1")
    backend.rpc.store(keys, [0, 1, 2])
    assert open_copy("copy", "1") == original
    assert backend.rpc.look_up(keys) == 3

    log = LogMark(backend)
    edited = open_copy("original", "2")
    assert backend.rpc.look_up(keys) == 0
    assert [name for name in edited if edited[name] != original[name]] == [part]
    assert f"{part}={edited[part]}" in log.read()


def test_forward_hook_counts_by_its_code(backend: Backend, tmp_path: Path) -> None:
    def open_with(scale: int) -> Any:
        (tmp_path / "steering.py").write_text(
            f"def make(config): return lambda _, __, output: output * {scale}"
        )
        backend.open([forward_hook("steering:make")])
        return backend.rpc.fingerprint()["hooks"]

    backend.rpc.import_from(str(tmp_path))
    assert open_with(1) == open_with(1) != open_with(2)


def test_same_model_shares_pages(backend: Backend, keys: list[str], models: Path, tmp_path: Path) -> None:
    backend.open()
    backend.rpc.store(keys[:2], [0, 1])
    backend.open(
        [f"--model-path={shutil.copytree(models / 'llama', tmp_path / 'copy')}"], allocator="default"
    )
    assert backend.rpc.look_up(keys) == 2


def test_pages_are_stored_behind_a_prefix_that_only_sglang_has(backend: Backend, keys: list[str]) -> None:
    backend.open()
    assert backend.rpc.store(keys[1:], [1, 2], "kv", keys[:1]) == [True] * 2
    assert backend.rpc.look_up(keys[1:]) == 2


@pytest.mark.no_memory_tier
def test_restore_from_a_trickling_card_is_given_up(testbed: EngineTestbed, backend: Backend) -> None:
    keys = [testbed.random.randbytes(32).hex() for _ in range(64)]
    backend.open(io_timeout=2)
    assert all(backend.rpc.store(keys, [0] * 64))
    assert backend.rpc.look_up(keys) == 64
    with testbed.card_fault("retrieve delay ms=250"), testbed.expect_misses() as misses:
        arrived = backend.rpc.restore(keys)
        misses["load_failed"] = 2 * (64 - arrived)  # K and V.
    assert arrived <= 12  # It is then `io_timeout` behind the slowest useful pace.


def test_gateway_learns_the_misses(testbed: EngineTestbed, backend: Backend, keys: list[str]) -> None:
    backend.open()
    assert all(backend.rpc.store(keys[:1], [0]))
    with testbed.expect_misses(lookup=2 * 2):  # K and V.
        assert backend.rpc.look_up(keys) == 1
        assert all(backend.rpc.store(keys, [0, 1, 2]))


@pytest.mark.no_memory_tier
@pytest.mark.gate
def test_half_a_page_is_a_miss(testbed: EngineTestbed, backend: Backend, keys: list[str]) -> None:
    backend.open()
    before = backend.rpc.counter("store_bytes")
    with testbed.card_fault("store error"):
        # A failed PUT tries every card. This one takes the marker that places the prompt, and the K.
        testbed.cluster.cards[0].control("fault clear")
        testbed.cluster.cards[0].control("fault store error after=2")
        assert backend.rpc.store(keys[:1], [0]) == [False]
    assert backend.rpc.counter("store_bytes") > before
    assert backend.rpc.look_up(keys[:1]) == 0
    assert backend.rpc.load(keys[:1], [0]) == [False]


# A store starts with the marker that places the prompt.
@pytest.mark.parametrize(
    ("operation", "fault"),
    [("load", "retrieve delay"), ("store", "store delay after=1")],
)
@pytest.mark.no_memory_tier
def test_pages_are_not_reused_while_the_gateway_may_access_them(
    testbed: EngineTestbed, backend: Backend, keys: list[str], operation: str, fault: str
) -> None:
    pools: dict[str, object] = {"kv": {}, "swa": {}, "mamba": {}}
    backend.open(io_timeout=4, pools=pools)
    free = {pool: backend.rpc.allocate_all(False, pool) for pool in pools}
    prompts = {pool: [key] for pool, key in zip(pools, keys, strict=True)}  # One prompt's stores take turns.
    if operation == "load":
        for pool in pools:
            backend.rpc.store(prompts[pool], free[pool][:1], pool)

    def transfer(pool: str, pages: list[int]) -> Any:
        return getattr(backend.rpc, operation)(prompts[pool], pages[:1], pool)

    with ThreadPoolExecutor() as threads:
        results = {}
        for pool in pools:
            with testbed.card_fault(f"{fault} ms=3000"):
                results[pool] = threads.submit(transfer, pool, free[pool])
                testbed.wait_for_fault()
        testbed.cluster.gateway.dataplane.suspend()
        try:
            for pool, result in results.items():
                assert result.result(timeout=120) == [False]
                for flush in (False, False, True):
                    pages = backend.rpc.allocate_all(flush, pool)
                    assert free[pool][0] not in pages
                    assert len(set(pages)) == len(free[pool])  # As on the ranks whose transfers did not fail.
                assert transfer(pool, pages) == [False]
        finally:
            testbed.recover()
    wait_until(lambda: {pool: backend.rpc.allocate_all(True, pool) for pool in pools} == free, "the release")
    wait_until(lambda: all(all(transfer(pool, free[pool])) for pool in pools), "transfers to resume")


@pytest.mark.parametrize(("operation", "opcode"), [("load", wire.GET), ("store", wire.PUT)])
def test_pages_are_copied_while_others_are_never_released(
    testbed: EngineTestbed, backend: Backend, keys: list[str], short_path: Path, operation: str, opcode: int
) -> None:
    with GatewayProxy(short_path / "proxy.sock", testbed.cluster.gateway.socket) as proxy, proxy.open_fence():
        backend.open(socket=str(proxy.path))
        lost = backend.rpc.allocate_all(False)[0]
        assert backend.rpc.store(keys[:1], [lost]) == [True]
        proxy.lose_session_at(opcode)
        assert getattr(backend.rpc, operation)(keys[:1] if operation == "load" else keys[1:2], [lost]) == [
            False
        ]
        wait_until(lambda: backend.rpc.look_up(keys[:1]), "a new session")

        source, target, *others = backend.rpc.allocate_all(True)
        assert lost not in (source, target, *others)
        staged = backend.rpc.counter("staged_values")
        assert backend.rpc.store(keys[2:], [source]) == backend.rpc.load(keys[2:], [target]) == [True]
        assert backend.rpc.checksums()[target] == backend.rpc.checksums()[source]
        assert backend.rpc.counter("staged_values") == staged + 2  # K and V, in the direction that failed.
        backend.rpc.reattach()
        assert lost not in backend.rpc.allocate_all(True)
        backend.open()  # Closes the backend.


def test_reattaching_leaks_no_pages(backend: Backend, keys: list[str]) -> None:
    pools: dict[str, object] = {"kv": {}, "swa": {}, "mamba": {}}
    backend.open(pools=pools)
    free = {pool: len(backend.rpc.allocate_all(False, pool)) for pool in pools}
    for _ in range(10):
        backend.rpc.reattach()
        for flush in (False, True):
            assert {pool: len(backend.rpc.allocate_all(flush, pool)) for pool in pools} == free
    direct = backend.rpc.counter("direct_values")
    assert backend.rpc.store(keys, [0, 1, 2]) == [True] * 3
    assert backend.rpc.counter("direct_values") == direct + 6  # K and V.


def test_backends_clear_keeps_the_pages(backend: Backend, keys: list[str]) -> None:
    backend.open()
    backend.rpc.store(keys, [0, 1, 2])
    backend.rpc.switch_role()
    backend.rpc.clear()
    assert backend.rpc.look_up(keys) == 3


def test_unsupported_configuration_is_refused_by_name(backend: Backend, models: Path) -> None:
    with pytest.raises(Fault, match="interface_v1"):
        backend.open(interface_v1=0)
    with pytest.raises(Fault, match="--enable-mm-global-cache"):
        backend.open(["--enable-mm-global-cache"])
    with pytest.raises(Fault, match="--enable-streaming-session"):
        backend.open(["--enable-streaming-session"])
    with pytest.raises(Fault, match="torch_native attention with a sliding window"):
        backend.open([f"--model-path={models / 'gemma3'}"])
    with pytest.raises(Fault, match="cannot find the code of math:sqrt"):
        backend.open([forward_hook("math:sqrt")])
    with pytest.raises(Fault, match=r"needs UnifiedRadixCache\._finish_backup_ack"):
        backend.rpc.install_hooks_without("_finish_backup_ack")
    refused = {"mamba": {"side_state": True}, "indexer": {"layout": "layer_first"}, "unknown": {}}
    for pool, settings in refused.items():
        with pytest.raises(Fault, match=f"akv does not support the {pool} pool"):
            backend.open(pools={pool: settings})
