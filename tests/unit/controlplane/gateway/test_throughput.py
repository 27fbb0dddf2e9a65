import os
from pathlib import Path

import pytest

from controlplane.gateway import throughput
from controlplane.gateway.throughput import UNKNOWN_LINK_RATE, link_rates, network_rate, workers_for_links
from tests.support.sysfs import infiniband, write_tree


def test_only_physical_links_that_are_up_count_and_each_counts_once(tmp_path: Path) -> None:
    assert network_rate(tmp_path) == UNKNOWN_LINK_RATE
    sysfs = tmp_path / "sys"
    interfaces = {"eth0": "100000 up", "eth1": "100000 down", "ens5": "-1 up", "bond0": "200000 up"}
    for name, text in interfaces.items():
        files = dict(zip(("speed", "operstate"), text.split(), strict=True))
        write_tree(sysfs / "class/net" / name, files if name == "bond0" else files | {"device/vendor": ""})
    infiniband(sysfs, "mlx5_0")
    infiniband(sysfs, "mlx5_1")
    infiniband(sysfs, "mlx5_2", state="1: DOWN")
    adapters = {"mlx5_0/device/net/eth0/mtu": "", "mlx5_1/device/vendor": "", "mlx5_2/device/vendor": ""}
    write_tree(sysfs / "class/infiniband", adapters)
    assert link_rates(tmp_path) == {"eth0": 12.5e9, "mlx5_1/1": 50e9}


@pytest.mark.parametrize(
    ("host_cores", "own_cores", "rate", "workers"),
    [
        (128, 128, 50e9, 23),
        (128, 128, 400e9, 32),
        (128, 128, 1e9, 4),
        (16, 16, 50e9, 8),
        (128, 5, 50e9, 4),
        (128, 1, 50e9, 1),
    ],
)
def test_workers_follow_the_links_within_the_cores(
    monkeypatch: pytest.MonkeyPatch, host_cores: int, own_cores: int, rate: float, workers: int
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: host_cores)
    monkeypatch.setattr(throughput, "usable_cores", lambda: own_cores)
    monkeypatch.setattr(throughput, "network_rate", lambda: rate)
    assert workers_for_links.__wrapped__() == workers
