"""A client that is given no socket."""

from pathlib import Path

import pytest
from akv_client import Status, connect, discovery

from controlplane.gateway.server_paths import user_paths
from tests.support.dataplane import Dataplane
from tests.support.procs import wait_until


@pytest.mark.parametrize("owner", ["user", "system"])
def test_client_finds_a_server_that_starts_later(
    dataplane: Dataplane, short_path: Path, monkeypatch: pytest.MonkeyPatch, owner: str
) -> None:
    for variable in ("AKV_GATEWAY_SOCKET", "AKV_DIR"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(short_path))
    sockets = {"user": user_paths().gateway_socket, "system": short_path / "system.sock"}
    monkeypatch.setattr(discovery, "_SYSTEM_SOCKET", str(sockets["system"]))
    with connect(namespace="test") as client:
        assert all(str(path) in str(client.last_error) for path in sockets.values())
        sockets[owner].parent.mkdir(parents=True, exist_ok=True)
        sockets[owner].symlink_to(dataplane.client_socket)
        wait_until(lambda: client.put(["key"], [b"value"]) == [Status.OK], "the client stores a block")
