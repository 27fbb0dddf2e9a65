"""Builds heartbeats from the difference between the last reported inventory and the current one."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping

import psutil

from akv.v1 import agent_pb2
from controlplane.fleet.agent.process_id import is_running
from controlplane.fleet.agent.shards.shard import Shard

# A change in free space is reported once it reaches both STORAGE_STEP_BYTES and 1/STORAGE_STEP_DIVISOR of the
# file system's size.
STORAGE_STEP_BYTES = 256 << 20
STORAGE_STEP_DIVISOR = 1000


def build_heartbeat(
    reported: agent_pb2.Register,
    current: agent_pb2.Register,
    load: agent_pb2.NodeLoad,
    *,
    ports_changed: bool = False,
) -> agent_pb2.Heartbeat:
    """Build a heartbeat with the load and every field that changed.

    Args:
        reported: The inventory that was last reported to the leader.
        current: The current inventory.
        load: The node's CPU and memory use, which every heartbeat includes.
        ports_changed: True if the previous heartbeat had new port counters. The counters are then sent again
            even if unchanged, so that the rates that the leader computes drop to zero when traffic stops.
    """
    heartbeat = agent_pb2.Heartbeat(load=load)
    if [gpu.memory_used_bytes for gpu in reported.gpus] != [gpu.memory_used_bytes for gpu in current.gpus]:
        heartbeat.gpu_memory.gpus.extend(
            agent_pb2.GpuMemory(index=gpu.index, used_bytes=gpu.memory_used_bytes) for gpu in current.gpus
        )
    known = _problems(reported)
    heartbeat.new_problems.extend(
        _problem(*problem) for problem in sorted(_problems(current) - known, key=str)
    )
    if _storage_changed(reported.storage.file_systems, current.storage.file_systems):
        heartbeat.storage.CopyFrom(current.storage)
    if reported.memory_total_bytes != current.memory_total_bytes:
        heartbeat.memory_total_bytes = current.memory_total_bytes
    if [gpu.fabric for gpu in reported.gpus] != [gpu.fabric for gpu in current.gpus]:
        heartbeat.gpu_fabric.gpus.extend(gpu.fabric for gpu in current.gpus)
    for name in ("weights", "engines", "provision", "ib_ports", "fabrics", "imex"):
        if getattr(reported, name) != getattr(current, name):
            getattr(heartbeat, name).CopyFrom(getattr(current, name))
    if ports_changed:
        heartbeat.ib_ports.CopyFrom(current.ib_ports)
    return heartbeat


def must_register(reported: agent_pb2.Register, current: agent_pb2.Register) -> bool:
    """Return True if the inventory changed in a way that only a full Register message can express.

    Heartbeats cannot report a change of the hardware or of the gateway's status, or a cleared problem.
    """
    return _hardware(reported) != _hardware(current) or bool(_problems(reported) - _problems(current))


def reported_after(
    reported: agent_pb2.Register, current: agent_pb2.Register, heartbeat: agent_pb2.Heartbeat
) -> agent_pb2.Register:
    """Return the inventory that the leader will have after it applies `heartbeat`."""
    known = agent_pb2.Register()
    known.CopyFrom(current)
    if not heartbeat.HasField("storage"):
        known.storage.CopyFrom(reported.storage)
    return known


def _storage_changed(reported: Iterable[agent_pb2.Storage], current: Iterable[agent_pb2.Storage]) -> bool:
    """Compare file systems, ignoring small changes in free space."""
    before, present = _by_path(reported), _by_path(current)
    if before.keys() != present.keys():
        return True
    for path, entry in present.items():
        old = before[path]
        step = max(STORAGE_STEP_BYTES, entry.total_bytes // STORAGE_STEP_DIVISOR)
        if (old.total_bytes, old.shared) != (entry.total_bytes, entry.shared):
            return True
        if abs(old.free_bytes - entry.free_bytes) >= step:
            return True
    return False


def _by_path(entries: Iterable[agent_pb2.Storage]) -> Mapping[str, agent_pb2.Storage]:
    return {entry.path: entry for entry in entries}


def _problems(register: agent_pb2.Register) -> set[tuple[str, int | None]]:
    """Return (text, GPU index) pairs. The index is None for a node-wide problem."""
    problems: set[tuple[str, int | None]] = {(problem.text, None) for problem in register.problems}
    return problems | {(text, gpu.index) for gpu in register.gpus for text in gpu.problems}


def _problem(text: str, gpu_index: int | None) -> agent_pb2.Problem:
    return agent_pb2.Problem(text=text, gpu_index=gpu_index)


def _hardware(register: agent_pb2.Register) -> object:
    gpus = [
        (gpu.index, gpu.uuid, gpu.model, gpu.memory_total_bytes, gpu.driver_version) for gpu in register.gpus
    ]
    return (gpus, register.cpu, register.address, register.gateway)


class LoadMeter:
    """Measures CPU and memory use of each shard's process tree."""

    def __init__(self) -> None:
        self._cpu_seconds: dict[tuple[int, int], float] = {}
        self._sampled_at = 0.0

    def read(self, shards: Iterable[Shard]) -> list[agent_pb2.ShardLoad]:
        """Return current RSS, and CPU use since the previous call (0 on the first)."""
        now = time.monotonic()
        elapsed = now - self._sampled_at if self._sampled_at else 0.0
        used: dict[tuple[int, int], float] = {}
        loads = [self._measure(shard, elapsed, used) for shard in shards if shard.engine is not None]
        self._cpu_seconds, self._sampled_at = used, now
        return loads

    def _measure(
        self, shard: Shard, elapsed: float, used: dict[tuple[int, int], float]
    ) -> agent_pb2.ShardLoad:
        seconds, resident = 0.0, 0
        for process in _process_tree(shard):
            try:
                with process.oneshot():
                    times, memory = process.cpu_times(), process.memory_info()
                    identity = (process.pid, int(process.create_time() * 100))
            except psutil.Error:
                continue
            used[identity] = times.user + times.system
            # A process without a previous sample is new, so all of its CPU time counts towards this interval.
            seconds += used[identity] - self._cpu_seconds.get(identity, 0.0)
            resident += memory.rss
        return agent_pb2.ShardLoad(
            shard_id=shard.spec.shard_id,
            cpu_cores=max(0.0, seconds) / elapsed if elapsed else 0.0,
            memory_rss_bytes=resident,
        )


def _process_tree(shard: Shard) -> list[psutil.Process]:
    engine = shard.engine
    if engine is None or not is_running(engine):
        return []
    try:
        process = psutil.Process(engine.pid)
        return [process, *process.children(recursive=True)]
    except psutil.Error:
        return []
