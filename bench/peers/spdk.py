"""Runs SPDK's NVMe/TCP target and `spdk_nvme_perf` from a built source tree."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from akvcli.local.process import Process
from bench.peers.install import run_command
from bench.peers.systems import HOST, wait_for_port
from bench.results import BenchmarkError
from controlplane.base.programs import find_program, free_port

NQN = "nqn.2016-06.io.spdk:bench"
NAMESPACE_BYTES = 512 << 20
BLOCK = 512
MEMORY_MIB = 1024
# Large enough to transfer a whole block in one command.
TRANSPORT = {"trtype": "TCP", "io_unit_size": 131072, "max_io_size": 2 << 20, "in_capsule_data_size": 8192}


@contextmanager
def target(tree: Path, core: int) -> Iterator[tuple[str, int, str]]:
    """Run `nvmf_tgt` with an in-memory namespace, and yield its address, port and NQN."""
    with tempfile.TemporaryDirectory() as directory:
        port, config = free_port(HOST), Path(directory, "nvmf_tgt.json")
        config.write_text(json.dumps(_config(port)))
        command = [*_program(tree, "nvmf_tgt"), "-m", hex(1 << core), "--no-huge", "--no-pci"]
        command += ["-s", MEMORY_MIB, "-r", Path(directory, "spdk.sock"), "-c", config]
        with Process("nvmf_tgt", command, Path(directory, "nvmf_tgt.log")) as server:
            wait_for_port(server, port)
            yield HOST, port, NQN


def _program(tree: Path, name: str) -> list[object]:
    return [find_program("env"), f"LD_LIBRARY_PATH={tree / 'build/lib'}", tree / "build/bin" / name]


def _config(port: int) -> dict[str, object]:
    listen = {"trtype": "TCP", "adrfam": "IPv4", "traddr": HOST, "trsvcid": str(port)}
    malloc = {"name": "M0", "num_blocks": NAMESPACE_BYTES // BLOCK, "block_size": BLOCK}
    steps = [
        ("nvmf_create_transport", TRANSPORT),
        ("nvmf_create_subsystem", {"nqn": NQN, "allow_any_host": True, "serial_number": "BENCH1"}),
        ("nvmf_subsystem_add_ns", {"nqn": NQN, "namespace": {"bdev_name": "M0"}}),
        ("nvmf_subsystem_add_listener", {"nqn": NQN, "listen_address": listen}),
    ]
    nvmf = [{"method": method, "params": params} for method, params in steps]
    bdev = [{"method": "bdev_malloc_create", "params": malloc}]
    return {"subsystems": [{"subsystem": "bdev", "config": bdev}, {"subsystem": "nvmf", "config": nvmf}]}


def perf(tree: Path, port: int, core: int, *, operation: str, size: int, depth: int) -> float:
    """Run `spdk_nvme_perf` for one second and return its throughput in GB/s."""
    output = run_command(
        *(*_program(tree, "spdk_nvme_perf"), "--no-huge", "-s", MEMORY_MIB // 2, "-c", hex(1 << core)),
        *("-q", depth, "-o", size, "-w", operation, "-t", 1),
        *("-r", f"trtype:TCP adrfam:IPv4 traddr:{HOST} trsvcid:{port} subnqn:{NQN}"),
        timeout=60.0,
    )
    speed = total_mib_per_s(output)
    if speed is None:
        raise BenchmarkError(f"spdk_nvme_perf printed no total:\n{output}")
    return speed * 2**20 / 1e9


def total_mib_per_s(output: str) -> float | None:
    """Parse MiB/s from the line `Total : IOPS MiB/s average min max`."""
    for line in output.splitlines():
        name, _, columns = line.partition(":")
        if name.strip() == "Total" and len(columns.split()) >= 2:
            return float(columns.split()[1])
    return None
