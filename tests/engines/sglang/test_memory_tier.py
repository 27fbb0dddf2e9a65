"""SGLang's pages enter the gateway's memory tier, and are restored from there whatever the cards do."""

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from tests.support.engine_manual import sglang_flags
from tests.support.engine_prompts import TOKENS, StoredPrompt
from tests.support.engine_testbed import GATEWAY_SETTINGS, EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.hit_sources import check_restarts_under_akv_serve, count_hits
from tests.support.own_cards import run_servers
from tests.support.sglang_backend import Backend
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

pytestmark = pytest.mark.usefixtures("steady_memory")

PAGES = 4
VALUES_PER_PAGE = 2  # K and V.
SOURCE = [0, 1, 2, 3]
TARGET = [7, 6, 5, 4]


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    """A single card, so that all loads from a card share one queue."""
    with LocalCluster(cards=1, settings=GATEWAY_SETTINGS) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


@pytest.fixture(scope="module")
def driver(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[Backend]:
    with Backend(testbed, fork_server, models / "llama") as process:
        yield process.wait_ready()


@pytest.fixture
def backend(testbed: EngineTestbed, driver: Backend) -> Iterator[Backend]:
    """A backend that neither declines a load nor abandons it before the gateway does."""
    driver.open(always_load=True, io_timeout=60)
    testbed.wait_for_memory_tier()
    yield driver
    testbed.recover()


def new_keys(testbed: EngineTestbed) -> list[str]:
    return [testbed.random.randbytes(32).hex() for _ in range(PAGES)]


def empty_memory(testbed: EngineTestbed, backend: Backend, stored: list[str]) -> None:
    testbed.restart(testbed.cluster.gateway)
    testbed.wait_for_memory_tier()
    testbed.cluster.wait_until(lambda: backend.rpc.look_up(stored) == len(stored), "the new session")


def assert_restored(testbed: EngineTestbed, backend: Backend, keys: list[str], parts: dict[str, int]) -> None:
    """Require that the `SOURCE` pages arrive in `TARGET`, with `parts` pages from each source in turn."""
    before = count_hits(testbed.cluster.gateway)
    assert backend.rpc.prefetch(keys, TARGET) == {"parts": list(parts.values()), "arrived": PAGES}
    values = Counter({source: pages * VALUES_PER_PAGE for source, pages in parts.items()})
    assert count_hits(testbed.cluster.gateway) - before == values
    checksums = backend.rpc.checksums()
    assert [checksums[page] for page in TARGET] == [checksums[page] for page in SOURCE]


def test_hit_begins_in_memory_and_its_rest_enters_memory(testbed: EngineTestbed, backend: Backend) -> None:
    keys = new_keys(testbed)
    assert all(backend.rpc.store(keys, SOURCE))
    empty_memory(testbed, backend, keys)
    assert backend.rpc.load(keys[:1], TARGET[-1:]) == [True]
    assert_restored(testbed, backend, keys, {"memory": 1, testbed.cluster.cards[0].serial: 3})
    assert_restored(testbed, backend, keys, {"memory": PAGES})


def test_hit_has_parts_in_memory_on_the_own_card_and_on_a_peer(driver: Backend, tmp_path: Path) -> None:
    with run_servers(2, settings=GATEWAY_SETTINGS) as (own, peer):
        testbed = EngineTestbed(own.cluster, tmp_path)
        keys = new_keys(testbed)
        driver.open(socket=str(own.gateway.socket), always_load=True)
        # Without its own card, the gateway stores on the peer.
        own.cards[0].stop()
        own.cluster.wait_active(peer.cards)
        assert all(driver.rpc.store(keys, SOURCE))
        own.wait_for_copies()
        testbed.recover()

        empty_memory(testbed, driver, keys)
        assert all(driver.rpc.load(keys[:3], TARGET[1:]))
        own.cluster.wait_until(lambda: own.counter("prefix_blocks_copied") == 3 * VALUES_PER_PAGE, "copies")
        empty_memory(testbed, driver, keys)
        assert driver.rpc.load(keys[:1], TARGET[-1:]) == [True]
        assert_restored(testbed, driver, keys, {"memory": 1, own.cards[0].serial: 2, peer.cards[0].serial: 1})


def test_hit_in_memory_does_not_wait_for_a_load_from_a_card(testbed: EngineTestbed, backend: Backend) -> None:
    on_card = new_keys(testbed)
    assert all(backend.rpc.store(on_card, SOURCE))
    empty_memory(testbed, backend, on_card)
    # Both hits are equally long, so that the second could not overtake the first in a shared queue.
    in_memory = new_keys(testbed)
    assert all(backend.rpc.store(in_memory, SOURCE))
    with testbed.card_fault("retrieve hang"), ThreadPoolExecutor() as pool:
        stuck = pool.submit(backend.rpc.prefetch, on_card, SOURCE)
        card = testbed.wait_for_fault()
        assert_restored(testbed, backend, in_memory, {"memory": PAGES})
        assert not stuck.done()
        card.kill()
        assert stuck.result()["arrived"] == 0


def test_recomputed_pages_enter_memory_although_the_card_has_them(
    testbed: EngineTestbed, backend: Backend
) -> None:
    keys = new_keys(testbed)
    assert all(backend.rpc.store(keys, SOURCE))
    empty_memory(testbed, backend, keys)
    assert all(backend.rpc.store(keys, SOURCE))
    testbed.wait_for_backlog()
    assert not any(testbed.cluster.gateway.puts_by_card().values())
    assert_restored(testbed, backend, keys, {"memory": PAGES})


def test_store_hits_at_once_and_reaches_its_card_later(testbed: EngineTestbed, backend: Backend) -> None:
    keys = new_keys(testbed)
    with testbed.card_fault("store error"):
        assert all(backend.rpc.store(keys, SOURCE))  # In this small pool, a batch has one page.
        assert_restored(testbed, backend, keys, {"memory": PAGES})
    testbed.wait_for_backlog()
    empty_memory(testbed, backend, keys)
    assert_restored(testbed, backend, keys, {testbed.cluster.cards[0].serial: PAGES})


def test_long_prompt_enters_memory_without_any_card(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    # SGLang stores 128 pages at a time, and skips the rest of a prompt after a failure.
    flags = [*CACHE_FLAGS, f"--page-size={TOKENS // 256}"]
    with SglangServer(testbed, fork_server, models / "llama", *flags) as engine:
        engine.wait_ready().wait_for_keys()
        testbed.wait_for_memory_tier()
        testbed.cluster.cards[0].kill()
        assert StoredPrompt(testbed, engine).repeat() >= TOKENS
        engine.check_log()
    testbed.recover()


def test_memory_outlasts_the_engine_and_the_drive_outlasts_akv_serve(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, short_path: Path
) -> None:
    engine = SglangServer(testbed, fork_server, models / "llama", *sglang_flags(short_path / "gateway.sock"))

    def start_engine() -> None:
        engine.kill()
        engine.start()
        engine.wait_ready()

    try:
        check_restarts_under_akv_serve(testbed, short_path, engine, start_engine)
    finally:
        engine.kill()
    engine.check_log()
