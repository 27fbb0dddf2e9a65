"""A staged transfer succeeds only if the right bytes have arrived. The device is a dictionary."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest
from akv_client import Status
from akv_client._protocol import wire
from akv_client.chunks.geometry import Chunk, ChunkList
from akv_client.host_memory.rows import HostBuffer
from akv_client.host_memory.staging.loads import LoadPipeline
from akv_client.host_memory.staging.pipeline import Staging
from akv_client.host_memory.staging.stores import StorePipeline
from akv_client.transfer.block_store import BlockStore

from tests.support.dataplane import Dataplane, TestCard
from tests.support.gateway_proxy import GatewayProxy
from tests.support.offload import BLOCK, FULL, HYBRID, SLICE_BYTES, WINDOW, Request, connect_store, find_hits
from tests.support.procs import DEFAULT_TIMEOUT, wait_until
from tests.support.softcard import Card

POLL_SECONDS = 0.001
# Only for transfers that must fail, or that are repeated until they succeed.
SHORT_TIMEOUT = 0.2
LATE_MILLISECONDS = 600


class Job:
    """The device blocks of one transfer. Its copies take effect as late as a device may run them.

    Attributes:
        blocks: The contents of the blocks, by index of the chunk.
        paused: Copies do not end.
        broken: Copies fail.
        success: The pipeline's report, or None until it has made one.
    """

    def __init__(self, staging: Staging, blocks: dict[int, bytes], *, is_load: bool) -> None:
        self.blocks = blocks
        self.paused = False
        self.broken = False
        self.success: bool | None = None
        self.copies: list[dict[int, memoryview]] = []
        self._polled: set[int] = set()
        self._staging = staging
        self._is_load = is_load

    def start(self, chunks: list[int], rows: list[int]) -> int:
        views = self._staging.views(rows)
        assert not any(map(self._staging.store.client.is_busy, views)), "a card may still access the row"
        self.copies.append(dict(zip(chunks, views, strict=True)))
        return len(self.copies) - 1

    def take_result(self, copy_id: int) -> bool | None:
        if self.paused or copy_id not in self._polled:
            self._polled.add(copy_id)
            return None
        if self.broken:
            return False
        for index, row in self.copies[copy_id].items():
            if self._is_load:
                self.blocks[index] = bytes(row)
            else:
                row[:] = self.blocks[index]
        return True


class Worker:
    """One rank of the engine that serves `request`, with `rows` for loads and as many for stores."""

    def __init__(self, store: BlockStore, request: Request, rank: int = 0, rows: int = 2) -> None:
        buffer = HostBuffer("", 2 * rows, SLICE_BYTES, SLICE_BYTES)
        self._staging = Staging(store, buffer, store.client.allocate(2 * rows * SLICE_BYTES).view, rank)
        self._store = store
        self._chunks = request.select(store)
        self._jobs: list[Job] = []
        self.kv = {index: request.kv(chunk, rank) for index, chunk in enumerate(request.chunks)}
        self.loads = LoadPipeline(self._staging, range(rows))
        self.stores = StorePipeline(self._staging, range(rows, 2 * rows), request.geometry)

    def load(self, chunks: ChunkList | None = None) -> Job:
        chunks = chunks or self._chunks
        job = Job(self._staging, {}, is_load=True)
        transfer = self._store.create_load(0, len(chunks.chunks) * SLICE_BYTES, chunks.chunks[-1].end)
        self.loads.add(len(self._jobs), chunks, transfer, job)
        self._jobs.append(job)
        return job

    def save(self) -> Job:
        job = Job(self._staging, dict(self.kv), is_load=False)
        self.stores.add(len(self._jobs), self._chunks)
        self.stores.attach(len(self._jobs), job)
        self._jobs.append(job)
        return job

    def id_of(self, job: Job) -> int:
        return self._jobs.index(job)

    def step(self) -> None:
        for pipeline in (self.loads, self.stores):
            pipeline.advance()
            for job_id, success in pipeline.take_finished().items():
                self._jobs[job_id].success = success

    def finish(self, job: Job) -> bool:
        """Step until the job has ended, and return True if it succeeded. Its blocks must then be right."""

        def has_ended() -> bool:
            self.step()
            return job.success is not None

        wait_until(has_ended, "the end of the job", every=POLL_SECONDS)
        if job.success:
            wrong = [index for index, kv in self.kv.items() if job.blocks.get(index) != kv]
            assert not wrong, f"the job succeeded, but blocks {wrong} are wrong"
        return bool(job.success)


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
    assert request.save(store) == len(request.chunks)
    return request


@pytest.mark.parametrize("rows", [2, 32])
def test_each_rank_gets_its_own_slices_back(store: BlockStore, rows: int) -> None:
    request = Request(geometry=HYBRID)
    workers = [Worker(store, request, rank, rows) for rank in range(request.ranks)]
    for worker in workers:
        assert worker.finish(worker.save())
    for worker in workers:
        assert worker.finish(worker.load())
    assert request.restore(store) == len(request.chunks)


@pytest.mark.parametrize("rows", [1, 32])
@pytest.mark.parametrize("index", [0, 3])
def test_load_fails_if_a_slice_is_gone(store: BlockStore, stored: Request, index: int, rows: int) -> None:
    stored.evict(store, stored.chunks[index], rank=1)
    worker = Worker(store, stored, rank=1, rows=rows)
    job = worker.load()
    assert not worker.finish(job)
    assert index not in job.blocks


def test_load_fails_if_a_slice_is_damaged(store: BlockStore, stored: Request, card: Card) -> None:
    card.fault("retrieve", "corrupt", "after=2")
    worker = Worker(store, stored)
    assert not worker.finish(worker.load())


def test_load_fails_if_its_copy_does(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, stored)
    job = worker.load()
    job.broken = True
    assert not worker.finish(job)
    assert worker.finish(worker.load())


def test_load_fails_if_its_task_raises(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, stored)
    without_hashes = replace(stored.select(store), block_hashes=[])
    assert not worker.finish(worker.load(without_hashes))


def test_loads_that_wait_for_a_row_fail_without_a_gateway(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, stored, rows=1)
    store.close()
    jobs = [worker.load(), worker.load()]
    assert not any(map(worker.finish, jobs))


def test_cancelled_load_ends_only_after_its_copy(store: BlockStore, stored: Request) -> None:
    worker = Worker(store, stored)
    job = worker.load()
    job.paused = True

    def is_copying() -> bool:
        worker.step()
        return bool(job.copies)

    wait_until(is_copying, "the first copy", every=POLL_SECONDS)
    worker.loads.abandon([worker.id_of(job)])
    worker.step()
    assert job.success is None
    job.paused = False
    assert not worker.finish(job)


def test_cancelled_load_leaves_the_device_alone_when_its_read_arrives(
    store: BlockStore, stored: Request
) -> None:
    worker = Worker(store, stored, rows=1)
    job = worker.load()
    worker.step()
    copies = len(job.copies)
    worker.loads.abandon([worker.id_of(job)])
    assert not worker.finish(job)
    assert worker.finish(worker.load())  # It needs the only row, so the first read has ended.
    assert len(job.copies) == copies


@pytest.mark.parametrize("operation", ["retrieve", "store"])
def test_row_is_not_reused_while_a_slow_card_may_access_it(
    dataplane: Dataplane, store: BlockStore, card: Card, operation: str
) -> None:
    request = Request("a", ranks=1)
    request.save(store)
    if operation == "store":
        request.evict(store, request.chunks[0], rank=0)
    with connect_store(dataplane, io_timeout=SHORT_TIMEOUT) as impatient:
        worker = Worker(impatient, request, rows=1)
        start = worker.load if operation == "retrieve" else worker.save
        card.fault(operation, "delay", f"ms={LATE_MILLISECONDS}", "count=1")
        worker.finish(start())
        wait_until(lambda: worker.finish(start()), "the row to be usable again")


@pytest.mark.parametrize("rows", [1, 2])
def test_loads_go_on_without_a_row_that_is_never_released(
    dataplane: Dataplane, stored: Request, proxy: GatewayProxy, monkeypatch: pytest.MonkeyPatch, rows: int
) -> None:
    monkeypatch.setattr("akv_client.host_memory.staging.loads.HUNG_DRIVE_SECONDS", 0)
    monkeypatch.setattr("akv_client.host_memory.staging.loads._MAX_CARD_SHARE", 1 / 2)  # One row.
    with ExitStack() as fence:
        fence.enter_context(proxy.open_fence())
        with connect_store(dataplane, socket=str(proxy.path)) as store:
            worker = Worker(store, stored, rows=rows)
            proxy.lose_session_at(wire.GET)
            assert not worker.finish(worker.load())
            wait_until(lambda: store.available, "a new session")
            assert worker.finish(worker.load()) == (rows > 1)
            fence.close()
            wait_until(lambda: worker.finish(worker.load()), "the row to be usable again")


def test_stores_go_on_without_a_row_that_is_never_released(dataplane: Dataplane, proxy: GatewayProxy) -> None:
    with proxy.open_fence(), connect_store(dataplane, socket=str(proxy.path)) as store:
        worker = Worker(store, Request(ranks=1), rows=32)
        proxy.lose_session_at(wire.PUT)
        assert not worker.finish(worker.save())
        wait_until(lambda: store.available, "a new session")
        assert worker.finish(worker.save())
        store.flush_stores()


def test_store_whose_copy_fails_writes_nothing(store: BlockStore) -> None:
    request = Request(geometry=HYBRID, ranks=1)
    worker = Worker(store, request)
    job = worker.save()
    job.broken = True
    assert not worker.finish(job)
    assert find_hits(request.prompt(store), request.chunks) == []


def test_store_that_the_card_refuses_fails(store: BlockStore, card: Card) -> None:
    card.fault("store", "error")
    worker = Worker(store, Request())
    assert not worker.finish(worker.save())


@pytest.mark.parametrize("reused", [Chunk(FULL, 3 * BLOCK), Chunk(WINDOW, 3 * BLOCK)], ids=["full", "window"])
def test_store_skips_a_block_that_the_engine_has_reused(store: BlockStore, reused: Chunk) -> None:
    request = Request(geometry=HYBRID, ranks=1)
    worker = Worker(store, request)
    job = worker.save()
    index = request.chunks.index(reused)
    worker.stores.drop(worker.id_of(job), {index})
    job.blocks[index] = bytes(SLICE_BYTES)
    assert not worker.finish(job)
    assert request.restore(store) <= index


def test_release_is_awaited_for_any_busy_buffer(store: BlockStore, card: Card) -> None:
    idle, held = (store.client.allocate(SLICE_BYTES).view for _ in range(2))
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
