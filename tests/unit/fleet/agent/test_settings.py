"""Validation of agent.yaml and AKV_AGENT_* variables."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from controlplane.base.config.errors import ConfigError
from controlplane.fleet.agent.main import main
from controlplane.fleet.agent.settings import AgentConfig
from controlplane.security.pki import Role
from tests.support.pki import TestAuthority

LOOPBACK = {
    "node_id": "gpu-1",
    "address": "127.0.0.1",
    "cluster_hostname": "127.0.0.2,127.0.0.3:5001,[::1]",
    "cluster_security": "insecure-loopback",
}


def write(folder: Path, **keys: Any) -> Path:
    path = folder / "agent.yaml"
    path.write_text(yaml.safe_dump({key: value for key, value in keys.items() if value is not None}))
    return path


def load(folder: Path, environment: dict[str, str] | None = None, **keys: Any) -> Any:
    return AgentConfig.load_yaml(write(folder, **{**LOOPBACK, **keys}), environment or {})


def test_minimal_config(tmp_path: Path) -> None:
    config = load(tmp_path)
    assert [str(host) for host in config.cluster_hosts()] == [
        "127.0.0.2:5000",
        "127.0.0.3:5001",
        "[::1]:5000",
    ]
    assert config.cluster_credentials() is None
    assert sorted(config.engine_recipes()) == ["llamacpp", "sglang", "vllm"]


def test_environment_overrides_file(tmp_path: Path) -> None:
    environment = {"AKV_AGENT_NODE_ID": "gpu-2", "AKV_AGENT_HEARTBEAT_MS": "250", "OTHER": "x"}
    config = load(tmp_path, environment, heartbeat_ms=1000)
    assert (config.node_id, config.heartbeat_ms) == ("gpu-2", 250)


def test_custom_engine(tmp_path: Path) -> None:
    engine = {
        "package": "mine",
        "requirement": "mine=={version}",
        "command": ["{env}/bin/mine"],
        "probe": ["{env}/bin/mine", "--version"],
        "variants": {"cpu": {"pip_arguments": ["--no-index"]}},
    }
    recipe = load(tmp_path, engines={"mine": engine}).engine_recipes()["mine"]
    assert recipe.expand(recipe.command, "1", Path("/e")) == ("/e/bin/mine",)
    assert recipe.select_variant("", has_cuda=True) == "cpu"
    assert recipe.select_variant("cuda", has_cuda=True) is None


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"node_id": None}, "node_id: is missing"),
        ({"node_id": "a/b"}, "node_id: 'a/b' can't be a node's name"),
        ({"address": "host"}, "address: 'host' is not an IP address"),
        ({"cluster_hostname": "a,,b"}, "cluster_hostname: 'a,,b' has an empty entry"),
        ({"cluster_hostname": "127.0.0.1,127.0.0.1"}, "names 127.0.0.1 twice"),
        ({"cluster_hostname": "10.0.0.1"}, "10.0.0.1 is not a loopback address"),
        ({"cluster_hostname": "storage-1"}, "storage-1 is not a loopback address"),
        ({"cluster_security": None}, "cluster_ca: is missing, but the cluster requires a certificate"),
        ({"cluster_ca": "/x"}, "'/x' is unused with cluster_security: insecure-loopback"),
        ({"cluster_security": "none"}, "cluster_security: 'none' is not allowed"),
        ({"heartbeat": 5}, "heartbeat: is not a setting; did you mean heartbeat_ms?"),
        ({"heartbeat_ms": "5s"}, "write milliseconds without a unit or quotes, 5000"),
        ({"state_dir": "relative"}, "state_dir: 'relative' is not an absolute path"),
        ({"weight_roots": [{"path": "/w", "share": True}]}, "did you mean shared?"),
        ({"weight_roots": [{"path": "/w"}, {"path": "/w/inner"}]}, "is inside weight_roots[0].path"),
        (
            {"engines_dir": "/var/lib/akv/agent/engines"},
            "engines_dir: '/var/lib/akv/agent/engines' is inside",
        ),
        ({"fabrics": {"a": ["m0"], "b": ["m0"]}}, "has m0 on two fabrics"),
        ({"engines": {"UPPER": {"package": "p"}}}, "engines.UPPER.requirement: is missing"),
        ({"cgroup_root": "/sys/fs/cgroup\nx"}, "has unprintable characters"),
    ],
)
def test_invalid_settings(tmp_path: Path, keys: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(tmp_path, **keys)
    assert expected in str(error.value)


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("AKV_AGENT_NODEID", "x", "AKV_AGENT_NODEID: is not a setting; did you mean AKV_AGENT_NODE_ID?"),
        ("AKV_AGENT_FABRICS", "x", "AKV_AGENT_FABRICS: can't be parsed (Expecting value: line 1 col"),
        ("AKV_AGENT_HEARTBEAT_MS", "fast", "heartbeat_ms: 'fast' is not a whole number"),
    ],
)
def test_invalid_environment_variables(tmp_path: Path, variable: str, value: str, expected: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(tmp_path, {variable: value})
    assert expected in str(error.value)


def test_certificates_are_validated_on_load(tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path / "pki")

    def keys(role: Role, name: str) -> dict[str, Any]:
        files = authority.issue(role, name)
        paths = {"cluster_ca": files.ca, "cluster_cert": files.certificate, "cluster_key": files.key}
        return {"cluster_security": "mtls", **{key: str(path) for key, path in paths.items()}}

    config = load(tmp_path, **keys(Role.AGENT, "gpu-1"))
    assert config.cluster_credentials().load().identity.name == "gpu-1"
    wrong = {
        "belongs to host gpu-1; use an agent certificate": keys(Role.HOST, "gpu-1"),
        "is not the certificate's name, 'gpu-9'": keys(Role.AGENT, "gpu-9"),
        "No such file": {**keys(Role.AGENT, "gpu-1"), "cluster_key": "/nowhere/key.pem"},
        "is not a CA certificate": {
            **keys(Role.AGENT, "gpu-1"),
            "cluster_ca": str(authority.issue(Role.AGENT, "gpu-1").certificate),
        },
    }
    for expected, given in wrong.items():
        with pytest.raises(ConfigError) as error:
            load(tmp_path, **given)
        assert expected in str(error.value)
    authority.issue(Role.AGENT, "gpu-1").key.chmod(0o644)
    with pytest.raises(ConfigError, match="open to others"):
        load(
            tmp_path,
            **{**keys(Role.AGENT, "gpu-2"), "cluster_key": str(tmp_path / "pki/agent-gpu-1/key.pem")},
        )


def test_validate_config_exit_codes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(tmp_path, **LOOPBACK)
    for arguments in (["--validate-config", str(path)], ["--config", str(path), "--validate-config"]):
        with pytest.raises(SystemExit) as exit_info:
            main(arguments)
        assert exit_info.value.code == 0
        assert "the configuration of node gpu-1 is valid" in capsys.readouterr().out
    write(tmp_path, **{**LOOPBACK, "node_id": ""})
    with pytest.raises(SystemExit) as exit_info:
        main(["--validate-config", str(path)])
    assert exit_info.value.code == 2
    assert "agent.yaml: node_id: ''" in capsys.readouterr().err
