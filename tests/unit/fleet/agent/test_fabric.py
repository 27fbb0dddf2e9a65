"""Parsers for the fabric tools, and the host checks of `doctor --node`."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from akv.v1 import agent_pb2 as pb
from controlplane.fleet.agent.doctor import check_hugepages, check_memlock, check_mtu, check_rdma
from controlplane.fleet.agent.fabric.bandwidth import BandwidthTestError, parse_iperf
from controlplane.fleet.agent.fabric.scan import ScanError, parse_topology
from tests.support.sysfs import write_tree

SWITCH = 'Switch\t8 "S-0000000000200000"\t\t# "MF0;leaf:MQM9700/U1" enhanced port 0 lid 2 lmc 0\n'


@pytest.mark.parametrize("name", ["", "gpu-1 mlx5_0", 'x" lid 9 1xSDR "', '# "S-0000000000000001"[1]'])
@pytest.mark.parametrize(("mode", "rate"), [("4xNDR", 400), ("2xHDR", 100), ("4xFDR10", 40), ("??x???", 0)])
def test_device_name_cannot_change_a_link(name: str, mode: str, rate: int) -> None:
    line = f'[1]\t"H-0000000000100000"[1](100001) \t\t# "{name}" lid 3 {mode}\n'
    [link] = parse_topology(SWITCH + line).links
    assert (link.a.name, link.a.port_guid, link.rate_gbps) == (name, "0000000000100001", rate)


@pytest.mark.parametrize("text", ["", SWITCH, SWITCH + '[1]\t"H-00', "Ca 1\n"])
def test_incomplete_topology_is_rejected(text: str) -> None:
    with pytest.raises(ScanError):
        parse_topology(text)


@pytest.mark.parametrize("output", ["", "{", '{"end": {}}', '{"error": "unable to connect to server"}'])
def test_iperf_report_without_a_result_is_rejected(output: str) -> None:
    with pytest.raises(BandwidthTestError):
        parse_iperf(output)


@pytest.mark.parametrize(
    ("states", "results"), [("ACTIVE DOWN INIT", "ok warning failed"), ("DOWN", "failed"), ("", "skipped")]
)
def test_port_checks(tmp_path: Path, states: str, results: str) -> None:
    checks = check_rdma([pb.IbPort(hca="m", state=state) for state in states.split()], tmp_path)
    assert [check.result for check in checks if check.name.startswith("rdma")] == results.split()


@pytest.mark.parametrize(
    ("ethernet", "rdma", "result"),
    [
        (9000, None, "ok"),
        (1500, None, "warning"),
        (0, 4096, "ok"),
        (0, 2048, "warning"),
        (0, None, "skipped"),
    ],
)
def test_mtu_check(ethernet: int, rdma: int | None, result: str) -> None:
    assert check_mtu(pb.IbPort(mtu=ethernet), rdma).result == result


def test_memory_checks(tmp_path: Path) -> None:
    assert check_hugepages(tmp_path).result == "warning"
    write_tree(
        tmp_path / "kernel/mm/hugepages/hugepages-2048kB", {"nr_hugepages": "8", "free_hugepages": "3"}
    )
    check = check_hugepages(tmp_path)
    assert (check.result, check.text) == ("ok", "6 MiB free of 16 MiB reserved")
    assert [check_memlock(limit).result for limit in (resource.RLIM_INFINITY, 8 << 20)] == ["ok", "warning"]
