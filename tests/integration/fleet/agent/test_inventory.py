"""Hardware discovery, from a fake sysfs and a stub of NVML through the agent stream to the operator API."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pynvml
import pytest

from akv.v1 import fleet_pb2
from controlplane.fleet.agent.engines.environment import DesiredEngine, Environment
from tests.support.addresses import LoopbackNet
from tests.support.agents import agent, write_config
from tests.support.etcd import EtcdCluster
from tests.support.fleet import FAST, SECONDS, FleetHost, leading
from tests.support.nvml import CLUSTER_UUID, Gpu, install_driver
from tests.support.paths import REPO_ROOT
from tests.support.sysfs import infiniband, write_tree
from tests.support.waiting import eventually

DATA = REPO_ROOT / "tests" / "data" / "agent"
MASTER = "sm lid 1 sm guid 0x248a0703008a2d5e, activity count 36 priority 14 state 3 SMINFO_MASTER"


def write_sysfs(root: Path) -> None:
    """Create two NUMA nodes, two GPUs, an InfiniBand adapter and a recorded soft RoCE adapter."""
    write_tree(root, json.loads((DATA / "sysfs_rxe0.json").read_text()))
    infiniband(root, "mlx5_0")
    for number, address in enumerate(("0000:02:00.0", "0000:1a:00.0")):
        device = f"bus/pci/devices/{address}"
        kind = {"vendor": "0x10de", "class": "0x030200", "device": "0x2330", "numa_node": str(number)}
        write_tree(root, {f"{device}/{name}": f"{text}\n" for name, text in kind.items()})
        node = f"devices/system/node/node{number}"
        write_tree(
            root, {f"{node}/cpulist": f"{number}\n", f"{node}/meminfo": f"Node {number} MemTotal: 1000 kB\n"}
        )


def write_procfs(root: Path, shared: Path) -> None:
    mounts = f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:5 / {shared} rw - nfs4 host:/weights rw\n"
    write_tree(
        root,
        {
            "cpuinfo": "processor\t: 0\nmodel name\t: EPYC 9654\n",
            "meminfo": "MemFree: 1 kB\nMemTotal:        2048 kB\n",
            "self/mountinfo": mounts,
            "77/comm": "nvidia-imex\n",
        },
    )


@asynccontextmanager
async def node(etcd: EtcdCluster, folder: Path, address: str) -> AsyncIterator[FleetHost]:
    """Run a leader and an agent that has one engine and weights on NFS."""
    shared = folder / "nfs"
    write_tree(shared, {"llama/model.safetensors": "x" * 8192})
    write_sysfs(folder / "sys")
    write_procfs(folder / "proc", shared)
    engine = Environment(folder / "engines", DesiredEngine("vllm", "0.11"))
    (engine.path / "bin").mkdir(parents=True)
    engine.python.touch()
    engine.finish({})
    keys: dict[str, Any] = {
        "address": address,
        "sys_root": str(folder / "sys"),
        "proc_root": str(folder / "proc"),
        "weight_roots": [{"path": str(shared)}],
    }
    async with (
        leading(etcd, timeouts=FAST) as host,
        agent(write_config(folder, "gpu-1", host.api, **keys)),
    ):
        yield host


async def wait_node(
    host: FleetHost, matches: Callable[[fleet_pb2.GetNodeResponse], bool], description: str
) -> fleet_pb2.GetNodeResponse:
    nodes = host.term.inventory.nodes
    await eventually(lambda: "gpu-1" in nodes, "the node registers", SECONDS)
    request = fleet_pb2.GetNodeRequest(node_id="gpu-1")
    async with host.operator() as stub:
        for _ in range(int(SECONDS / 0.1)):
            details: fleet_pb2.GetNodeResponse = await stub.GetNode(request, timeout=SECONDS)
            if matches(details):
                return details
            await asyncio.sleep(0.1)
    raise AssertionError(f"not {description}: {details}")


async def test_reports_hardware_and_driver_failure(
    etcd: EtcdCluster, agent_folder: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_domain = Gpu(2, fabric_state=3, clique=7, health_mask=2)
    driver = install_driver(monkeypatch, in_domain, Gpu(26, remapping_failed=1))
    tool = agent_folder / "tools" / "sminfo"
    write_tree(tool.parent, {"sminfo": f"#!/bin/sh\necho 'sminfo: {MASTER}'\n"})
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tool.parent}:/usr/bin:/bin")
    async with node(etcd, agent_folder, loopback_net.host(1)) as host:

        def complete(details: fleet_pb2.GetNodeResponse) -> bool:
            managed = any(port.sm_guid for port in details.node.ib_ports.ports)
            return managed and bool(details.node.engines.versions) and details.HasField("load")

        details = await wait_node(host, complete, "complete")
        check_gpus(details)
        check_host(details, agent_folder)
        driver.driver_error = pynvml.NVML_ERROR_UNKNOWN
        dead = await wait_node(host, lambda now: now.node.gpus[0].uuid.startswith("0000:"), "read from PCI")
    assert [gpu.uuid for gpu in dead.node.gpus] == ["0000:02:00.0", "0000:1a:00.0"]
    assert all("the driver is unavailable" in gpu.problems[0] for gpu in dead.node.gpus)
    assert (dead.summary.gpus, dead.summary.gpus_unhealthy, dead.summary.gpus_free) == (2, 2, 0)


def check_gpus(details: fleet_pb2.GetNodeResponse) -> None:
    good, bad = details.node.gpus
    assert (good.uuid, good.model, good.pci_address, good.numa_node) == (
        "GPU-2",
        "NVIDIA H100",
        "0000:02:00.0",
        0,
    )
    assert (good.memory_total_bytes, good.memory_used_bytes) == (80 << 30, 2 << 30)
    assert (good.fabric.state, good.fabric.clique_id) == ("completed", 7)
    assert good.fabric.cluster_uuid == CLUSTER_UUID
    assert list(bad.problems) == ["row remapping failed: replace the GPU"]
    assert details.summary.gpus_unhealthy == 1


def check_host(details: fleet_pb2.GetNodeResponse, folder: Path) -> None:
    register = details.node
    assert (register.cpu.model, register.memory_total_bytes) == ("EPYC 9654", 2048 * 1024)
    assert [(numa.cpus, numa.memory_total_bytes) for numa in register.cpu.numa_nodes] == [
        ("0", 1_024_000),
        ("1", 1_024_000),
    ]
    systems = {system.path: system.shared for system in register.storage.file_systems}
    assert systems == {"/": False, str(folder / "nfs"): True}
    assert [(one.path, one.size_bytes, one.shared) for one in register.weights.weights] == [
        (str(folder / "nfs" / "llama"), 8192, True)
    ]
    assert dict(register.engines.versions) == {"vllm": "0.11"}
    assert {"vllm", "sglang", "llamacpp"} <= set(register.installable_engines)
    ports = {port.hca: port for port in register.ib_ports.ports}
    infini, roce = ports["mlx5_0"], ports["rxe0"]
    assert (infini.state, infini.rate_gbps, infini.link_layer) == ("ACTIVE", 400, "InfiniBand")
    assert infini.counters["port_xmit_data"] == 4000
    assert (infini.sm_guid, infini.sm_priority, infini.sm_state) == ("248a0703008a2d5e", 14, "master")
    assert (roce.link_layer, roce.network, roce.sm_guid) == ("Ethernet", "rdma0", "")
    assert list(details.summary.fabrics) == ["ib-fe80000000000000", "roce"]
    assert register.imex.state == "running"
