"""Startup of awide-cluster: invalid settings or state give a one-line error and an exit code."""

from __future__ import annotations

import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.apps.awide_cluster.main import main
from controlplane.cluster.etcd.member_file import Membership, MembershipFile
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_cli, run_main
from tests.support.cluster_hosts import API_PORT, ClusterHost, cluster_hosts
from tests.support.procs import START, Program, python_module


def run_service(*arguments: str) -> tuple[int, str]:
    with Program(python_module("controlplane.apps.awide_cluster", *arguments)) as program:
        return program.wait_exit(), program.tail()


def configured(tmp_path: Path, net: LoopbackNet, **settings: str) -> ClusterHost:
    host = ClusterHost("storage-1", net.host(1), tmp_path)
    host.set_cards()
    host.configure(**settings)
    return host


def test_validate_config_accepts_valid_settings(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    configured(tmp_path, loopback_net)
    code, text = run_service("--config-dir", str(tmp_path / "config"), "--validate-config")
    assert (code, "host storage-1 are valid" in text) == (0, True)


def test_insecure_mode_must_be_explicit(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    """The default is mTLS, and unknown modes are rejected."""
    host = configured(tmp_path, loopback_net, AWC_SECURITY="")
    host.start()
    try:
        assert host.running.wait_event("ready", after=START)["security"] == "mtls"
        with pytest.raises(OSError, match="refused"):
            socket.create_connection((host.address, API_PORT), timeout=5)
    finally:
        host.stop()
    configured(tmp_path, loopback_net, AWC_SECURITY="insecure")
    code, text = run_service("--config-dir", str(tmp_path / "config"), "--validate-config")
    assert code == 2
    assert "AWC_SECURITY: 'insecure' is not allowed; write 'mtls' or 'insecure-loopback'" in text
    assert text.count("\n") == 0


def test_public_address_is_refused(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    configured(tmp_path, loopback_net, AWC_ADDRESS="192.0.2.1")
    code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert (code, "not a loopback address" in text) == (2, True)


def test_port_in_use_fails_at_startup(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    host = configured(tmp_path, loopback_net)
    with socket.create_server((host.address, API_PORT)):
        code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert code == 1
    assert f"cannot bind {host.address}:{API_PORT}" in text


def test_second_instance_fails_without_disturbing_the_first(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    """It would otherwise replace the admin socket and start a second etcd on the same data."""
    host = configured(tmp_path, loopback_net, AWC_SECURITY="mtls")
    host.secure = True
    host.start()
    try:
        code, text = run_service("--config-dir", str(tmp_path / "config"))
        assert (code, "stop it first" in text) == (1, True), text
        assert run_cli("--host", host.cli_target, "--output", "json", "get_members").returncode == 1
    finally:
        host.stop()


@pytest.mark.parametrize("setting", ["AWC_STATE_DIR", "AWC_ADMIN_SOCKET"])
def test_unwritable_path_fails_at_startup(tmp_path: Path, loopback_net: LoopbackNet, setting: str) -> None:
    (tmp_path / "file").write_text("")
    configured(tmp_path, loopback_net, AWC_SECURITY="mtls", **{setting: str(tmp_path / "file" / "x" / "y")})
    code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert code == 1
    assert "correct the setting" in text


def test_data_of_another_etcd_is_refused(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    host = configured(tmp_path, loopback_net)
    database = host.data_dir / "member/snap/db"
    host.start()
    try:
        database.parent.mkdir(parents=True)
        database.write_text("theirs")
        result = run_cli("--host", host.cli_target, "create_cluster", "--name", "kv-cache")
    finally:
        host.stop()
    assert (result.returncode, "AWC_DATA_DIR" in result.stderr) == (1, True)
    assert not host.member_file.exists()
    code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert (code, "AWC_DATA_DIR" in text) == (2, True)
    assert [path.name for path in host.data_dir.iterdir()] == ["member"]
    assert database.read_text() == "theirs"


def test_socket_of_another_program_is_not_replaced(
    tmp_path: Path, short_path: Path, loopback_net: LoopbackNet
) -> None:
    path = short_path / "theirs.sock"
    configured(tmp_path, loopback_net, AWC_SECURITY="mtls", AWC_ADMIN_SOCKET=str(path))
    with socket.create_server(str(path), family=socket.AF_UNIX):
        inode = path.stat().st_ino
        code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert (code, "AWC_ADMIN_SOCKET" in text) == (2, True)
    assert path.stat().st_ino == inode


def test_help_and_version() -> None:
    code, text = run_service("--help")
    assert (code, "--config-dir" in text) == (0, True)
    assert run_service("--version")[1].startswith("awide-cluster ")


@pytest.fixture
def host(tmp_path: Path, loopback_net: LoopbackNet) -> ClusterHost:
    """A stopped host with a valid member.json."""
    host = ClusterHost("host-1", loopback_net.host(1), tmp_path / "host-1")
    host.set_cards()
    host.configure()
    peer = f"http://{host.address}:2380"
    membership = Membership("member", "host-1", peer, "uuid", "kv-cache", f"host-1={peer}", 7, 8)
    MembershipFile(host.member_file.parent).save(membership)
    return host


@pytest.mark.parametrize(
    "tear",
    [
        lambda whole: b"",
        lambda whole: whole[: len(whole) // 2],
        lambda whole: whole[: len(whole) // 2].ljust(len(whole), b"\0"),
        lambda whole: whole.replace(b'"member_id": 7', b'"member_id": 9'),
        lambda whole: b"\xff" * len(whole),
    ],
    ids=["empty", "half", "zeros", "another id", "garbage"],
)
def test_corrupt_member_file_fails_at_startup(host: ClusterHost, tear: Callable[[bytes], bytes]) -> None:
    host.member_file.write_bytes(tear(host.member_file.read_bytes()))
    outcome = run_main(main, "awide-cluster", "--config-dir", str(host.directory / "config"))
    assert outcome.returncode == 2, outcome.stdout
    lines = [line for line in outcome.stderr.splitlines() if "member.json" in line]
    assert len(lines) == 1
    assert "member.json is invalid" in lines[0]
    assert "restore it, or remove it and run clustercli add_node" in lines[0]
    assert not (host.directory / "log" / "etcd.out").exists(), "etcd was not started"


@pytest.mark.parametrize(("version", "expected"), [(None, "cannot run"), ("3.4.23", "too old")])
def test_missing_or_old_etcd_fails_at_startup(
    tmp_path: Path, loopback_net: LoopbackNet, version: str | None, expected: str
) -> None:
    binary = tmp_path / "other-etcd"
    if version is not None:
        binary.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
        binary.chmod(0o755)
    configured(tmp_path, loopback_net, AWC_ETCD_BINARY=str(binary))
    code, text = run_service("--config-dir", str(tmp_path / "config"))
    assert code == 2
    assert expected in text
    assert "install-etcd.sh" in text


def test_admin_socket_path_may_contain_uri_syntax(short_path: Path, loopback_net: LoopbackNet) -> None:
    path = short_path / "a#b?c%41.sock"
    with cluster_hosts(short_path, loopback_net, 1, secure=True, AWC_ADMIN_SOCKET=str(path)):
        assert path.is_socket()
        assert run_cli("--host", f"unix:{path}", "create_cluster", "--name", "test").returncode == 0
