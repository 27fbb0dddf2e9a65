"""A proxy in the environment is for downloads, and calls within the cluster bypass it."""

from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from tests.support.cli import query
from tests.support.fleet_node import fleet_node
from tests.support.http_proxy import set_proxy


def test_local_cluster_forms_and_an_agent_registers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_proxy(monkeypatch)
    with LocalCluster(cards=1, hosts=1) as cluster, fleet_node(cluster, tmp_path / "gpu-1"):
        assert len(query(cluster, "fleet", "nodes")["nodes"]) == 1
