"""Incompatible versions in `clustercli status`, on a real cluster."""

from contextlib import suppress

import pytest
from akv_client._protocol import handshake
from akv_client.errors import ClientError

from controlplane.local import LocalCluster
from tests.support.cli import run_cli
from tests.support.procs import wait_until


def test_refused_client_is_named_with_both_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(cards=1, capacity=64 << 20, hosts=1) as cluster:

        def status() -> str:
            return run_cli(cluster.hosts[0].endpoint, "--output", "json", "status").stdout

        def is_named() -> bool:
            with suppress(ClientError):
                cluster.gateway.connect(namespace="team-a").close()
            return "'team-a' is refused: it speaks wire protocol 7, but this gateway speaks 1" in status()

        assert "incompatible-version" not in status()
        monkeypatch.setattr(handshake, "_VERSION", 7)
        wait_until(is_named, "the status names the client", every=0.5)
