"""The dataplane's host identifier and socket paths."""

from __future__ import annotations

import socket
import stat
from pathlib import Path

import pytest

from dataplane.host import HostSetupError, claim_socket, host_uuid, linked_socket


def test_host_uuid_persists(tmp_path: Path) -> None:
    created = host_uuid(tmp_path / "state")
    assert host_uuid(tmp_path / "state") == created
    file = tmp_path / "state" / "host_uuid"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_claim_socket_removes_only_stale_sockets(tmp_path: Path) -> None:
    path = tmp_path / "new" / "dp.sock"
    claim_socket("dataplane_socket", path)
    listener = socket.socket(socket.AF_UNIX)
    with listener:
        listener.bind(str(path))
        listener.listen()
        with pytest.raises(HostSetupError, match=r"dataplane_socket: .* is in use by another dataplane"):
            claim_socket("dataplane_socket", path)
        assert path.exists()
    claim_socket("dataplane_socket", path)
    assert not path.exists()
    path.write_text("regular file")
    with pytest.raises(HostSetupError, match="is not a socket"):
        claim_socket("dataplane_socket", path)
    with pytest.raises(HostSetupError, match="cannot be created"):
        claim_socket("dataplane_socket", path / "below" / "dp.sock")


def test_link_replaces_only_a_dead_socket_and_ends_with_the_dataplane(short_path: Path) -> None:
    path = short_path / "engines/gateway.sock"
    link = short_path / "gateway.sock"
    with socket.socket(socket.AF_UNIX) as other_gateway:
        other_gateway.bind(str(link))
        other_gateway.listen()
        with linked_socket(path):
            assert not link.is_symlink()
        assert link.is_socket()
    with linked_socket(path):
        assert link.readlink() == Path("engines/gateway.sock")
    with linked_socket(short_path / "second/gateway.sock"):
        assert list(short_path.iterdir()) == []
