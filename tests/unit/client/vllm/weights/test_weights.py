"""The scheduler's view of the weights. tests/engines/emulated/test_weights.py runs it in an engine."""

import pytest
from akv_client.vllm.weights.epochs import _MAX_NAMES, Epochs
from akv_client.vllm.weights.messages import Adapter, Event, Identity, WeightQuery, WeightReport
from akv_client.vllm.weights.tracker import Binding, WeightTracker

TIMEOUT = 0.5
TUNED = Adapter(1, "tuned", "/adapters/tuned")
OLD = Identity(b"old files", b"old content")
NEW = Identity(b"new files", b"new content")


def loaded(*checksums: bytes, checkpoint: bytes | None = b"checkpoint") -> list[Identity]:
    return [Identity(checksum, checkpoint) for checksum in checksums]


def updated(checksum: bytes) -> Identity:
    return Identity(checksum, checksum)


class Engine:
    """A tracker, and workers that answer when the test says so."""

    def __init__(self, ranks: list[Identity]) -> None:
        self.ranks = ranks
        self.adapters: dict[int, Identity] = {}
        self.files: dict[Adapter, Identity] = {}
        self.tracker = WeightTracker(self.reports(WeightQuery(step=0)), TIMEOUT)

    def reports(self, query: WeightQuery) -> list[WeightReport]:
        answers = {adapter: self.files[adapter] for adapter in query.wanted & self.files.keys()}
        reports = [
            WeightReport(rank, query.step, model, dict(self.adapters), answers)
            for rank, model in enumerate(self.ranks)
        ]
        for report in reports:
            report.refuted = list(filter(report.refutes, query.assumed))
        return reports

    def step(self, *scheduled: str) -> WeightQuery:
        query = self.tracker.take_query(scheduled)
        self.tracker.receive(self.reports(query))
        return query

    def bind(self, request_id: str, adapter: Adapter | None = None) -> Binding:
        """Add a request, which must need at most one answer."""
        self.tracker.add(request_id, adapter)
        if self.tracker.bind(request_id, now=0) is None:
            assert self.step().wants_report
        binding = self.tracker.bind(request_id, now=0)
        assert binding
        return binding


def digest_of(ranks: list[Identity]) -> bytes | None:
    return Engine(ranks).tracker.model_digest


def test_checkpoint_has_one_digest_at_every_parallel_size() -> None:
    assert digest_of(loaded(b"a")) == digest_of(loaded(b"b", b"c"))


def test_update_of_one_rank_makes_every_rank_count_by_its_tensors() -> None:
    versions = [[b"x", b"b"], [b"b", b"x"], [b"x", b"c"]]
    digests = [digest_of([updated(first), *loaded(second)]) for first, second in versions]
    assert len({None, digest_of(loaded(b"a", b"b")), *digests}) == len(versions) + 2
    assert digest_of([updated(b"x"), updated(b"b")]) == digests[0]


def test_nodes_with_different_checkpoints_share_with_neither() -> None:
    mixed = loaded(b"a") + loaded(b"b", checkpoint=b"other")
    assert digest_of(mixed) not in (b"checkpoint", b"other")


def test_nothing_is_bound_or_stored_until_every_rank_has_answered_the_latest_event() -> None:
    engine = Engine(loaded(b"a", b"b"))
    tracker = engine.tracker
    tracker.add("request", None)
    queries = []
    for _ in range(2):
        tracker.notify(Event.UPDATE)
        assert tracker.bind("request", now=0) is None
        queries.append(tracker.take_query(()))
    for report in [*engine.reports(queries[0]), *engine.reports(queries[1])]:
        assert not tracker.may_store
        assert tracker.bind("request", now=0) is None
        tracker.receive([report])
    assert tracker.may_store
    assert tracker.bind("request", now=0)


def test_load_of_an_adapter_delays_only_requests_with_adapters() -> None:
    tracker = Engine(loaded(b"a")).tracker
    tracker.add("base", None)
    tracker.add("tuned", TUNED)
    tracker.notify(Event.ADAPTERS)
    assert (tracker.verify("base"), tracker.verify("tuned")) == (True, False)


def test_checksum_waits_for_a_step_that_needs_it() -> None:
    engine = Engine(loaded(b"a"))
    engine.bind("running")
    engine.tracker.notify(Event.UPDATE)
    engine.tracker.notify(Event.ADAPTERS)
    assert [engine.step().event, engine.step("running").event] == [Event.NONE, Event.UPDATE]
    assert engine.step("running").event is Event.NONE


@pytest.mark.parametrize("changes", [False, True])
def test_only_a_real_change_starts_an_epoch(changes: bool) -> None:
    engine = Engine(loaded(b"a"))
    before = engine.bind("before").epoch
    engine.tracker.notify(Event.UPDATE)
    if changes:
        engine.ranks = [updated(b"x")]
    after = engine.bind("after").epoch
    assert (before.is_retired, after.salt is not None) == (changes, changes)


def test_request_bypasses_a_pending_checkpoint_after_one_answer() -> None:
    engine = Engine(loaded(b"a", checkpoint=None))
    early = engine.bind("early")
    engine.ranks = loaded(b"a")
    late = engine.bind("late")
    assert (early.is_identified, late.is_identified) == (False, True)
    assert early.epoch is late.epoch


@pytest.mark.parametrize("in_memory", [OLD, NEW])
def test_waiting_request_is_identified_once_the_hashes_are_known(in_memory: Identity) -> None:
    engine = Engine(loaded(b"a", checkpoint=None))
    engine.files[TUNED] = OLD._replace(digest=None)
    plain = engine.bind("plain")
    assert not engine.bind("tuned", TUNED).is_identified
    engine.ranks = loaded(b"a")
    engine.adapters[TUNED.number] = in_memory
    engine.step()
    assert engine.tracker.bind("plain", now=0) == Binding(plain.epoch, is_identified=True)
    tuned = engine.tracker.bind("tuned", now=0)
    assert tuned
    assert (tuned.is_identified, tuned.adapter) == (True, in_memory.digest)


def test_request_waits_for_its_adapter_until_the_timeout() -> None:
    engine = Engine(loaded(b"a"))
    engine.files[TUNED] = OLD._replace(digest=None)
    engine.tracker.add("request", TUNED)
    for now in (0, TIMEOUT / 2):
        assert engine.tracker.bind("request", now) is None
        engine.step()
    binding = engine.tracker.bind("request", TIMEOUT)
    assert binding
    assert not binding.is_identified


def test_adapter_in_memory_counts_instead_of_its_files() -> None:
    engine = Engine(loaded(b"a"))
    engine.adapters[TUNED.number] = OLD
    engine.files = {TUNED: NEW, TUNED._replace(reloads=True): NEW}
    engine.step()
    assert engine.bind("plain", TUNED).adapter == OLD.digest
    assert engine.bind("reloading", TUNED._replace(reloads=True)).adapter == NEW.digest


def test_each_request_asks_about_an_adapter_that_is_not_in_memory() -> None:
    engine = Engine(loaded(b"a"))
    for identity in (OLD, NEW):
        engine.files[TUNED] = identity
        assert engine.bind(str(identity), TUNED).adapter == identity.digest


def test_swapped_adapter_retires_only_its_own_requests() -> None:
    engine = Engine(loaded(b"a"))
    other = Adapter(2, "other", "/adapters/other")
    engine.adapters = {TUNED.number: OLD, other.number: OLD}
    bindings = [engine.bind(str(adapter), adapter) for adapter in (TUNED, other, None)]
    engine.adapters[TUNED.number] = NEW
    engine.step()
    assert [binding.epoch.is_retired for binding in bindings] == [True, False, False]


def test_request_that_reloads_its_adapter_is_retired_only_by_its_own_step() -> None:
    engine = Engine(loaded(b"a"))
    reloading = TUNED._replace(reloads=True)
    engine.adapters[TUNED.number] = OLD
    engine.files[reloading] = NEW
    epoch = engine.bind("request", reloading).epoch
    engine.step()
    retired_before = epoch.is_retired
    engine.step("request")  # The files have become the old ones again.
    assert (retired_before, epoch.is_retired) == (False, True)


def test_forgotten_name_does_not_meet_its_old_blocks() -> None:
    epochs = Epochs()
    first = epochs.current("first", version=0)
    for name in range(_MAX_NAMES):
        epochs.current(name, version=0)
    assert first.is_retired
    assert epochs.current("first", version=1).salt != first.salt
