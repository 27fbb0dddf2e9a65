"""Resource errors name the amount found, the amount needed and the fix."""

import resource
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.dataplane import plan_to_message
from dataplane.resources import (
    MemoryBudgets,
    PathChecker,
    backend_problems,
    hugepage_problems,
    memlock_problems,
    memory_budgets,
    memory_problems,
    verbs_problems,
)
from tests.support.blocks import MIB
from tests.support.dataplane import TestCard, make_plan
from tests.support.verbs import fake_verbs


def write(file: Path, content: object) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{content}\n")


def test_backend_must_be_built_in_and_support_the_digest_policy() -> None:
    spdk = GatewayConfig(storage_backend="kv-spdk")
    assert not backend_problems(spdk, ["kv-spdk"])
    [problem] = backend_problems(spdk, ["kv-nvme"])
    assert "kv-nvme, or build with AKV_SPDK=on" in problem
    [problem] = backend_problems(spdk.model_copy(update={"nvme_tcp_digests": "require"}), ["kv-spdk"])
    assert problem.startswith("nvme_tcp_digests")


def test_hugepages_of_the_host_and_the_container(tmp_path: Path) -> None:
    assert not hugepage_problems(0, tmp_path)
    for name, pages in {"nr": 20, "free": 10, "resv": 2}.items():
        write(tmp_path / f"sys/kernel/mm/hugepages/hugepages-2048kB/{name}_hugepages", pages)
    write(tmp_path / "sys/fs/cgroup/hugetlb.2MB.max", "max")
    assert not hugepage_problems(16 * MIB, tmp_path)
    assert not hugepage_problems(18 * MIB, tmp_path, held=2 * MIB)
    [problem] = hugepage_problems(17 * MIB, tmp_path)
    assert all(part in problem for part in ("needs 9", "8 are free", "echo 21 ", "2048kB/nr_hugepages"))
    write(tmp_path / "sys/fs/cgroup/hugetlb.2MB.max", 0)
    [problem] = hugepage_problems(16 * MIB, tmp_path)
    assert all(part in problem for part in ("needs 8", "may use 0", "hugepages-2Mi: 16Mi"))


@pytest.mark.parametrize(
    ("membership", "file"),
    [
        ("0::/kubepods/pod1/gateway", "kubepods/pod1/gateway/hugetlb.2MB.max"),
        ("0::/kubepods/pod1/gateway", "kubepods/pod1/hugetlb.2MB.max"),
        ("4:hugetlb:/pod1/cri:gateway\n0::/", "hugetlb/pod1/cri:gateway/hugetlb.2MB.limit_in_bytes"),
        ("4:hugetlb:/pod1/gateway\n0::/", "hugetlb/hugetlb.2MB.limit_in_bytes"),
    ],
)
def test_hugepage_limit_in_the_hosts_cgroup_namespace(tmp_path: Path, membership: str, file: str) -> None:
    write(tmp_path / "sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages", 100)
    write(tmp_path / "proc/self/cgroup", membership)
    write(tmp_path / "sys/fs/cgroup/kubepods/pod2/hugetlb.2MB.max", 0)
    write(tmp_path / "sys/fs/cgroup" / file, 6 * MIB)
    assert not hugepage_problems(6 * MIB, tmp_path)
    [problem] = hugepage_problems(8 * MIB, tmp_path)
    assert "may use 3" in problem


@pytest.mark.parametrize(
    ("membership", "file"),
    [
        ("0::/", "memory.max"),
        ("0::/", "memory.high"),
        ("0::/pod1/gateway", "pod1/memory.max"),
        ("4:memory:/pod1/gateway\n0::/", "memory/pod1/gateway/memory.limit_in_bytes"),
        ("4:memory:/pod1/gateway\n0::/", "memory/memory.limit_in_bytes"),
    ],
)
def test_shared_memory_is_capped_at_the_lowest_memory_limit(
    tmp_path: Path, membership: str, file: str
) -> None:
    write(tmp_path / "proc/self/cgroup", membership)
    write(tmp_path / "sys/fs/cgroup/pod1/gateway/memory.max", "max")
    write(tmp_path / "sys/fs/cgroup/memory/pod1/memory.limit_in_bytes", 2**63 - 4096)
    with capture_logs() as events:
        assert memory_budgets(GatewayConfig(), tmp_path) == MemoryBudgets(8192 * MIB, 1024 * MIB)
        write(tmp_path / "sys/fs/cgroup" / file, 1024 * MIB)
        assert memory_budgets(GatewayConfig(), tmp_path) == MemoryBudgets(
            765 * MIB, 128 * MIB, page_tables=0, sockets=32 * MIB, heap=195 * MIB
        )
    event, inline = events
    assert inline["largest"] == 128 * MIB
    assert (event["log_level"], event["configured"], event["capped"]) == ("warning", 8192 * MIB, 765 * MIB)


@pytest.mark.parametrize(
    ("limit", "shared", "hugepages", "expected"),
    [
        (2304, 2048, 0, (2048, 128)),
        (1024, 256, 0, (256, 640)),
        (1024, 10240, 3072, (3840, 128)),
        (1024, 2048, 3072, (2048, 896)),
        (160, 8192, 0, (16, 16)),
    ],
)
def test_budgets_share_the_memory_limit(
    tmp_path: Path, limit: int, shared: int, hugepages: int, expected: tuple[int, int]
) -> None:
    write(tmp_path / "sys/fs/cgroup/memory.max", (limit + 3) * MIB)  # 3 MiB for queues
    config = GatewayConfig(shared_memory_size=shared * MIB, hugepages_size=hugepages * MIB)
    with capture_logs() as events:
        budgets = memory_budgets(config, tmp_path)
    assert (budgets.shared // MIB, budgets.inline // MIB) == expected
    assert any("capped" in event for event in events) == (expected[0] < shared)
    assert any("largest" in event for event in events) == (budgets.inline < config.max_value_size)


def test_too_low_a_memory_limit_names_the_need(tmp_path: Path) -> None:
    write(tmp_path / "sys/fs/cgroup/memory.max", 163 * MIB)
    assert memory_problems(GatewayConfig(), tmp_path) == []
    (problem,) = memory_problems(GatewayConfig(memory_limit=162 * MIB), tmp_path)
    assert "needs 163 MiB" in problem


def test_spdk_heap_counts_against_the_memory_limit(tmp_path: Path) -> None:
    write(tmp_path / "sys/fs/cgroup/memory.max", 1024 * MIB)
    config = GatewayConfig(storage_backend="kv-spdk", thread_pool_size=4)
    assert memory_budgets(config, tmp_path) == MemoryBudgets(
        640 * MIB, 128 * MIB, page_tables=0, sockets=32 * MIB, heap=320 * MIB
    )


@pytest.mark.parametrize(("transport", "shared"), [("tcp", 640), ("rdma", 192)])
def test_rdma_pins_all_of_the_spdk_heap(tmp_path: Path, transport: str, shared: int) -> None:
    write(tmp_path / "sys/fs/cgroup/memory.max", 1024 * MIB)
    device = {"serial": "S1", "nqn": "nqn.2024-01.io.example:1", "traddr": "10.0.0.1", "transport": transport}
    config = GatewayConfig.model_validate(
        {"storage_backend": "kv-spdk", "thread_pool_size": 4, "storage_devices": [device]}
    )
    assert memory_budgets(config, tmp_path).shared == shared * MIB


def test_memlock_limit_applies_without_the_capability(tmp_path: Path) -> None:
    config = GatewayConfig(shared_memory_size=20 * MIB)
    write(tmp_path / "proc/self/status", "CapEff:\t0000")
    [problem] = memlock_problems(config, 8, 8 * MIB, tmp_path)
    assert all(part in problem for part in ("100 MiB", "is 8 MiB", "LimitMEMLOCK"))
    assert not memlock_problems(config, 8, 100 * MIB, tmp_path)
    assert not memlock_problems(config, 8, resource.RLIM_INFINITY, tmp_path)
    write(tmp_path / "proc/self/status", "CapEff:\t4000")
    assert not memlock_problems(config, 8, 8 * MIB, tmp_path)


@pytest.mark.parametrize(("backend", "first_error"), [("kv-nvme", 9), ("kv-spdk", 1)])
def test_memlock_need_follows_the_plan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, backend: str, first_error: int
) -> None:
    for file in ("dev/infiniband/uverbs0", "dev/infiniband/rdma_cm", "proc/self/status"):
        write(tmp_path / file, "CapEff:\t0000")
    monkeypatch.setattr("dataplane.resources.raise_memlock_limit", lambda: 100 * MIB)
    monkeypatch.setattr("dataplane.resources.load_pyverbs", lambda: None)
    config = GatewayConfig.model_construct(
        cluster_hostname=["storage"], storage_backend=backend, shared_memory_size=20 * MIB
    )
    checker = PathChecker(config, [], tmp_path)
    plan = plan_to_message(make_plan([TestCard(f"S{number}") for number in range(12)]), 1)
    for cards, slot in enumerate(plan.slots, 1):
        slot.card.paths[0].transport = "rdma"
        with capture_logs() as events:
            checker.check(plan)
        assert ["memlock" in event["problem"] for event in events] == [True] * (cards == first_error)


def test_the_capability_does_not_lift_the_memlock_limit_in_a_user_namespace(tmp_path: Path) -> None:
    config = GatewayConfig(shared_memory_size=20 * MIB)
    write(tmp_path / "proc/self/status", "CapEff:\t4000")
    write(tmp_path / "proc/self/uid_map", "         0          0 4294967295")
    assert not memlock_problems(config, 8, 8 * MIB, tmp_path)
    write(tmp_path / "proc/self/uid_map", "         0     100000      65536")
    [problem] = memlock_problems(config, 8, 8 * MIB, tmp_path)
    assert "user namespace" in problem
    assert not memlock_problems(config, 8, 100 * MIB, tmp_path)


def test_verbs_check_passes_with_one_usable_adapter_or_without_pyverbs() -> None:
    assert not verbs_problems(fake_verbs(["mlx5_0", "mlx5_1"], denied={"mlx5_0"}))
    assert not verbs_problems(None)


@pytest.mark.parametrize(
    ("adapters", "reason"), [(None, "devices list"), ([], "lists none"), (["mlx5_0"], "Permission denied")]
)
def test_verbs_check_says_why_no_adapter_opens(adapters: list[str] | None, reason: str) -> None:
    [problem] = verbs_problems(fake_verbs(adapters, denied={"mlx5_0"}))
    assert all(part in problem for part in (reason, "ibverbs-providers"))


def test_rdma_path_without_devices_is_logged_once(tmp_path: Path) -> None:
    plan = plan_to_message(make_plan([TestCard("A")]), 1)
    checker = PathChecker(GatewayConfig(), [], tmp_path)
    with capture_logs() as events:
        checker.check(plan)
        assert not events
        plan.slots[0].card.paths[0].transport = "rdma"
        checker.check(plan)
        checker.check(plan)
    [event] = events
    assert "/dev/infiniband" in event["problem"]


@pytest.mark.parametrize("device", ["device", "lower_eth0/device"])
@pytest.mark.parametrize(("nic_node", "warnings"), [(-1, []), (0, []), (1, [[3]])])
def test_cores_on_another_numa_node(
    tmp_path: Path, device: str, nic_node: int, warnings: list[list[int]]
) -> None:
    write(tmp_path / f"sys/class/net/lo/{device}/numa_node", nic_node)
    (tmp_path / "sys/devices/system/cpu/cpu3/node0").mkdir(parents=True)
    with capture_logs() as events:
        PathChecker(GatewayConfig(), [3], tmp_path).check(
            plan_to_message(make_plan([TestCard("A"), TestCard("B")]), 1)
        )
    assert [event["cores"] for event in events] == warnings
