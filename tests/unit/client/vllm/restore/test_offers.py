"""The decisions to load or defer a request. The tests take the roles of vLLM and of the gateway."""

import itertools
from collections import Counter
from collections.abc import Coroutine
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any, cast
from uuid import uuid4

import pytest
from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.rate import Rate
from akv_client.vllm.chunks.geometry import Geometry, Group, Kind
from akv_client.vllm.chunks.lookup import Found
from akv_client.vllm.chunks.sharing import Readers
from akv_client.vllm.restore.admission import DeviceAdmission
from akv_client.vllm.restore.loads import HITS_PER_STEP, Loads
from akv_client.vllm.restore.lookups import Lookups
from akv_client.vllm.restore.occupancy import Occupancy
from akv_client.vllm.restore.offers import Offers
from akv_client.vllm.restore.planner import RestorePlanner
from akv_client.vllm.restore.record import Deferral, Record, Search, State
from akv_client.vllm.staging.jobs import LoadJob

from tests.support.waiting_requests import Status, new_record

CHUNK = 256
CARD = 1
HIT = 8 * CHUNK
STEP_TOKENS = 4 * CHUNK
DENSE = Geometry({0: Group(CHUNK)}, CHUNK, slices={})
RING = Geometry({0: Group(CHUNK)}, CHUNK, slices={}, omits_groups=True)
WINDOW = Geometry({0: Group(CHUNK, Kind.SLIDING, window=CHUNK)}, CHUNK, slices={})


class Gateway:
    """Leaves each lookup pending, for the test to answer."""

    available = True
    options = ConnectorOptions.parse({})

    def __init__(self) -> None:
        self.lookups: list[Future[Any]] = []

    def submit(self, task: Coroutine[Any, Any, Any]) -> Future[Any]:
        task.close()
        self.lookups.append(Future())
        return self.lookups[-1]


class Scheduler:
    """Offers requests as vLLM does, on a device whose blocks each hold one chunk of 1 GB."""

    def __init__(self, geometry: Geometry = DENSE, blocks: int = 1000, batch_size: int = 100) -> None:
        self.gateway = Gateway()
        self.planner = RestorePlanner()
        self.free_blocks = blocks
        self.on_device: Counter[str] = Counter()  # The hit in vLLM's prefix cache, by request id.
        device = DeviceAdmission(geometry, blocks, [(CHUNK, blocks)])
        self.lookups = Lookups(cast(Any, self.gateway), self.planner, device, STEP_TOKENS)
        self.loads = Loads(self.planner, geometry, Readers(1, False, 1, {0: 10**9}), itertools.count())
        occupancy = Occupancy(device, lambda: self.free_blocks, batch_size, reserves_prompts=True)
        self.offers = Offers(
            self.planner,
            self.lookups,
            self.loads,
            occupancy,
            STEP_TOKENS,
            lambda request: self.on_device[request.request_id],
        )

    def add(
        self, hit: int | None = HIT, *, prompt: str = "", max_tokens: int = 1, priority: int = 0
    ) -> Record:
        """Add a request of `HIT` + 1 tokens. Its lookup finds `hit`, or stays pending if that is None."""
        record = new_record(uuid4().hex, HIT + 1, max_tokens=max_tokens)
        record.priority = priority
        hashes = [f"{prompt or record.request.request_id}/{chunk}".encode() for chunk in range(HIT // CHUNK)]
        self.planner.restart(record)
        record.search = Search(is_identified=True, keys=cast(Any, SimpleNamespace(hashes=lambda: hashes)))
        self.lookups.add(record)
        if hit is not None:
            self.gateway.lookups[-1].set_result(Found(hit, hit, CARD))
        return record

    def offer(self, record: Record, on_device: int = 0) -> int | Deferral:
        offers = self.offers
        result = offers.check_turn(record, on_device) or offers.decide(record, on_device, may_load=True)
        offers.record_offer(record, result if isinstance(result, Deferral) else None)
        return result

    def walk(self, queue: list[Record]) -> list[int | Deferral]:
        """Begin a step, and offer the requests in turn until one closes the queue."""
        self.next_step()
        results = []
        for record in queue:
            results.append(self.offer(record, self.on_device[record.request.request_id]))
            if record.deferral and not self.offers.may_be_overtaken(record):
                break
        return results

    def load(self, record: Record, tokens: int = HIT) -> LoadJob:
        """Offer a request, and accept `tokens` tokens of its hit."""
        assert self.offer(record) == HIT
        record.request.num_computed_tokens = tokens
        record.request.status = Status.WAITING_FOR_REMOTE_KVS
        self.free_blocks -= HIT // CHUNK
        table = [SimpleNamespace(is_null=False, block_id=number) for number in range(HIT // CHUNK)]
        self.loads.start(record, [table], tokens, store_limit=0)
        [job], _, _ = self.loads.take_jobs()
        return job

    def end_load(self, job: LoadJob, *, has_failed: bool = False) -> None:
        failed = {job.number} if has_failed else set()
        report = SimpleNamespace(loads=[], failed=failed, ended=Counter([job.number]), copied=Counter())
        self.loads.receive(cast(Any, report))

    def next_step(self) -> None:
        self.offers.end_step()
        self.lookups.begin_step(0)


def test_hit_is_loaded_after_its_lookup() -> None:
    scheduler = Scheduler()
    record = scheduler.add(hit=None)
    assert scheduler.offer(record) is Deferral.LOOKUP
    scheduler.gateway.lookups[0].set_result(Found(HIT, HIT, CARD))
    scheduler.next_step()
    states = [record.state]
    job = scheduler.load(record)
    states.append(record.state)
    scheduler.end_load(job)
    assert [*states, record.state] == [State.READY, State.LOADING, State.READY]
    assert record.prefill == range(HIT, HIT + 1)


@pytest.mark.parametrize(("geometry", "tokens"), [(DENSE, 2 * CHUNK), (WINDOW, 0)], ids=["dense", "window"])
def test_client_limits_the_load_to_a_position_at_which_the_model_can_resume(
    geometry: Geometry, tokens: int
) -> None:
    scheduler = Scheduler(geometry)
    record = scheduler.add()
    record.max_load_tokens = 2 * CHUNK + 9
    assert scheduler.offer(record, on_device=CHUNK) == tokens


@pytest.mark.parametrize(
    ("geometry", "tokens", "is_loaded"),
    [(DENSE, HIT - 1, True), (RING, HIT - 1, False), (RING, HIT - CHUNK, True), (WINDOW, HIT - CHUNK, False)],
)
def test_shortened_load_fails_unless_the_model_can_resume_there(
    geometry: Geometry, tokens: int, is_loaded: bool
) -> None:
    scheduler = Scheduler(geometry)
    assert bool(scheduler.load(scheduler.add(), tokens).extents) == is_loaded


def test_requests_behind_the_front_wait_without_a_lookup() -> None:
    scheduler = Scheduler(blocks=HIT // CHUNK)
    records = [scheduler.add(hit=None) for _ in range(2)]
    assert list(map(scheduler.offer, records)) == [Deferral.LOOKUP, Deferral.BACKLOG]
    assert len(scheduler.gateway.lookups) == 1


def test_stale_miss_keeps_its_turn_while_it_is_refreshed() -> None:
    scheduler = Scheduler()
    stale = scheduler.add(hit=0)
    behind = scheduler.add()
    stale.search.fresh_until = 0
    scheduler.next_step()
    assert [scheduler.offer(stale), scheduler.offer(behind)] == [Deferral.REFRESH, Deferral.QUEUE]
    scheduler.gateway.lookups[-1].set_result(([Found(HIT, HIT, CARD)], 0))
    scheduler.next_step()
    assert scheduler.offer(stale) == HIT


def test_request_waits_for_a_load_of_the_same_prefix() -> None:
    scheduler = Scheduler()
    scheduler.load(scheduler.add(prompt="shared"))
    assert scheduler.offer(scheduler.add(prompt="shared")) is Deferral.SHARED_LOAD
    assert scheduler.offer(scheduler.add(prompt="other")) == HIT


def test_hits_wait_for_their_card_once_loads_occupy_many_blocks() -> None:
    scheduler = Scheduler(blocks=64)
    job = scheduler.load(scheduler.add())
    record = scheduler.add()
    scheduler.planner.rates = {CARD: Rate(1e9, measured_at=0)}
    assert scheduler.offer(record) is Deferral.CARD
    scheduler.end_load(job)
    assert scheduler.offer(record) == HIT


def test_step_decides_about_a_limited_number_of_hits() -> None:
    scheduler = Scheduler()
    scheduler.load(scheduler.add(prompt="shared"))
    scheduler.next_step()
    reasons = [scheduler.offer(scheduler.add(prompt="shared")) for _ in range(HITS_PER_STEP + 2)]
    assert reasons == [Deferral.SHARED_LOAD] * HITS_PER_STEP + [Deferral.BACKLOG] * 2


def test_hit_waits_for_the_blocks_of_a_request_whose_load_has_failed() -> None:
    scheduler = Scheduler(blocks=2 * HIT // CHUNK + 1)
    failed = scheduler.add()
    scheduler.end_load(scheduler.load(failed), has_failed=True)
    scheduler.next_step()
    assert failed.search.has_failed
    assert scheduler.offer(scheduler.add()) is Deferral.PREFILL_BLOCKS


def test_hit_without_a_place_in_the_batch_waits_until_all_replies_fit() -> None:
    scheduler = Scheduler(blocks=40, batch_size=1)
    running = scheduler.add(hit=0, max_tokens=30 * CHUNK)
    assert scheduler.offer(running) == 0
    running.request.status = Status.RUNNING
    records = [scheduler.add(), scheduler.add(hit=0)]
    assert list(map(scheduler.offer, records)) == [Deferral.REPLY_BLOCKS, Deferral.QUEUE]
    assert scheduler.offers.lacks_blocks


def test_long_prefill_waits_for_the_lookup_of_an_older_request() -> None:
    scheduler = Scheduler()
    records = [scheduler.add(hit=None), scheduler.add(hit=0)]
    assert list(map(scheduler.offer, records)) == [Deferral.LOOKUP, Deferral.OLDER_REQUEST]


def test_short_hit_is_loaded_only_if_that_is_forced() -> None:
    scheduler = Scheduler()
    short, forced, long_enough = (scheduler.add() for _ in range(3))
    forced.is_forced = True
    assert scheduler.offer(short, on_device=HIT - 64) == 0
    assert scheduler.offer(forced, on_device=HIT - 64) == 64
    assert scheduler.offer(long_enough, on_device=HIT - 128) == 128


def test_queue_is_closed_until_a_later_lookup_has_ended() -> None:
    scheduler = Scheduler()
    queue = [scheduler.add(hit=None) for _ in range(3)]
    assert scheduler.walk(queue) == [Deferral.LOOKUP]
    assert scheduler.offers.defer_rest() == Counter({Deferral.LOOKUP: 2})
    scheduler.gateway.lookups[1].set_result(Found(HIT, HIT, CARD))
    assert scheduler.walk(queue[:2]) == [Deferral.LOOKUP, HIT]


def test_hits_that_wait_for_their_card_are_offered_again_only_if_one_can_be_overtaken() -> None:
    scheduler = Scheduler(blocks=64)
    scheduler.load(scheduler.add())
    scheduler.planner.rates = {CARD: Rate(1e9, measured_at=0)}
    queue = [scheduler.add() for _ in range(3)]
    assert scheduler.walk(queue) == [Deferral.CARD]
    assert scheduler.offers.defer_rest() == Counter({Deferral.CARD: 2})
    queue.append(scheduler.add(hit=0))
    assert scheduler.walk(queue) == [Deferral.CARD] * 3 + [0]


def test_request_whose_hit_is_on_the_device_overtakes_any_number_of_waiting_hits() -> None:
    scheduler = Scheduler()
    scheduler.load(scheduler.add(prompt="shared"))
    queue = [scheduler.add(prompt="shared") for _ in range(2 * HITS_PER_STEP)]
    assert scheduler.walk(queue) == [Deferral.SHARED_LOAD]
    queue.append(scheduler.add())
    scheduler.on_device[queue[-1].request.request_id] = HIT
    waits = [Deferral.SHARED_LOAD] * HITS_PER_STEP + [Deferral.BACKLOG] * HITS_PER_STEP
    assert scheduler.walk(queue) == [*waits, 0]


def test_backlog_is_looked_up_while_the_front_waits_for_a_card() -> None:
    scheduler = Scheduler(blocks=18)
    scheduler.load(scheduler.add())
    scheduler.planner.rates = {CARD: Rate(1e9, measured_at=0)}
    scheduler.next_step()
    queue = [scheduler.add(), scheduler.add(), scheduler.add(hit=None)]
    assert scheduler.walk(queue) == [Deferral.CARD]
    scheduler.gateway.lookups[3].set_result(Found())
    assert scheduler.walk(queue) == [Deferral.CARD, Deferral.CARD, 0]


def test_queue_stays_open_for_the_request_whose_blocks_a_hit_waits_for() -> None:
    scheduler = Scheduler(blocks=2 * HIT // CHUNK + 1)
    failed = scheduler.add()
    scheduler.end_load(scheduler.load(failed), has_failed=True)
    failed.request.num_computed_tokens = 0
    failed.request.status = Status.WAITING
    assert scheduler.walk([scheduler.add(), failed]) == [Deferral.PREFILL_BLOCKS, 0]


def test_refused_hit_lets_a_request_whose_load_has_failed_run_first() -> None:
    scheduler = Scheduler()
    failed = scheduler.add(priority=1)
    scheduler.end_load(scheduler.load(failed), has_failed=True)
    failed.request.num_computed_tokens = 0
    failed.request.status = Status.WAITING
    urgent = scheduler.add()
    assert scheduler.walk([urgent]) == [HIT]  # vLLM allocates nothing, and stops here.
    assert scheduler.walk([urgent, failed]) == [Deferral.PREFILL_BLOCKS, 0]
    scheduler.planner.remove(failed)
    assert scheduler.walk([urgent]) == [HIT]


def test_refused_hit_is_offered_again() -> None:
    scheduler = Scheduler()
    record = scheduler.add()
    assert [scheduler.walk([record]) for _ in range(3)] == [[HIT]] * 3


def test_hit_does_not_wait_for_loads_with_a_worse_priority() -> None:
    scheduler = Scheduler(blocks=64)
    scheduler.load(scheduler.add(prompt="shared", priority=1))
    scheduler.planner.rates = {CARD: Rate(1e9, measured_at=0)}
    assert scheduler.offer(scheduler.add(priority=1)) is Deferral.CARD
    assert scheduler.load(scheduler.add(prompt="shared", priority=-1)).priority == -1


def test_only_a_better_priority_is_looked_up_before_its_turn() -> None:
    scheduler = Scheduler(blocks=HIT // CHUNK)
    records = [scheduler.add(hit=None, priority=priority) for priority in (5, 5, 6, 4)]
    assert list(scheduler.lookups.backlog) == records[1:3]


def test_load_of_an_aborted_request_is_cancelled() -> None:
    scheduler = Scheduler()
    record = scheduler.add()
    job = scheduler.load(record)
    assert scheduler.loads.count_awaited() == 1
    record.request.status = Status.FINISHED
    scheduler.planner.remove(record)
    scheduler.loads.review()
    assert scheduler.loads.take_jobs() == ([], [], {job.number})
    assert scheduler.loads.count_awaited() == 0
