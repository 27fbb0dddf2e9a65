"""Connection options and argument validation."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from clustercli.main import hoist_global_options
from clustercli.target import Target, TargetError, read_target
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role
from tests.support.cli import run_cli
from tests.support.pki import TestAuthority


@pytest.fixture
def files(tmp_path: Path) -> CredentialFiles:
    return TestAuthority(tmp_path).issue(Role.ADMIN, "alice")


def target_of(
    host: str | None, files: CredentialFiles | None, admin_socket: Path = Path("/nowhere")
) -> Target:
    if files is None:
        return read_target(host, None, None, None, admin_socket)
    return read_target(host, files.ca, files.certificate, files.key, admin_socket)


def test_default_target_prefers_admin_socket(tmp_path: Path, files: CredentialFiles) -> None:
    path = tmp_path / "s"
    assert target_of(None, None, path).address == "127.0.0.1:5000"
    assert target_of(None, None, path).is_fallback
    assert not target_of("127.0.0.1", None, path).is_fallback
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        assert target_of(None, None, path).address == f"unix:{path}"
        assert target_of("127.0.0.9", None, path).address == "127.0.0.9:5000"
        assert target_of(None, files, path).address == "127.0.0.1:5000"


def test_certificate_allows_remote_host(files: CredentialFiles) -> None:
    target = target_of("storage-1", files)
    assert target.address == "storage-1:5000"
    assert target.credentials is not None
    assert target.credentials.identity.name == "alice"
    assert target.files == files


@pytest.mark.parametrize(
    ("host", "message"),
    [
        ("192.0.2.7", "not a loopback address: give --ca, --cert and --key"),
        ("[2001:db8::1]:5000", "not a loopback address"),
        ("storage-1:99999", "--host: port"),
    ],
)
def test_invalid_or_unencrypted_remote_host_is_rejected(host: str, message: str) -> None:
    with pytest.raises(TargetError, match=message):
        target_of(host, None)


def test_conflicting_options_are_rejected(files: CredentialFiles) -> None:
    with pytest.raises(TargetError, match=r"--cert, --key is missing: --ca, --cert and --key go together"):
        read_target("storage-1", files.ca, None, None)
    with pytest.raises(TargetError, match="takes no certificate"):
        target_of("unix:/run/x.sock", files)
    files.key.chmod(0o644)
    with pytest.raises(TargetError, match="is open to others"):
        target_of("storage-1", files)


def test_tls_options_after_command() -> None:
    assert hoist_global_options(["get_cluster", "--ca", "a", "--cert=b", "--key", "c"]) == [
        "--ca", "a", "--cert=b", "--key", "c", "get_cluster",
    ]  # fmt: skip


@pytest.mark.parametrize("value", ["nan", "-nan", "inf", "1e400", "0", "-1", "ten", ""])
@pytest.mark.parametrize(
    "arguments",
    [
        ["--timeout", "{}", "get_members"],
        ["get_members", "--watch", "--every", "{}"],
        ["fleet", "models", "stop", "m", "--for", "{}"],
    ],
)
def test_invalid_durations_are_rejected(arguments: list[str], value: str) -> None:
    outcome = run_cli("--host", "127.0.0.1:1", *(word.format(value) for word in arguments))
    assert outcome.returncode == 2, outcome
    assert "Traceback" not in outcome.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["plan", "--num-dbs", "99999999999"],
        ["events", "--limit", "99999999999"],
        ["fleet", "models", "start", "m", "--replicas", "99999999999"],
        ["fleet", "models", "start", ""],
        ["fleet", "fabrics", "scan", "gpu-1", "mlx5_0/" + "1" * 5000],
        ["remove_node", "-n", "\udcff"],
        ["create_cluster", "--name", "\udcff\udcfe"],
    ],
)
def test_unencodable_arguments_are_rejected(arguments: list[str]) -> None:
    outcome = run_cli("--host", "127.0.0.1:1", *arguments)
    assert outcome.returncode == 2, outcome
    assert "Traceback" not in outcome.stderr
