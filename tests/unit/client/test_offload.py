"""The vLLM connector's policy, which needs no vLLM."""

import pytest
from akv_client.chunks.checkpoints import Checkpoints, storable_tokens
from akv_client.chunks.flush import Flush, StoreSource, plan_flush
from akv_client.chunks.geometry import Geometry, Group
from akv_client.connector_options import OffloadOptions, parse_options
from akv_client.host_memory.rows import RowQuarantine, padded_slice_bytes
from akv_client.identity.probe import ProbeSalt
from akv_client.restore.admission import DeviceAdmission, PoolAdmission

from akvcli.sizing.layout import Engine

HYBRID = Geometry({0: Group(32), 1: Group(32, trailing_chunks=4)}, hash_tokens=32)


@pytest.mark.parametrize(("prefill_end", "last"), [(2050, 2000), (2003, 1900)])
def test_prefill_keeps_few_windows_and_reply_keeps_all(prefill_end: int, last: int) -> None:
    checkpoints = Checkpoints(100, prefill_end, junction=150, lookahead=3)
    assert set(map(checkpoints.next_window, range(2300))) == {150, 800, 1600, last, 2100, 2200, 2300}


@pytest.mark.parametrize(("step", "periodic"), [(300, [750, 1350, 1950]), (750, [900, 1650]), (1000, [1150])])
def test_prefill_keeps_states_where_its_steps_end(step: int, periodic: list[int]) -> None:
    checkpoints = Checkpoints(100, 2050, junction=150)
    kept = [0]
    position = 0
    while position < 2200:
        state = checkpoints.next_state(position, kept[-1], step)
        position = min(state, position + step)
        if position == state:
            kept.append(state)
    assert kept == [0, 150, *periodic, 2000, 2100, 2200]


def test_long_reply_is_stored_seldom_but_at_every_checkpoint() -> None:
    limits = {tokens: storable_tokens(100, tokens, 1152) for tokens in range(100, 100_000)}
    assert list(limits.values()) == sorted(limits.values())
    assert all(0 <= tokens - limit <= min(tokens / 32, tokens % 1152) for tokens, limit in limits.items())
    assert len({limit for limit in limits.values() if limit > 90_000}) < 20


def test_flush_voids_only_stores_whose_blocks_may_be_overwritten() -> None:
    stores = {1: StoreSource({1, 2}), 2: StoreSource({3, 4}), 3: StoreSource({5}, preempted=True), 4: None}
    assert plan_flush(stores, reused={1, 3}, written_early={1}) == Flush({1, 4}, lost_blocks={3, 5})


def shortfall(admission: PoolAdmission, chunks: int, available: int, *, early: bool = False) -> int | None:
    return admission.shortfall(chunks, capacity=100, held=50, available=available, early=early)


def test_pool_is_taken_from_stores_but_not_from_other_restores() -> None:
    assert shortfall(PoolAdmission(), 40, available=10) == 30
    assert shortfall(PoolAdmission(), 60, available=50) is None


def test_only_a_short_restore_overtakes_one_that_waits_for_the_pool() -> None:
    admission = PoolAdmission()
    assert [shortfall(admission, chunks, available=50) for chunks in (60, 40, 15)] == [None, None, 0]
    admission.end_step(held=50)
    assert shortfall(admission, 40, available=50) == 0


def test_requests_that_wait_for_the_gpu_leave_room_for_stores() -> None:
    assert shortfall(PoolAdmission(), 40, available=50) == 0
    assert shortfall(PoolAdmission(), 40, available=50, early=True) is None


def test_pool_is_stuck_only_while_it_refuses_restores_and_holds_none() -> None:
    admission = PoolAdmission()
    stuck = []
    for now, held in [(10, 0), (13, 20), (14, 0)]:
        admission.shortfall(60, capacity=100, held=0, available=0, early=False)
        stuck.append(admission.stuck_seconds(now))
        admission.end_step(held=held)
    admission.end_step(held=0)
    assert [*stuck, admission.stuck_seconds(20)] == [0, 3, 0, 0]


def test_restores_leave_the_device_room_for_one_prefill() -> None:
    # A request holds 32 + 5 blocks after its restore, and up to 32 + 20 while it runs.
    limits = [(32, 1000), (32, 20)]
    assert DeviceAdmission(HYBRID, 37 + 52, limits).admits(1024, [1024])
    assert not DeviceAdmission(HYBRID, 37 + 51, limits).admits(1024, [1024])


def test_longest_restore_leaves_room_for_the_window() -> None:
    assert HYBRID.longest_restore(chunks=15, max_tokens=1000) == 320
    assert HYBRID.longest_restore(chunks=500, max_tokens=1000) == 1024


def test_probes_share_blocks_on_the_cards_only_by_their_shared_salt() -> None:
    probe = ProbeSalt()
    assert ProbeSalt.parse(probe.for_engine) == probe
    assert ProbeSalt(probe.shared).for_cards == probe.for_cards
    assert ProbeSalt(local=probe.local).for_cards != probe.for_cards


@pytest.mark.parametrize("salt", ["", "tenant", "{}-tenant", "tenant-{}"])
def test_other_salts_are_not_taken_for_a_probe(salt: str) -> None:
    assert ProbeSalt.parse(salt.format(ProbeSalt().for_engine)) is None


@pytest.mark.parametrize("options", [{"checkpoint_interval": -1}, {"checkpoint_interval": "1k"}, {"typo": 1}])
def test_bad_option_is_refused_with_the_right_name(options: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="checkpoint_interval"):
        parse_options(options)


def test_akv_size_assumes_the_default_interval() -> None:
    assert Engine.checkpoint_interval == OffloadOptions.checkpoint_interval


def test_only_large_slices_that_share_a_row_are_padded() -> None:
    mla_block = 61 * 16 * 576 * 2
    assert padded_slice_bytes(mla_block, slices=2) == 275 * 4096
    assert padded_slice_bytes(mla_block, slices=1) == mla_block
    assert [padded_slice_bytes(size, slices=2) for size in (5000, 1 << 20)] == [5000, 1 << 20]


def test_row_that_stays_busy_does_not_hold_back_the_others() -> None:
    busy = {0, 1, 2}
    quarantine = RowQuarantine(busy.__contains__)
    assert quarantine.withhold_busy(range(4)) == [3]
    assert quarantine.take_released() == []
    busy -= {0, 2}
    assert {*quarantine.take_released(), *quarantine.take_released()} == {0, 2}
    assert len(quarantine) == 1
