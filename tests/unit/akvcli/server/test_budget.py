"""The sizes that `akv serve` derives from the machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from akvcli.server.budget import INDEX_BYTES_PER_KEY, Machine, plan_budget
from akvcli.server.errors import ServerError
from controlplane.base.cgroups import cpu_limit


@pytest.mark.parametrize("memory", [2 << 30, 64 << 30, 2 << 40])
def test_full_drives_leave_memory_for_the_engine(memory: int) -> None:
    capacities = [30 << 40] * 7 + [4 << 40]
    budget = plan_budget(Machine(128, memory), capacities)
    index = sum(map(budget.max_keys, capacities)) * INDEX_BYTES_PER_KEY
    assert 0.24 * memory < index < 0.26 * memory
    assert index + budget.shared_memory < 0.6 * memory
    assert (budget.dataplane_memory, budget.card_memory(capacities[0])) == (None, None)


@pytest.mark.parametrize("gateway", [True, False])
@pytest.mark.parametrize(
    ("memory", "capacities"),
    [(640 << 20, [10 << 30]), (3 << 30, [1 << 30, *[30 << 40] * 7]), (64 << 30, [4 << 40] * 2)],
)
def test_processes_divide_a_memory_limit(memory: int, capacities: list[int], gateway: bool) -> None:
    budget = plan_budget(Machine(8, memory, memory_is_limited=True), capacities, gateway=gateway)
    parts = [budget.dataplane_memory, *map(budget.card_memory, capacities)]
    assert None not in parts
    assert sum(filter(None, parts)) <= memory - (224 << 20)


def test_each_drive_of_a_card_gets_a_buffer_within_the_limit() -> None:
    machine = Machine(8, 4 << 30, memory_is_limited=True)
    narrow = plan_budget(machine, [8 << 40], gateway=False).card_memory(8 << 40)
    wide = plan_budget(machine, [8 << 40], drives=8, gateway=False)
    assert wide.card_memory(8 << 40, drives=8) == pytest.approx(narrow, abs=1024)


def test_too_low_a_memory_limit_names_the_need() -> None:
    with pytest.raises(ServerError, match="needs 637 MiB"):
        plan_budget(Machine(8, 512 << 20, memory_is_limited=True), [10 << 30])


@pytest.mark.parametrize(
    ("cores", "drives", "workers"), [(1, 1, 1), (16, 1, 4), (16, 8, 8), (224, 8, 26), (224, 24, 32)]
)
def test_workers_follow_the_cores_and_drives(cores: int, drives: int, workers: int) -> None:
    assert plan_budget(Machine(cores, 64 << 30), [1 << 40], drives=drives).workers == workers


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({"a/b/cpu.max": "max 100000"}, None),
        ({"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 2.5),
        ({"cpu/c/cpu.cfs_quota_us": "-1", "cpu/c/cpu.cfs_period_us": "100000"}, None),
        ({"cpu/c/cpu.cfs_quota_us": "400000", "cpu/c/cpu.cfs_period_us": "100000"}, 4),
    ],
)
def test_cpu_quota(tmp_path: Path, files: dict[str, str], cores: float | None) -> None:
    tree = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    tree["proc/self/cgroup"] = "3:cpu,cpuacct:/c\n0::/a/b"
    for name, text in tree.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cpu_limit(tmp_path) == cores
