"""Machine-dependent checks of gateway.yaml."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from controlplane.gateway.config.checks import (
    CONTROL_CHECKS,
    DATAPLANE_CHECKS,
    check_cluster,
    check_machine,
    check_secret_access,
    check_security,
    check_socket_directory,
    check_socket_group,
    check_validity,
)
from controlplane.gateway.config.namespace_secrets import load_namespace_secrets
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.server_paths import SYSTEM_PATHS
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet
from tests.support.gateway_yaml import DEVICE, EXAMPLE_YAML, changed, load
from tests.support.pki import TestAuthority
from tests.support.users import as_nobody


def usable(directory: Path, **changes: Any) -> GatewayConfig:
    """A configuration that this machine could run, with changes."""
    overrides = {
        "state_dir": str(directory),
        "status_file": str(directory / "s.prom"),
        "dataplane_socket": str(directory / "d.sock"),
        "client_socket": str(directory / "engines/c.sock"),
    }
    settings = {
        "core_list": None,
        "cluster_security": "insecure-loopback",
        "port": 1024,
        **overrides,
        **changes,
    }
    return load(directory, changed(**settings))


def test_valid_configuration_passes(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    assert check_machine(usable(tmp_path, bind_address=loopback_net.host(1))) == []


def test_manuals_settings_leave_the_client_socket_alone_in_its_directory(tmp_path: Path) -> None:
    config = load(tmp_path, EXAMPLE_YAML)
    assert config.client_socket == str(SYSTEM_PATHS.bound_gateway_socket) == "/run/akv/engines/gateway.sock"
    assert check_socket_directory(config) == []


@pytest.mark.parametrize("directory", ["engines", "engines/below", "link"])
@pytest.mark.parametrize(
    "key", ["dataplane_socket", "status_file", "state_dir", "namespace_secrets", "dhchap_secret_file"]
)
def test_file_in_the_directory_that_engines_mount_is_refused(
    short_path: Path, key: str, directory: str
) -> None:
    (short_path / "link").symlink_to("engines")
    config = usable(short_path, **{key: str(short_path / directory / "file")})
    assert any(f"engines mount with {key};" in problem for problem in check_machine(config, DATAPLANE_CHECKS))


MACHINE_PROBLEMS = [
    ({"client_socket_group": "no-such-group"}, "client_socket_group: 'no-such-group' does not exist"),
    (
        {"cluster_security": "mtls"},
        "cluster_ca: is not set and its default /etc/akv/gateway/ca.pem is missing, but the cluster requires",
    ),
    (
        {"cluster_security": "mtls", "cluster_ca": "/none", "cluster_cert": "/none", "cluster_key": "/none"},
        "cluster_cert: /none can't be read: No such file or directory",
    ),
    ({"cluster_key": "/x"}, "cluster_key: '/x' is unused with cluster_security: insecure-loopback"),
    (
        {"cluster_hostname": "127.0.0.1,192.0.2.1:5000"},
        "cluster_hostname: 192.0.2.1 is not a loopback address",
    ),
    ({"status_file": "/tmp/"}, "status_file: '/tmp/' is a directory; name a file in it"),
    ({"status_file": "/dev/null"}, "status_file: '/dev/null' would be replaced; name a regular file"),
    (
        {"bind_address": "0.0.0.0"},
        "bind_address: '0.0.0.0' lets every host use the cache; set namespace_secrets",
    ),
    (
        {"core_list": "4000-4004"},
        "core_list: '4000-4004' has cores that this process may not use (4000-4004)",
    ),
    ({"state_dir": "/dev/null/x"}, "state_dir: '/dev/null/x' can't be written"),
    ({"status_file": "/dev/null/x/s.prom"}, "/dev/null is not a directory"),
    (
        {"namespace_secrets": "/none/secrets.yaml"},
        "No such file or directory; write the file or remove namespace_secrets",
    ),
    ({"metrics": "192.0.2.77:9000"}, "metrics: '192.0.2.77:9000' can't be listened on: "),
    ({"bind_address": "192.0.2.77"}, "is not an address of this host"),
]


@pytest.mark.parametrize(
    ("changes", "line"), MACHINE_PROBLEMS, ids=lambda value: value[:30] if isinstance(value, str) else ""
)
def test_machine_problem_is_reported(
    tmp_path: Path, loopback_net: LoopbackNet, changes: dict[str, Any], line: str
) -> None:
    config = usable(tmp_path, **{"bind_address": loopback_net.host(1), **changes})
    assert line in "\n".join(check_machine(config))


@pytest.mark.root
def test_what_the_user_lacks_is_reported_with_its_fix(short_path: Path) -> None:
    short_path.chmod(0o755)
    secret = short_path / "card.secret"
    secret.touch(0o600)
    config = usable(short_path, client_socket_group=4242, dhchap_secret_file=str(secret))
    checks = (check_socket_group, check_secret_access)
    assert check_machine(config, checks) == []
    with as_nobody():
        group, access = check_machine(config, checks)
    assert "usermod -aG 4242 nobody" in group
    assert access.startswith("dhchap_secret_file:")


def test_port_in_use_is_reported(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    with socket.socket() as listener:
        listener.bind((loopback_net.host(1), 0))
        listener.listen()
        port = listener.getsockname()[1]
        (problem,) = check_machine(usable(tmp_path, bind_address=loopback_net.host(1), port=port))
    assert problem.startswith(f"port: {port} on {loopback_net.host(1)} is in use; choose a free port")


SECRETS = [
    (f"a: '{'0' * 64}'\n", None),
    (f"a: '{'0f' * 32}'\nmodel-7b: '{'1e' * 32}'\n", None),
    ("a: '00'\n", "a: the secret has 1 bytes; write 64 hexadecimal digits"),
    ("a: SWORDFISH\n", "a: the secret is not hexadecimal"),
    ("a: 12345678\n", "a: the secret is not text"),
    ("", "has no namespace; write NAME: SECRET lines"),
    (f"{'n' * 129}: '{'0' * 64}'\n", "a namespace has 1 to 128 bytes"),
]


@pytest.mark.parametrize(("text", "line"), SECRETS)
def test_secrets_are_validated_without_leaking(
    tmp_path: Path, loopback_net: LoopbackNet, text: str, line: str | None
) -> None:
    secrets = tmp_path / "secrets.yaml"
    secrets.touch(0o600)
    secrets.write_text(text)
    config = usable(tmp_path, bind_address=loopback_net.host(1), namespace_secrets=str(secrets))
    problems = check_machine(config)
    if line is None:
        assert problems == []
        assert all(len(secret) == 32 for secret in load_namespace_secrets(secrets).values())
    else:
        assert line in "\n".join(problems)
        assert "SWORDFISH" not in "\n".join(problems)


def test_world_readable_secrets_are_rejected(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    secrets = tmp_path / "secrets.yaml"
    secrets.write_text("a: b")
    secrets.chmod(0o644)
    config = usable(tmp_path, bind_address=loopback_net.host(1), namespace_secrets=str(secrets))
    (problem,) = check_machine(config)
    assert "chmod 600" in problem


def credentials(authority: TestAuthority, role: Role) -> dict[str, str]:
    files = authority.issue(role, "pod-1")
    return {
        "cluster_security": "mtls",
        "cluster_ca": str(files.ca),
        "cluster_cert": str(files.certificate),
        "cluster_key": str(files.key),
    }


def test_certificate_must_have_the_gateway_role(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    authority = TestAuthority(tmp_path / "pki")
    overrides = {"bind_address": loopback_net.host(1), "cluster_hostname": "192.0.2.1"}
    right = usable(tmp_path, **overrides, **credentials(authority, Role.GATEWAY))
    assert check_machine(right) == []
    wrong = usable(tmp_path, **overrides, **credentials(authority, Role.ADMIN))
    assert "is the certificate of admin pod-1; a gateway needs its own" in "\n".join(check_machine(wrong))


def test_the_manuals_file_needs_only_certificates_in_the_default_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = load(tmp_path, EXAMPLE_YAML.replace("kv-nvme", "kv-spdk"))
    files = config.cluster_credentials()
    assert files is not None
    paths = {str(files.ca), str(files.certificate), str(files.key)}
    assert paths == {f"/etc/akv/gateway/{name}.pem" for name in ("ca", "cert", "key")}
    assert (config.storage_backend, config.port) == ("kv-spdk", 5557)
    issued = TestAuthority(tmp_path / "pki").issue(Role.GATEWAY, "pod-1").load()
    monkeypatch.setattr("os.path.lexists", paths.__contains__)
    monkeypatch.setattr(type(files), "load", lambda *_, **__: issued)
    assert check_machine(config, (check_security, check_cluster, check_validity)) == []


def test_a_fixed_card_list_needs_no_certificate(tmp_path: Path) -> None:
    config = usable(
        tmp_path, cluster_hostname=None, cluster_security=None, storage_devices=[DEVICE], port=None
    )
    assert config.cluster_credentials() is None
    assert check_machine(config) == []


def test_the_dataplane_needs_no_certificate(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    config = usable(tmp_path, bind_address=loopback_net.host(1), cluster_security="mtls")
    assert check_machine(config, DATAPLANE_CHECKS) == []
    assert check_machine(config, CONTROL_CHECKS) != []
