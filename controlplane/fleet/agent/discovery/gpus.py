"""GPU discovery through NVML, with a fallback to the PCI bus when the driver is unavailable."""

from __future__ import annotations

import ctypes
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import pynvml

from akv.v1 import agent_pb2
from controlplane.fleet.agent.discovery.sysfs import entries, read_number, read_text
from controlplane.fleet.agent.shards.state import TOKEN_VARIABLE

_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD"}
# VGA, 3D and other display controllers, and AMD's accelerators ("processing accelerator").
_CLASSES = ("0x0300", "0x0302", "0x0380", "0x1200")
_FABRIC_STATES = {0: "not supported", 1: "not started", 2: "in progress", 3: "completed"}
_NO_NUMA = -1
_FABRIC_INFO_VERSION = 0x02000024

T = TypeVar("T")


class _FabricInfo(ctypes.Structure):
    """nvmlGpuFabricInfo_v2_t. The class of nvidia-ml-py 12.560 has a wrong length for `cluster_uuid`."""

    _fields_ = (
        ("version", ctypes.c_uint),
        ("cluster_uuid", ctypes.c_uint8 * 16),
        ("status", ctypes.c_uint),
        ("clique_id", ctypes.c_uint),
        ("state", ctypes.c_uint8),
        ("health_mask", ctypes.c_uint),
    )


def pci_gpus(sys_root: Path, problem: str) -> list[agent_pb2.Gpu]:
    """List the GPUs on the PCI bus, and mark each with `problem` so that the scheduler does not use it."""
    gpus: list[agent_pb2.Gpu] = []
    for path in entries(sys_root / "bus" / "pci" / "devices"):
        vendor = _VENDORS.get(read_text(path / "vendor"))
        if vendor and read_text(path / "class").startswith(_CLASSES):
            device = read_text(path / "device").removeprefix("0x")
            gpus.append(
                agent_pb2.Gpu(
                    index=len(gpus),
                    uuid=path.name,
                    model=f"{vendor} {device}",
                    pci_address=path.name,
                    numa_node=read_number(path / "numa_node", _NO_NUMA),
                    problems=[problem],
                )
            )
    return gpus


class GpuReader:
    """Samples GPU state."""

    def __init__(self, sys_root: Path, proc_root: Path) -> None:
        self._sys = sys_root
        self._proc = proc_root
        self._initialized = False

    def read(self) -> list[agent_pb2.Gpu]:
        """Read all GPUs. After a driver error, NVML is initialized again on the next call."""
        try:
            if not self._initialized:
                pynvml.nvmlInit()
                self._initialized = True
            count = pynvml.nvmlDeviceGetCount()
            driver = pynvml.nvmlSystemGetDriverVersion()
            return [self._gpu(index, driver) for index in range(count)]
        except pynvml.NVMLError as error:
            self._close()
            return pci_gpus(self._sys, f"the driver is unavailable: {error}")

    def _close(self) -> None:
        if self._initialized:
            self._initialized = False
            with suppress(pynvml.NVMLError):
                pynvml.nvmlShutdown()

    def _gpu(self, index: int, driver: str) -> agent_pb2.Gpu:
        gpu = agent_pb2.Gpu(index=index, driver_version=driver, numa_node=_NO_NUMA)
        try:
            handle = pynvml.nvmlDeviceGetHandleByIndex(index)
            gpu.uuid = pynvml.nvmlDeviceGetUUID(handle)
            gpu.model = pynvml.nvmlDeviceGetName(handle)
            if pci := _query(lambda: pynvml.nvmlDeviceGetPciInfo(handle), None):
                gpu.pci_address = _pci_address(pci.busId)
                device = self._sys / "bus" / "pci" / "devices" / gpu.pci_address
                gpu.numa_node = read_number(device / "numa_node", _NO_NUMA)
            # A GPU that shares the host's memory, as in DGX Spark, reports none.
            if memory := _query(lambda: pynvml.nvmlDeviceGetMemoryInfo(handle), None):
                gpu.memory_total_bytes = memory.total
                gpu.memory_used_bytes = memory.used
            gpu.problems.extend(self._problems(handle))
            # Ignore every error, because old drivers and GPUs without NVLink fail with different codes.
            with suppress(pynvml.NVMLError):
                gpu.fabric.CopyFrom(_read_fabric(index, handle))
        except pynvml.NVMLError as error:  # for example, the GPU has fallen off the PCI bus
            gpu.uuid = gpu.uuid or f"unreadable-{index}"
            gpu.problems.append(f"can't be read: {error}")
        return gpu

    def _problems(self, handle: Any) -> list[str]:
        problems = []
        uncorrected, volatile = pynvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, pynvml.NVML_VOLATILE_ECC
        if _query(lambda: pynvml.nvmlDeviceGetTotalEccErrors(handle, uncorrected, volatile), 0):
            problems.append("uncorrectable memory errors since the driver was loaded")
        rows: Sequence[int] = _query(lambda: pynvml.nvmlDeviceGetRemappedRows(handle), (0, 0, 0, 0))
        if rows[3]:
            problems.append("row remapping failed: replace the GPU")
        elif rows[2]:
            problems.append("row remapping is pending: reset the GPU")
        # For a driver without this function, the unversioned name raises an exception that is no NVMLError.
        processes: Sequence[Any] = _query(lambda: pynvml.nvmlDeviceGetComputeRunningProcesses_v3(handle), ())
        foreign_pids = sorted(process.pid for process in processes if not self._is_shard_process(process.pid))
        problems += [
            f"process {pid} ({self._process_name(pid)}) is using the GPU but is not a shard"
            for pid in foreign_pids
        ]
        return problems

    def _is_shard_process(self, pid: int) -> bool:
        try:
            environment = (self._proc / str(pid) / "environ").read_bytes()
        except OSError:
            return False
        return any(entry.startswith(f"{TOKEN_VARIABLE}=".encode()) for entry in environment.split(b"\0"))

    def _process_name(self, pid: int) -> str:
        return read_text(self._proc / str(pid) / "comm") or "unknown"


def _query(query: Callable[[], T], default: T) -> T:
    """Run an NVML query, or return `default` if the GPU or driver does not support it."""
    try:
        return query()
    except (pynvml.NVMLError_NotSupported, pynvml.NVMLError_FunctionNotFound):
        return default


def _read_fabric(index: int, handle: Any) -> agent_pb2.GpuFabric:
    info = _FabricInfo(version=_FABRIC_INFO_VERSION)
    # Unlike its other functions, this function of pynvml passes its argument to the library unchanged.
    pynvml.nvmlDeviceGetGpuFabricInfoV(handle, ctypes.byref(info))
    return agent_pb2.GpuFabric(
        index=index,
        state=_FABRIC_STATES.get(info.state, str(info.state)),
        status=f"NVML status {info.status}" if info.status else "",
        cluster_uuid=str(uuid.UUID(bytes=bytes(info.cluster_uuid))) if any(info.cluster_uuid) else "",
        clique_id=info.clique_id,
        bandwidth={1: "degraded", 2: "full"}.get(info.health_mask & 3, ""),
    )


def _pci_address(bus_id: str) -> str:
    """Convert an NVML bus ID (8-digit domain, upper case) to the kernel's format."""
    domain, _, rest = bus_id.lower().partition(":")
    return f"{domain[-4:]}:{rest}"


def read_imex(proc_root: Path, dev: Path = Path("/dev")) -> agent_pb2.Imex:
    """Read the state of IMEX, NVIDIA's inter-node memory exchange service."""
    channels = len([p for p in entries(dev / "nvidia-caps-imex-channels") if p.name.startswith("channel")])
    running = any(
        read_text(path / "comm").startswith("nvidia-imex")
        for path in entries(proc_root)
        if path.name.isdecimal()
    )
    state = "running" if running else "stopped" if channels else "absent"
    return agent_pb2.Imex(state=state, channels=channels)
