"""The growth of a pool, without an engine."""

import pytest
from akv_client.host_memory.growth import Growth, Progress
from akv_client.host_memory.share import MemoryLimit

GIB = 1 << 30


def plan(rows: int, *, workers: int = 1, keeps_reserve: bool = False) -> Growth:
    growth = Growth.create(rows, GIB, request_rows=4, workers=workers, keeps_reserve=keeps_reserve)
    assert growth
    return growth


@pytest.mark.parametrize(("row_bytes", "request_rows"), [(GIB, 100), (GIB // 100, 1)])
def test_small_pool_is_whole_from_the_start(row_bytes: int, request_rows: int) -> None:
    assert Growth.create(100, row_bytes, request_rows=request_rows, workers=1, keeps_reserve=True) is None


def test_pool_grows_in_few_steps_to_what_all_workers_have_pinned() -> None:
    growth = plan(100, workers=2)
    scheduler = Progress(growth)
    sizes = set()

    def pin(rows: range) -> bool:
        assert scheduler.usable_rows <= rows.start
        sizes.add(scheduler.usable_rows)
        return True

    Progress(growth).grow(0, pin)
    assert sizes == {4}
    Progress(growth).grow(1, pin)
    assert sizes == {4, 8, 16, 32, 64}
    assert scheduler.usable_rows == 100


def test_failure_keeps_what_was_pinned_and_stops_the_other_workers() -> None:
    growth = plan(100)
    Progress(growth).grow(0, lambda rows: rows.stop <= 21)
    assert Progress(growth).usable_rows == 21
    assert Progress(growth).is_stopped


@pytest.mark.parametrize(("keeps_reserve", "taken"), [(True, 385), (False, 8 * 256)])
def test_engines_that_overestimate_their_share_do_not_fill_the_host(keeps_reserve: bool, taken: int) -> None:
    """Eight engines start together, and each believes that it has the host to itself."""
    engines = [plan(256, keeps_reserve=keeps_reserve) for _ in range(8)]
    used = sum(growth.first_rows for growth in engines)

    def pin(rows: range) -> bool:
        nonlocal used
        used += len(rows)
        return True

    for growth in engines:
        Progress(growth, lambda: [MemoryLimit("the host", 512 * GIB, (512 - used) * GIB)]).grow(0, pin)
    assert used == taken
