"""Incompatible versions in `clustercli alarms`, on a real cluster."""

import pytest
from akv_client import connect
from akv_client._protocol import handshake

from akvcli.local import LocalCluster
from tests.support.cli import cli
from tests.support.procs import wait_until


def test_refused_client_is_named_with_both_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(cards=1, capacity=64 << 20, hosts=1) as cluster:

        def alarms() -> str:
            return cli(cluster, "--output", "json", "alarms").stdout

        assert "incompatible-version" not in alarms()
        monkeypatch.setattr(handshake, "_VERSION", 7)
        expected = "'team-a' is refused: it speaks wire protocol 7, but this gateway speaks 1"
        with connect(cluster.gateway.socket, namespace="team-a"):
            wait_until(lambda: expected in alarms(), "the alarms name the client", every=0.5)
