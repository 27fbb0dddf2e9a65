"""The sizes that `akv serve` derives from the machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.cgroups import cpu_limit
from controlplane.server.budget import Machine, plan_budget
from controlplane.server.errors import ServerError


@pytest.mark.parametrize("memory", [2 << 30, 64 << 30, 2 << 40])
def test_full_drives_leave_memory_for_the_engine(memory: int) -> None:
    budget = plan_budget(Machine(128, memory), [200 << 20] * 8)
    assert budget.index_memory == memory // 4
    assert budget.index_memory + budget.shared_memory < 0.6 * memory
    assert (budget.dataplane_memory, budget.card_spare_memory) == (None, None)


@pytest.mark.parametrize("gateway", [True, False])
@pytest.mark.parametrize(
    ("memory", "needs"), [(640 << 20, [128 << 20]), (3 << 30, [280 << 20] * 8), (64 << 30, [150 << 20] * 2)]
)
def test_processes_divide_a_memory_limit(memory: int, needs: list[int], gateway: bool) -> None:
    budget = plan_budget(Machine(8, memory, memory_is_limited=True), needs, gateway=gateway)
    assert budget.dataplane_memory is not None
    assert budget.card_spare_memory is not None
    cards = sum(needs) + budget.index_memory + len(needs) * budget.card_spare_memory
    assert budget.dataplane_memory + cards <= memory - (224 << 20)


def test_too_low_a_memory_limit_names_the_need() -> None:
    with pytest.raises(ServerError, match="needs 637 MiB"):
        plan_budget(Machine(8, 512 << 20, memory_is_limited=True), [129 << 20])


@pytest.mark.parametrize(
    ("cores", "cards", "workers"), [(1, 1, 1), (16, 1, 8), (16, 8, 8), (224, 1, 32), (224, 24, 32)]
)
def test_workers_follow_the_cores_and_not_the_drives(cores: int, cards: int, workers: int) -> None:
    assert plan_budget(Machine(cores, 64 << 30), [128 << 20] * cards).workers == workers


def test_many_cores_fit_a_low_memory_limit() -> None:
    assert plan_budget(Machine(224, 700 << 20, memory_is_limited=True), [128 << 20]).workers == 7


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
