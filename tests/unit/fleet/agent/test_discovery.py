"""Hardware discovery from recorded /sys and /proc trees and a stub of NVML."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pynvml
import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.base.verbs import adapter_problems
from controlplane.fleet.agent.discovery import subnet_managers
from controlplane.fleet.agent.discovery.gpus import GpuReader, pci_gpus, read_imex
from controlplane.fleet.agent.discovery.host import (
    memory_total,
    mount_of,
    mount_points,
    operating_system,
    read_cpu,
    read_load,
    read_storage,
)
from controlplane.fleet.agent.discovery.infiniband import (
    assign_fabrics,
    read_ports,
    roce_v2_gid,
)
from controlplane.fleet.agent.fabric.bandwidth import PerftestOutputError, parse_bandwidth
from controlplane.fleet.agent.ports import count_connections, is_listening
from tests.support.nvml import CLUSTER_UUID, QUERY_ERRORS, Gpu, install_driver
from tests.support.paths import REPO_ROOT
from tests.support.sysfs import infiniband, write_tree
from tests.support.verbs import fake_verbs

DATA = REPO_ROOT / "tests" / "data" / "agent"


@pytest.fixture
def rxe(tmp_path: Path) -> Path:
    """Recreate the sysfs of a Linux 6.1 guest with soft RoCE."""
    return write_tree(tmp_path / "sys", json.loads((DATA / "sysfs_rxe0.json").read_text()))


def test_soft_roce_as_recorded(rxe: Path) -> None:
    [port] = read_ports(rxe)
    assert (port.hca, port.port, port.state, port.physical_state) == ("rxe0", 1, "ACTIVE", "LinkUp")
    assert (port.link_layer, port.rate_gbps, port.network) == ("Ethernet", 2, "rdma0")
    assert port.node_guid == "3c1249fffe1ab59a"
    assert port.counters["link_downed"] == 0
    assert roce_v2_gid(rxe, "rxe0", 1) == 1
    assert [(f.fabric, list(f.hcas)) for f in assign_fabrics([port], {})] == [("roce", ["rxe0"])]


def test_infiniband_ports(tmp_path: Path) -> None:
    infiniband(tmp_path, "mlx5_0")
    infiniband(tmp_path, "mlx5_1", state="1: DOWN", rate="10 Gb/sec (4X SDR)")
    infiniband(tmp_path, "mlx5_2", rate="200 Gb/sec (4X HDR)")
    ports = read_ports(tmp_path)
    assert [port.state for port in ports] == ["ACTIVE", "DOWN", "ACTIVE"]
    first = ports[0]
    assert (first.rate_gbps, first.sm_lid, first.gid_prefix) == (400, 17, "fe80000000000000")
    assert first.port_guid == "b8cef60300d56e2a"
    assert first.counters["port_xmit_data"] == 4000
    assert first.counters["symbol_error"] == 3
    [usual] = assign_fabrics(ports, {})
    expected = ("ib-fe80000000000000", ["mlx5_0", "mlx5_2"], 200)
    assert (usual.fabric, list(usual.hcas), usual.rate_gbps) == expected
    named = assign_fabrics(ports, {"storage": ["mlx5_2", "mlx5_1"]})
    assert [(f.fabric, list(f.hcas)) for f in named] == [
        ("ib-fe80000000000000", ["mlx5_0"]),
        ("storage", ["mlx5_2"]),
    ]


def test_incomplete_sysfs_is_tolerated(tmp_path: Path) -> None:
    write_tree(
        tmp_path,
        {"class/infiniband/broken/ports/1/state": "", "class/infiniband/broken/ports/x/state": "4: ACTIVE"},
    )
    write_tree(
        tmp_path, {"class/infiniband/broken/ports/1/rate": "fast", "class/infiniband/none/node_guid": "0:0"}
    )
    [port] = read_ports(tmp_path)
    assert (port.hca, port.port, port.state, port.rate_gbps) == ("broken", 1, "", 0)
    assert read_ports(tmp_path / "nothing") == []
    assert roce_v2_gid(tmp_path, "broken", 1) is None


def test_roce_v2_prefers_routable_gid(tmp_path: Path) -> None:
    base = "class/infiniband/m/ports/1"
    gids = {
        "0": ("fe80:0000:0000:0000:0000:0000:0000:0001", "IB/RoCE v1"),
        "1": ("fe80:0000:0000:0000:0000:0000:0000:0001", "RoCE v2"),
        "2": ("0000:0000:0000:0000:0000:0000:0000:0000", "RoCE v2"),
        "10": ("2001:0db8:0000:0000:0000:0000:0000:0001", "RoCE v2"),
    }
    for index, (gid, kind) in gids.items():
        write_tree(tmp_path, {f"{base}/gids/{index}": gid, f"{base}/gid_attrs/types/{index}": kind})
    assert roce_v2_gid(tmp_path, "m", 1) == 10
    mapped = "0000:0000:0000:0000:0000:ffff:0a00:0001"
    write_tree(tmp_path, {f"{base}/gids/11": mapped, f"{base}/gid_attrs/types/11": "RoCE v2"})
    assert roce_v2_gid(tmp_path, "m", 1) == 11


def test_roce_ports_group_by_the_subnet_of_their_gid(rxe: Path) -> None:
    write_tree(rxe, {"class/infiniband/rxe0/ports/1/gid_attrs/ndevs/1": "lo", "class/net/lo/mtu": "9000"})
    [port] = read_ports(rxe)
    assert (port.network, port.subnet, port.mtu) == ("lo", "127.0.0.0/8", 9000)
    other = pb.IbPort(hca="rxe1", state="ACTIVE", link_layer="Ethernet", subnet="10.1.0.0/24")
    assert [one.fabric for one in assign_fabrics([port, other], {})] == [
        "roce-10.1.0.0/24",
        "roce-127.0.0.0/8",
    ]


def test_subnet_manager_query_failures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    roce = pb.IbPort(hca="rxe0", port=1, state="ACTIVE", link_layer="Ethernet")
    port = pb.IbPort(hca="mlx5_0", port=1, state="ACTIVE", link_layer="InfiniBand")
    assert subnet_managers.query_subnet_managers(roce) == pb.IbPort()
    assert "install infiniband-diags" in subnet_managers.query_subnet_managers(port).sm_error
    program = tmp_path / "sminfo"
    program.write_text("#!/bin/sh\nexec /bin/sleep 60\n")
    program.chmod(0o755)
    monkeypatch.setattr(subnet_managers, "QUERY_SECONDS", 0.2)
    assert "timed out" in subnet_managers.query_subnet_managers(port).sm_error


def test_inaccessible_adapter_is_reported() -> None:
    verbs = fake_verbs(["mlx5_0", "mlx5_1"], denied={"mlx5_1"})
    assert adapter_problems(verbs, ["mlx5_0", "mlx5_1"]) == [
        "adapter mlx5_1 can't be opened: Permission denied"
    ]
    assert adapter_problems(None, ["mlx5_0"]) == []


def test_reads_gpus_from_nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_tree(tmp_path, {"bus/pci/devices/0000:1a:00.0/numa_node": "1"})
    write_tree(
        tmp_path / "proc",
        {"10/environ": "A=1\0AKV_SHARD_TOKEN=x\0", "11/environ": "B=1\0", "11/comm": "miner\n"},
    )
    install_driver(
        monkeypatch,
        Gpu(26, pids=(10, 11), fabric_error=pynvml.NVML_ERROR_INVALID_ARGUMENT),
        Gpu(2, ecc_errors=5),
        Gpu(3, remapping_pending=1),
        Gpu(4, remapping_pending=1, remapping_failed=1),
        Gpu(5, memory_error=pynvml.NVML_ERROR_GPU_IS_LOST),
    )
    gpus = GpuReader(tmp_path, tmp_path / "proc").read()
    first = gpus[0]
    assert (first.uuid, first.model, first.pci_address) == ("GPU-26", "NVIDIA H100", "0000:1a:00.0")
    assert (first.numa_node, first.driver_version) == (1, "570.86")
    assert first.memory_used_bytes == 26 << 30
    assert [list(gpu.problems) for gpu in gpus] == [
        ["process 11 (miner) is using the GPU but is not a shard"],
        ["uncorrectable memory errors since the driver was loaded"],
        ["row remapping is pending: reset the GPU"],
        ["row remapping failed: replace the GPU"],
        ["can't be read: GPU is lost"],
    ]
    assert not first.HasField("fabric")


def test_falls_back_to_pci_until_driver_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_tree(
        tmp_path,
        {
            "bus/pci/devices/0000:1a:00.0/vendor": "0x10de",
            "bus/pci/devices/0000:1a:00.0/class": "0x030200",
            "bus/pci/devices/0000:1a:00.0/device": "0x2330",
            "bus/pci/devices/0000:00:02.0/vendor": "0x10de",
            "bus/pci/devices/0000:00:02.0/class": "0x020000",
            "bus/pci/devices/0000:00:03.0/vendor": "0x8086",
            "bus/pci/devices/0000:00:03.0/class": "0x030000",
        },
    )
    driver = install_driver(monkeypatch, Gpu(26))
    reader = GpuReader(tmp_path, tmp_path)
    assert not reader.read()[0].problems
    driver.driver_error = pynvml.NVML_ERROR_UNKNOWN
    [gpu] = reader.read()
    assert (gpu.uuid, gpu.model) == ("0000:1a:00.0", "NVIDIA 2330")
    assert "the driver is unavailable" in gpu.problems[0]
    driver.driver_error = 0
    assert reader.read()[0].uuid == "GPU-26"
    assert (driver.initializations, driver.users) == (2, 1)
    assert pci_gpus(tmp_path / "nothing", "x") == []


def test_an_nvlink_domain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_driver(
        monkeypatch,
        Gpu(1, fabric_state=3, clique=7, health_mask=0b1010),
        Gpu(2, fabric_state=3, clique=7, health_mask=1, fabric_status=15),
        Gpu(3),
    )
    fabric, degraded, outside = (gpu.fabric for gpu in GpuReader(tmp_path, tmp_path).read())
    assert fabric.cluster_uuid == CLUSTER_UUID
    assert (fabric.state, fabric.clique_id, fabric.bandwidth, fabric.status) == ("completed", 7, "full", "")
    assert (degraded.index, degraded.bandwidth, degraded.status) == (1, "degraded", "NVML status 15")
    assert (outside.state, outside.cluster_uuid) == ("not supported", "")


@pytest.mark.parametrize("query", QUERY_ERRORS)
def test_unsupported_query_is_no_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, query: str) -> None:
    install_driver(monkeypatch, Gpu(1, clique=7, **{query: pynvml.NVML_ERROR_NOT_SUPPORTED}))
    [gpu] = GpuReader(tmp_path, tmp_path).read()
    assert (gpu.uuid, list(gpu.problems)) == ("GPU-1", [])
    assert gpu.memory_total_bytes == (0 if query == "memory_error" else 80 << 30)
    assert gpu.fabric.clique_id == (0 if query == "fabric_error" else 7)


def test_old_driver_is_no_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    newer = ("RemappedRows", "ComputeRunningProcesses_v3", "GpuFabricInfoV")
    install_driver(monkeypatch, Gpu(1), missing=[f"nvmlDeviceGet{name}" for name in newer])
    [gpu] = GpuReader(tmp_path, tmp_path).read()
    assert (gpu.uuid, list(gpu.problems)) == ("GPU-1", [])


def test_imex(tmp_path: Path) -> None:
    assert read_imex(tmp_path, tmp_path).state == "absent"
    write_tree(tmp_path, {"nvidia-caps-imex-channels/channel0": "", "nvidia-caps-imex-channels/channel1": ""})
    assert (read_imex(tmp_path, tmp_path).state, read_imex(tmp_path, tmp_path).channels) == ("stopped", 2)
    write_tree(tmp_path, {"77/comm": "nvidia-imex\n"})
    assert read_imex(tmp_path, tmp_path).state == "running"


def test_host_facts_from_a_tree(tmp_path: Path) -> None:
    write_tree(
        tmp_path,
        {
            "devices/system/node/node0/cpulist": "0-31\n",
            "devices/system/node/node0/meminfo": "Node 0 MemTotal:       1000 kB\nNode 0 MemFree: 3 kB\n",
            "devices/system/node/node1/cpulist": "32-63\n",
            "devices/system/node/possible": "0-1\n",
            "cpuinfo": "processor\t: 0\nmodel name\t: EPYC 9654\n",
            "meminfo": "MemFree: 1 kB\nMemTotal:        2048 kB\n",
            "os-release": 'NAME="x"\nPRETTY_NAME="Debian GNU/Linux 12 (bookworm)"\n',
        },
    )
    cpu = read_cpu(tmp_path, tmp_path)
    assert cpu.model == "EPYC 9654"
    assert [(node.id, node.cpus, node.memory_total_bytes) for node in cpu.numa_nodes] == [
        (0, "0-31", 1_024_000),
        (1, "32-63", 0),
    ]
    assert memory_total(tmp_path) == 2048 * 1024
    assert operating_system(tmp_path) == "Debian GNU/Linux 12 (bookworm)"
    assert memory_total(tmp_path / "nothing") == 0


def test_reads_real_load_and_storage() -> None:
    load = read_load()
    assert load.cpu_count > 0
    assert load.memory_available_bytes > 0
    [entry, *_] = read_storage([Path("/"), Path("/not/there/yet")], Path("/proc"))
    assert 0 < entry.free_bytes <= entry.total_bytes


def test_mounts(tmp_path: Path) -> None:
    write_tree(
        tmp_path,
        {
            "self/mountinfo": "1 0 8:1 / / rw - ext4 /dev/sda rw\n"
            "2 1 0:5 / /mnt/a\\040b rw,noatime shared:2 master:1 - nfs4 h:/x rw\n"
            "3 1 0:6 / /mnt/a\\040b/c rw - ext4 /dev/sdb rw\nrubbish\n"
        },
    )
    mounts = mount_points(tmp_path)
    assert mount_of(Path("/mnt/a b/d"), mounts) == (Path("/mnt/a b"), "nfs4")
    assert mount_of(Path("/mnt/a b/c/d"), mounts) == (Path("/mnt/a b/c"), "ext4")
    assert mount_of(Path("/etc"), mounts) == (Path("/"), "ext4")


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_connections_of_a_port(family: socket.AddressFamily) -> None:
    address = "127.0.0.1" if family == socket.AF_INET else "::1"
    with socket.create_server((address, 0), family=family) as server:
        port = server.getsockname()[1]
        assert is_listening(port)
        assert count_connections(port) == 0
        with socket.create_connection((address, port)) as client, server.accept()[0]:
            assert count_connections(port) == 1
            assert not is_listening(client.getsockname()[1])


def test_perftest_as_recorded() -> None:
    found = parse_bandwidth((DATA / "ib_write_bw.txt").read_text())
    assert found.peak_gbps == pytest.approx(57.61 * 8 * 2**20 / 1e9)
    assert found.average_gbps == pytest.approx(30.30 * 8 * 2**20 / 1e9)
    sizes = parse_bandwidth((DATA / "ib_write_bw_all.txt").read_text())
    assert sizes.average_gbps == pytest.approx(50.11 * 8 * 2**20 / 1e9)


def test_perftest_in_gigabits_with_columns_in_another_order() -> None:
    heading = " #bytes BW average[Gb/sec]  BW peak[Gb/sec] #iterations MsgRate[Mpps]\n"
    table = heading + " 65536  \t390.1 391.2\t5000  0.7\n"
    assert parse_bandwidth(table).average_gbps == 390.1
    assert parse_bandwidth(table).peak_gbps == 391.2


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        ("", "no table"),
        ("Couldn't connect to 10.0.0.1:18515\n", "no table"),
        (" #bytes #iterations BW peak[Gb/sec] BW average[Gb/sec] MsgRate[Mpps]\n", "no row"),
        (" #bytes BW average[Gb/sec]\n 1 2\n", "no column 'BW peak'"),
        (" #bytes BW peak[lines/s] BW average[Gb/sec]\n 1 2 3\n", "'lines/s', which is not known"),
        (" #bytes BW peak[Gb/sec] BW average[Gb/sec]\n 1 x 3\n", "'x', not a number"),
    ],
)
def test_malformed_perftest_output(output: str, reason: str) -> None:
    with pytest.raises(PerftestOutputError, match=reason):
        parse_bandwidth(output)
