"""Checks of the backend, memory limit, hugepages, locked memory, RDMA devices and NUMA placement.

The `root` argument of the functions is the directory that contains sys, proc and dev.
"""

from __future__ import annotations

import math
import os
import resource
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

import psutil

from akv.v1 import plan_pb2
from controlplane.base.cgroups import cgroup_limit, memory_limit
from controlplane.base.files import read_or_empty
from controlplane.base.logging import get_logger
from controlplane.base.resolver import source_address
from controlplane.base.verbs import Verbs, adapter_problems, load_pyverbs
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT, QUEUE_MEMORY_BYTES
from dataplane._native import BACKENDS, load_rdma_libraries, read_dhchap_secret

log = get_logger("dataplane")

_ROOT = Path("/")
_MIB = 1 << 20
_HUGEPAGE_BYTES = 2 * _MIB
_CAP_IPC_LOCK = 14
# Locked memory for queues, bounce buffers and SPDK's heap (card/spdk/environment.cpp).
_LOCKED_BASE_BYTES = 64 * _MIB
_LOCKED_BYTES_PER_QUEUE = 2 * _MIB
# Besides the arenas, a memory limit must cover the process itself and the inline values (sent over a socket).
_PROCESS_BYTES = 128 * _MIB
_MIN_INLINE_BYTES = 128 * _MIB
_INLINE_BYTES = 1024 * _MIB
_SMALLEST_BUDGET = 16 * _MIB
# _IDLE_HEAP_BYTES and _MIN_SOCKET_BYTES are included in _PROCESS_BYTES. The part of a memory limit that no
# other budget uses is split equally between socket buffers and page tables.
_IDLE_HEAP_BYTES = 64 * _MIB
_MIN_SOCKET_BYTES = 32 * _MIB
_UNLIMITED_PAGE_TABLE_BYTES = 64 << 30


@dataclass(frozen=True, slots=True)
class MemoryBudgets:
    """Limits, in bytes, on the memory that clients can make the dataplane allocate.

    Attributes:
        shared: The shared-memory arenas of all sessions.
        inline: The buffers for values sent over a socket, and for prefix copies between cards.
        page_tables: The page tables that map clients' registered regions. Any excess counts against `shared`.
        sockets: The kernel's socket buffers for the connections to cards, or 0 for no limit.
        heap: The anonymous memory above which malloc must release its free pages, or 0 for no limit.
    """

    shared: int
    inline: int
    page_tables: int = _UNLIMITED_PAGE_TABLE_BYTES
    sockets: int = 0
    heap: int = 0


def check_resources(config: GatewayConfig, held_hugepage_bytes: int = 0) -> list[str]:
    """Return the problems that prevent a start. RDMA is checked only if a fixed list of cards uses it."""
    problems = backend_problems(config, BACKENDS)
    problems += hugepage_problems(config.hugepages_size, held=held_hugepage_bytes)
    problems += memory_problems(config)
    if not config.dynamic_devices and (cards := _listed_rdma_cards(config)):
        problems += [f"storage_devices: {problem}" for problem in rdma_problems(config, cards)]
    return problems


def check_dhchap_secrets(config: GatewayConfig) -> list[str]:
    """Check that the DH-HMAC-CHAP secrets can be loaded, except a secret that akv-control will fetch."""
    problems = []
    for key in ("dhchap_secret_file", "dhchap_ctrl_secret_file"):
        path = getattr(config, key)
        if path is None or (key == "dhchap_secret_file" and config.cluster_secret):
            continue
        try:
            read_dhchap_secret(path)
        except ValueError as error:
            problems.append(f"{key}: {error}")
    return problems


def _listed_rdma_cards(config: GatewayConfig) -> int:
    return len({device.serial for device in config.storage_devices or [] if device.transport == "rdma"})


def backend_problems(config: GatewayConfig, backends: Collection[str]) -> list[str]:
    if config.storage_backend not in backends:
        return [
            f"storage_backend: {config.storage_backend!r} is not in this build; set storage_backend: "
            "kv-nvme, or build with AKV_SPDK=on (docs/cluster/gateways.md#use-spdk)"
        ]
    if config.storage_backend == "kv-spdk" and config.nvme_tcp_digests == "require":
        return ["nvme_tcp_digests: SPDK cannot enforce 'require'; write 'prefer', or use kv-nvme"]
    return []


def memory_problems(config: GatewayConfig, root: Path = _ROOT) -> list[str]:
    limit = _memory_limit(config, root)
    needed = _PROCESS_BYTES + _backend_bytes(config) + 2 * _SMALLEST_BUDGET
    if limit is None or limit >= needed:
        return []
    return [
        f"memory_limit: the dataplane needs {math.ceil(needed / _MIB)} MiB, but this setting or its "
        f"cgroup allows {limit // _MIB} MiB; raise the limit"
    ]


def _memory_limit(config: GatewayConfig, root: Path) -> int | None:
    return min(
        (limit for limit in (config.memory_limit, memory_limit(root)) if limit is not None), default=None
    )


def memory_budgets(config: GatewayConfig, root: Path = _ROOT) -> MemoryBudgets:
    """Fit the budgets into the memory limit, and warn if that lowers `shared_memory_size`."""
    shared = config.shared_memory_size
    inline = max(_INLINE_BYTES, 4 * config.max_value_size)
    limit = _memory_limit(config, root)
    if limit is None:
        return MemoryBudgets(shared, inline)
    reserved = _PROCESS_BYTES + _backend_bytes(config)
    available = limit - reserved
    # Hugepages do not count against the memory limit.
    ordinary = max(shared - config.hugepages_size, 0)
    granted = min(ordinary, max(available - _MIN_INLINE_BYTES, _SMALLEST_BUDGET))
    if granted < ordinary:
        shared -= ordinary - granted
        needed = ordinary + reserved + _MIN_INLINE_BYTES
        log.warning(
            "Capping shared_memory_size to fit the memory limit",
            configured=config.shared_memory_size,
            capped=shared,
            memory_limit=limit,
            fix=f"lower shared_memory_size, or raise the limit to {needed}",
        )
    inline = min(inline, max(available - granted, _SMALLEST_BUDGET))
    if inline < config.max_value_size:
        log.info("The memory limit bounds the values sent over a socket", largest=inline, memory_limit=limit)
    spare = max(available - granted - inline, 0)
    return MemoryBudgets(
        shared,
        inline,
        page_tables=spare // 2,
        sockets=_MIN_SOCKET_BYTES + spare // 2,
        heap=_IDLE_HEAP_BYTES + _backend_bytes(config) + inline,
    )


def _backend_bytes(config: GatewayConfig) -> int:
    """Return the bytes that the backend needs for its queues to the cards.

    The result includes SPDK's heap, which is not in hugepages and so counts against the memory limit.
    """
    spdk = config.storage_backend == "kv-spdk"
    # Do not count a list that peers supply, because a peer with many paths could then prevent a restart.
    listed = 0 if config.dynamic_devices else len(config.storage_devices or [])
    paths = max(listed, DEFAULT_CARD_LIMIT)
    # Budget for the maximum number of cards in two cases: if cards can join while this process runs, and with
    # SPDK over RDMA, which pins the whole heap regardless of the number of cards.
    cards_can_join = config.cluster_hostname or config.dynamic_devices
    if cards_can_join or (spdk and _listed_rdma_cards(config)):
        paths = max(paths, MAX_CARD_LIMIT)
    return _initiator_bytes(config, paths) if spdk else QUEUE_MEMORY_BYTES * paths * config.workers()


def _initiator_bytes(config: GatewayConfig, cards: int) -> int:
    return _LOCKED_BASE_BYTES + _LOCKED_BYTES_PER_QUEUE * cards * config.workers()


def hugepage_problems(size: int, root: Path = _ROOT, held: int = 0) -> list[str]:
    """Check that the host and this container's cgroup can supply `size` bytes of hugepages.

    `held` bytes count as free, because a running gateway releases them when it restarts.
    """
    needed = math.ceil(size / _HUGEPAGE_BYTES)
    pool = root / "sys/kernel/mm/hugepages/hugepages-2048kB"
    total, free, reserved = (_read_int(pool / f"{name}_hugepages") or 0 for name in ("nr", "free", "resv"))
    found = free - reserved + held // _HUGEPAGE_BYTES
    problem = f"hugepages_size: {size} needs {needed} hugepages of 2 MiB, but"
    if found < needed:
        # vm.nr_hugepages would reserve pages of the default size, which can be 512 MiB or 1 GiB.
        command = f"echo {total + needed - found} | sudo tee {pool}/nr_hugepages"
        return [f"{problem} {found} are free; run `{command}`"]
    limit = cgroup_limit(root, "hugetlb", "hugetlb.2MB.max", "hugetlb.2MB.limit_in_bytes")
    if limit is not None and limit // _HUGEPAGE_BYTES < needed:
        return [
            f"{problem} this container may use {limit // _HUGEPAGE_BYTES}; "
            f"set its request and limit to hugepages-2Mi: {2 * needed}Mi"
        ]
    return []


def rdma_problems(config: GatewayConfig, cards: int, root: Path = _ROOT) -> list[str]:
    """Return the first problem that prevents RDMA connections to `cards` cards, or an empty list."""
    return (
        _device_node_problems(root)
        or memlock_problems(config, cards, raise_memlock_limit(), root)
        or _library_problems()
        or verbs_problems(load_pyverbs())
    )


def _device_node_problems(root: Path) -> list[str]:
    directory = root / "dev/infiniband"
    for pattern in ("uverbs*", "rdma_cm"):
        if not any(os.access(node, os.R_OK | os.W_OK) for node in directory.glob(pattern)):
            return [
                f"RDMA needs 1 accessible /dev/infiniband/{pattern} device, but found 0; run `modprobe "
                "rdma_ucm` on the host, and mount /dev/infiniband into the container"
            ]
    return []


def _library_problems() -> list[str]:
    try:
        load_rdma_libraries()
    except RuntimeError as error:
        return [str(error)]
    return []


def verbs_problems(verbs: Verbs | None) -> list[str]:
    """Check that at least one RDMA adapter can be opened. Without pyverbs, the check is skipped.

    Opening an adapter reveals a missing provider library, or a cgroup rule that denies access to the device.
    """
    if verbs is None:
        return []
    try:
        names = [device.name.decode() for device in verbs.list_devices()]
    except verbs.error as error:
        reason = str(error)
    else:
        problems = adapter_problems(verbs, names)
        if len(problems) < len(names):
            return []
        reason = problems[0] if problems else "libibverbs lists none"
    return [
        f"RDMA needs 1 device that can be opened, but found 0 ({reason}); install ibverbs-providers, and "
        "give the container access to the device"
    ]


def raise_memlock_limit() -> int:
    """Raise the soft RLIMIT_MEMLOCK to the hard limit, and return the limit in bytes, or RLIM_INFINITY."""
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard, hard))
    return hard


def memlock_problems(config: GatewayConfig, cards: int, limit: int, root: Path = _ROOT) -> list[str]:
    """Check that the memlock `limit`, in bytes, allows one RDMA device to register all arenas and queues."""
    # SPDK pins its whole heap, which is sized for the maximum number of cards.
    pinned_cards = MAX_CARD_LIMIT if config.storage_backend == "kv-spdk" else cards
    needed = config.shared_memory_size + _initiator_bytes(config, pinned_cards)
    status = (root / "proc/self/status").read_text(encoding="utf-8")
    capabilities = int(status.partition("CapEff:")[2].split()[0], 16)
    # The kernel honours IPC_LOCK only in the initial user namespace, which maps every uid.
    user_namespace = read_or_empty(root / "proc/self/uid_map").split() not in ([], ["0", "0", "4294967295"])
    exempt = capabilities >> _CAP_IPC_LOCK & 1 and not user_namespace
    if limit == resource.RLIM_INFINITY or limit >= needed or exempt:
        return []
    fix = (
        "raise it (`--ulimit memlock=-1`), because IPC_LOCK has no effect in a user namespace"
        if user_namespace
        else "set LimitMEMLOCK=infinity, or add the IPC_LOCK capability"
    )
    return [
        f"RDMA needs to lock {math.ceil(needed / _MIB)} MiB plus the clients' regions, but the memlock "
        f"limit is {limit / _MIB:g} MiB; {fix}"
    ]


def interface_towards(address: str) -> str | None:
    """Return the local interface whose IP address the kernel would use to reach `address`, or None.

    No packet is sent.
    """
    source = source_address(address)
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address.partition("%")[0] == source for entry in entries):
            return name
    return None


def numa_nodes(interface: Path) -> set[int]:
    """Return the NUMA nodes of a network interface, given its sysfs directory.

    For a bond or a VLAN, return the nodes of the underlying interfaces.
    """
    node = _read_int(interface / "device/numa_node")
    if node is not None and node >= 0:
        return {node}
    return {node for lower in interface.glob("lower_*") for node in numa_nodes(lower)}


class PathChecker:
    """Checks this host's RDMA setup and NUMA placement against the card addresses in each plan.

    Each problem is logged once, and never stops a running gateway.
    """

    def __init__(self, config: GatewayConfig, worker_cores: Iterable[int], root: Path = _ROOT) -> None:
        self._config = config
        self._cores = list(worker_cores)
        self._root = root
        self._rdma_cards_checked = 0
        self._interfaces: set[str] = set()

    def check(self, plan: plan_pb2.Plan) -> None:
        cards = sum(any(path.transport == "rdma" for path in slot.card.paths) for slot in plan.slots)
        if cards > self._rdma_cards_checked:
            problems = rdma_problems(self._config, cards, self._root)
            self._rdma_cards_checked = MAX_CARD_LIMIT if problems else cards
            for problem in problems:
                log.error("This host is not set up for the cards' RDMA paths", problem=problem)
        for path in (path for slot in plan.slots for path in slot.card.paths):
            if self._cores and (name := interface_towards(path.traddr)) and name not in self._interfaces:
                self._interfaces.add(name)
                self._check_numa(name)

    def _check_numa(self, interface: str) -> None:
        nodes = numa_nodes(self._root / "sys/class/net" / interface)
        cpus = self._root / "sys/devices/system/cpu"
        remote = [
            core
            for core in self._cores
            if not any((cpus / f"cpu{core}/node{node}").exists() for node in nodes)
        ]
        if nodes and remote:
            log.warning(
                "Workers and NIC are on different NUMA nodes",
                interface=interface,
                nic_nodes=sorted(nodes),
                cores=remote,
                fix=f"choose core_list from /sys/devices/system/node/node{min(nodes)}/cpulist",
            )


def _read_int(file: Path) -> int | None:
    try:
        return int(read_or_empty(file))
    except ValueError:
        return None
