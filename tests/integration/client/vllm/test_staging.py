"""A staged transfer succeeds only if the right bytes have arrived. The device is a dictionary."""

from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest
from akv_client import Status
from akv_client._protocol import wire
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.tasks import completion
from akv_client.values import MEMORY_CARD
from akv_client.vllm.chunks.geometry import Span
from akv_client.vllm.staging.host_buffers import Fence
from akv_client.vllm.staging.jobs import SKIPPED, Extent, LoadJob
from akv_client.vllm.staging.load_pipeline import Load

from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy
from tests.support.offload import (
    BLOCK_BYTES,
    CHUNK,
    FULL,
    HYBRID,
    RANKS,
    REPLICATED,
    Request,
    Worker,
    connect_store,
    succeeds,
)
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

# Only for transfers that must fail, or that are repeated until they succeed.
SHORT_TIMEOUT = 0.2
LONG_TEXT = "abcdefghijklmnopqrstuvwxyz"


@pytest.fixture(scope="module")
def card(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Card]:
    with Card(tmp_path_factory.mktemp("card"), "127.0.0.1") as card:
        yield card


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory, card: Card) -> Iterator[Dataplane]:
    # The gateway must not drop the connection of a card that a test delays.
    with Dataplane(tmp_path_factory.mktemp("dataplane"), io_timeout_ms=60_000) as process:
        process.apply([TestCard.of(card)])
        yield process


@pytest.fixture
def store(dataplane: Dataplane, card: Card) -> Iterator[BlockStore]:
    with connect_store(dataplane) as store:
        yield store
    card.fault("clear")


@pytest.fixture
def stored(store: BlockStore) -> Request:
    request = Request()
    request.save(store)
    return request


def counted(store: BlockStore) -> dict[str, float]:
    return {name: sum(samples) for name, samples in store.stats.drain().items()}


@pytest.mark.parametrize(("buffers", "chunks"), [(1, 1), (8, 1), (2, 3), (1, 32)])
def test_each_rank_gets_its_own_slices_back(store: BlockStore, buffers: int, chunks: int) -> None:
    request = Request(LONG_TEXT, HYBRID)
    workers = [Worker(store, rank, buffers, chunks) for rank in RANKS]
    assert all(map(succeeds, [worker.save(request) for worker in workers]))
    for worker in workers:
        assert worker.restores(request)
        assert len(worker.load_buffers.free) == len(worker.store_buffers.free) == buffers
    totals = counted(store)
    assert totals["store_bytes"] == totals["load_bytes"] == len(RANKS) * (2 * 26 + 3) * BLOCK_BYTES


# Loads


@pytest.mark.parametrize("chunks", [1, 4])
def test_load_leaves_skipped_blocks_alone(store: BlockStore, stored: Request, chunks: int) -> None:
    worker = Worker(store, chunks=chunks)
    (span,) = stored.spans()
    assert succeeds(worker.load(stored, [Extent(span, [*[SKIPPED] * 3, 3, 4, 5, 6, SKIPPED])]))
    assert worker.device == {block: stored.kv(span, 0)[block] for block in range(3, 7)}


def test_load_without_extents_fails(store: BlockStore, stored: Request) -> None:
    assert not succeeds(Worker(store).load(stored, []))


@pytest.mark.parametrize("buffers", [1, 8])
@pytest.mark.parametrize("index", [0, 3])
def test_load_keeps_the_prefix_before_a_slice_that_is_gone(
    store: BlockStore, stored: Request, index: int, buffers: int
) -> None:
    stored.evict(store, Span(FULL, index * CHUNK, (index + 1) * CHUNK), rank=1)
    worker = Worker(store, rank=1, buffers=buffers)
    load = worker.load(stored)
    assert not worker.finish(stored, load)
    assert min(load.invalid_blocks) == 2 * index
    assert counted(store)["load_failed_blocks"] == len(load.invalid_blocks) / 2

    assert succeeds(worker.save(stored))
    assert worker.restores(stored)


def test_load_fails_if_a_slice_is_damaged(store: BlockStore, stored: Request, card: Card) -> None:
    card.fault("retrieve", "corrupt", "after=2")
    assert not Worker(store).restores(stored)


@pytest.mark.parametrize("error", [RuntimeError(), IndexError()], ids=repr)
def test_load_fails_if_its_copy_does(store: BlockStore, stored: Request, error: Exception) -> None:
    worker = Worker(store)
    worker.to_device.error = error
    assert not worker.restores(stored)
    worker.to_device.error = None
    assert worker.restores(stored)


def test_load_writes_no_block_before_its_fence(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, buffers=8)
    fence: Fence = Future()
    load = worker.load(stored, fence=fence)
    wait_until(lambda: not load.remaining, "the reads")
    worker.settle()
    assert not worker.to_device.started
    fence.set_result(None)
    assert worker.finish(stored, load)


def test_load_fails_if_the_device_does_before_its_fence(store: BlockStore, stored: Request) -> None:
    worker = Worker(store)
    fence: Fence = Future()
    load = worker.load(stored, fence=fence)
    fence.set_exception(RuntimeError())
    assert not worker.finish(stored, load)


def test_cancelled_load_ends_only_after_its_copy(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, buffers=1)
    worker.to_device.gate.clear()
    load = worker.load(stored)
    waiting = worker.load(stored)
    wait_until(lambda: worker.to_device.started, "the first copy")
    worker.loads.cancel(load)
    worker.loads.cancel(waiting)
    assert not worker.finish(stored, waiting)
    assert not load.result.done()
    worker.to_device.gate.set()
    assert not worker.finish(stored, load)
    assert list(worker.device) == [0, 1]
    assert "load_failed_blocks" not in counted(store)
    assert worker.restores(stored)


@pytest.mark.parametrize(("text", "priority"), [("ab", 0), (LONG_TEXT, -1)], ids=["short", "urgent"])
def test_load_overtakes_long_ones_which_finish_in_turn(store: BlockStore, text: str, priority: int) -> None:
    long = Request(LONG_TEXT)
    long.save(store)
    worker = Worker(store)
    worker.to_device.gate.clear()
    loads = [worker.load(long), worker.load(long), worker.load(replace(long, text=text), priority=priority)]
    ended: list[int] = []
    for index, load in enumerate(loads):
        load.result.add_done_callback(partial(lambda index, _: ended.append(index), index))
    worker.settle()
    worker.to_device.gate.set()
    assert all(map(succeeds, loads))
    worker.settle()
    assert ended == [2, 0, 1]


def test_hit_in_memory_uses_every_buffer_at_once_and_reuses_none_before_its_copy_ends(
    store: BlockStore,
) -> None:
    # A congestion window would start with less than one of these values.
    request = Request(LONG_TEXT, block_bytes=512 << 10)
    worker = Worker(store, buffers=8, block_bytes=request.block_bytes)
    assert succeeds(worker.save(request))
    worker.to_device.gate.clear()

    async def start_and_count_free_buffers() -> tuple[Load, int]:
        load = worker.load(request, card=MEMORY_CARD)
        return load, await completion(store.submit(count_free_buffers()))

    async def count_free_buffers() -> int:
        return len(worker.load_buffers.free)

    load, free_before_any_reply = store.run(start_and_count_free_buffers())
    assert free_before_any_reply == 0
    wait_until(lambda: len(worker.to_device.started) == 8, "all copies to be queued")
    worker.settle()
    assert counted(store)["load_bytes"] == 8 * 2 * request.block_bytes
    worker.to_device.gate.set()
    assert worker.finish(request, load)


def test_one_card_leaves_buffers_for_another(store: BlockStore) -> None:
    request = Request(LONG_TEXT)
    request.save(store)
    worker = Worker(store, buffers=8)
    never: Fence = Future()
    stuck = worker.load(request, card=1, fence=never)
    assert worker.finish(request, worker.load(request, card=2))
    never.set_result(None)
    assert worker.finish(request, stuck)


def test_hung_card_fails_all_of_its_loads_together(dataplane: Dataplane, stored: Request, card: Card) -> None:
    with connect_store(dataplane, io_timeout=SHORT_TIMEOUT) as impatient:
        worker = Worker(impatient, buffers=4)

        async def start_together() -> list[Load]:
            return [worker.load(stored) for _ in range(50)]

        card.suspend()
        try:
            loads = impatient.run(start_together())
            assert not any(worker.finish(stored, load) for load in loads)
            assert not any(transfer.started for load in loads[1:] for transfer in load.parts)
        finally:
            card.resume()
        wait_until(lambda: len(worker.load_buffers.free) == 4, "the release of the buffers")
        wait_until(lambda: worker.restores(stored), "a load from the card")


# Stores


def test_store_waits_for_its_fence_without_holding_up_others(store: BlockStore) -> None:
    worker = Worker(store, buffers=1)
    fence: Fence = Future()
    early = worker.save(Request("ab"), fence=fence)
    assert succeeds(worker.save(Request("x")))
    assert worker.to_host.started == [[4, 5]]
    fence.set_result(None)
    assert succeeds(early)


def test_store_leaves_the_device_before_the_card_has_its_values(store: BlockStore, card: Card) -> None:
    request = Request()
    worker = Worker(store)
    card.suspend()
    try:
        job = worker.save(request)
        job.copied.result(DEFAULT_TIMEOUT)
        worker.device.clear()
        assert not job.result.done()
    finally:
        card.resume()
    assert succeeds(job)
    assert worker.restores(request)


def test_parts_of_a_prompt_are_stored_in_order_even_for_different_requests(store: BlockStore) -> None:
    whole = Request(LONG_TEXT)
    worker = Worker(store, buffers=2)
    worker.to_host.gate.clear()
    ends = (8, 16, 26)
    jobs = [
        worker.save(replace(whole, text=LONG_TEXT[:end]), start * CHUNK)
        for start, end in pairwise((0, *ends))
    ]
    worker.to_host.gate.set()
    assert all(map(succeeds, jobs))
    assert worker.to_host.started == sorted(worker.to_host.started, key=min)
    assert worker.restores(whole)


def test_short_store_does_not_wait_for_all_of_a_long_one(store: BlockStore) -> None:
    worker = Worker(store, buffers=2)
    worker.to_host.gate.clear()
    jobs = [worker.save(Request(LONG_TEXT)), worker.save(Request("x"))]
    worker.settle()
    worker.to_host.gate.set()
    assert all(map(succeeds, jobs))
    assert worker.to_host.started[2] == jobs[1].job.extents[0].blocks


def test_cancelled_store_keeps_what_it_is_copying(store: BlockStore) -> None:
    request = Request()
    worker = Worker(store, buffers=1)
    worker.to_host.gate.clear()
    job = worker.save(request)
    worker.stores.cancel(job)
    worker.settle()
    assert not job.copied.done()
    worker.to_host.gate.set()
    assert not succeeds(job)
    assert counted(store)["store_dropped_blocks"] == 3
    assert worker.restores(replace(request, text="a"))


def test_store_cancelled_before_its_fence_still_takes_the_free_buffers(store: BlockStore) -> None:
    request = Request()
    worker = Worker(store, buffers=1)
    worker.to_host.gate.clear()
    fence: Fence = Future()
    job = worker.save(request, fence=fence)
    worker.stores.cancel_once_computed(job)
    worker.settle()
    fence.set_result(None)
    worker.settle()
    worker.to_host.gate.set()
    assert not succeeds(job)
    assert counted(store)["store_dropped_blocks"] == 3
    assert worker.restores(replace(request, text="a"))


def test_store_whose_copy_fails_writes_nothing(store: BlockStore) -> None:
    worker = Worker(store)
    worker.to_host.error = RuntimeError()
    assert not succeeds(worker.save(Request(geometry=HYBRID)))
    assert counted(store) == {"store_failed_blocks": 4 + 2}


def test_store_that_the_card_refuses_ends_early(store: BlockStore, card: Card) -> None:
    card.fault("store", "error")
    worker = Worker(store, buffers=2)
    assert not succeeds(worker.save(Request(LONG_TEXT)))
    assert len(worker.to_host.started) == 2
    totals = counted(store)
    assert totals["store_failed_blocks"] + totals.get("store_dropped_blocks", 0) == len(LONG_TEXT)


# Both directions


@pytest.mark.parametrize("buffers", [1, 2])
@pytest.mark.parametrize("opcode", [wire.GET, wire.PUT], ids=["loads", "stores"])
def test_jobs_go_on_without_a_buffer_that_is_never_released(
    dataplane: Dataplane, stored: Request, proxy: GatewayProxy, opcode: int, buffers: int
) -> None:
    with ExitStack() as fence:
        fence.enter_context(proxy.open_fence())
        with connect_store(dataplane, socket=str(proxy.path)) as store:
            worker = Worker(store, buffers=buffers)
            free = (worker.load_buffers if opcode == wire.GET else worker.store_buffers).free

            def transfers() -> bool:
                if opcode == wire.GET:
                    return worker.restores(replace(stored, text="a"))
                return succeeds(worker.save(Request("a")))

            proxy.lose_session_at(opcode)
            assert not transfers()
            wait_until(lambda: store.available, "a new session")
            assert transfers() == (buffers > 1)
            assert len(free) == buffers - 1
            fence.close()
            wait_until(lambda: len(free) == buffers, "the release of the buffer")
            assert transfers()


def test_close_ends_jobs_that_are_being_copied_or_have_no_buffer(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, buffers=1)
    copiers = (worker.to_device, worker.to_host)
    for copier in copiers:
        copier.gate.clear()
    loads = [worker.load(stored) for _ in range(2)]
    stores = [worker.save(Request()) for _ in range(2)]
    wait_until(lambda: all(copier.started for copier in copiers), "the first copies")
    store.close()
    assert not loads[0].result.done()
    assert not stores[0].copied.done()
    for copier in copiers:
        copier.gate.set()
    assert not any(worker.finish(stored, load) for load in loads)
    assert not any(map(succeeds, stores))
    assert not worker.restores(stored)


def test_release_is_awaited_for_any_busy_buffer(store: BlockStore, card: Card) -> None:
    idle, held = (store.client.allocate(BLOCK_BYTES).view for _ in range(2))
    assert store.client.put([b"key"], [idle], timeout=DEFAULT_TIMEOUT) == [Status.OK]

    def times_out_at_the_card() -> bool:
        store.client.get([b"key"], [held], timeout=SHORT_TIMEOUT)
        return store.client.is_busy(held)

    card.suspend()
    try:
        wait_until(times_out_at_the_card, "a busy buffer")
        release = store.submit(store.wait_until_released([idle, held]))
        store.run(store.exists([b"key"], deadline=0))  # Tasks start in order.
        assert not release.done()
    finally:
        card.resume()
    assert release.result(DEFAULT_TIMEOUT)


@pytest.mark.parametrize("chunks", [2, 5, 11])
def test_ranks_divide_both_parts_of_a_load(store: BlockStore, chunks: int) -> None:
    request = Request("a" * chunks)
    request.save(store, [REPLICATED])
    loaded: list[int] = []
    busy_ranks = 0
    for rank in range(4):
        worker = Worker(store, REPLICATED, chunks=8)
        extents = worker.allocate(replace(request, text="a")) + worker.allocate(request, CHUNK)
        job = LoadJob(
            3, "", request.geometry, request.hashes, extents, 0, request.tokens, nearer_parts=[(0, 1)]
        )
        fence: Fence = Future()
        load = worker.loads.start(job, fence, rank, 4)
        if rank == 3:  # This rank has the local prefix, and reads nothing more before the fence.
            rest = (chunks - 1) * 2 * BLOCK_BYTES
            wait_until(lambda: load.remaining == rest, "only the second part to remain")  # noqa: B023
        fence.set_result(None)
        assert succeeds(load)
        assert load.remaining == 0
        loaded += worker.device
        busy_ranks += bool(worker.device)
    assert sorted(loaded) == list(range(2 * chunks))
    assert busy_ranks == min(4, chunks - 1)
