"""`akv run` and `akv-run` with a stand-in for the engine. tests/engines starts the real ones."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from akv_client.attach.folder import PROGRAM, write_client_folder

from tests.support.other_user import give_away
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT, START, Program, python_module
from tests.support.stand_in_engine import install_stand_in


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("client")
    write_client_folder(folder)
    return folder / PROGRAM


def environment(directory: Path, **variables: str) -> dict[str, str]:
    path = f"{directory}:{Path(sys.executable).parent}:/usr/bin"
    return {"PATH": path, "PYTHONPATH": str(directory), "XDG_CACHE_HOME": f"{directory}/cache", **variables}


def run(command: Sequence[str | Path], directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env=environment(directory, **variables),
        capture_output=True,
        text=True,
        timeout=DEFAULT_TIMEOUT,
        check=False,
    )


def test_akv_run_becomes_the_engine(tmp_path: Path) -> None:
    install_stand_in(tmp_path, "vllm", "0.36.2+cu130")
    arguments = ["serve", "M", "--wait", "--api-key", "private", "--dir", "x", "-o", "y", "--help"]
    command = python_module("akv.cli", "run", "--dir", tmp_path, "-o", "namespace=chat", "vllm", *arguments)
    with Program(command, env=environment(tmp_path)) as engine:
        report = engine.wait_event("started", after=START)
        assert report["pid"] == engine.pid
        engine.send_signal(signal.SIGTERM)
        assert engine.wait_exit() == 7

    *passed, _flag, config = report["arguments"]
    assert passed == [*arguments, "--shutdown-timeout", "20"]
    assert json.loads(config)["kv_connector_extra_config"] == {"namespace": "chat"}
    assert report["socket"] == f"{tmp_path}/gateway.sock"
    assert Path(report["client"]).is_relative_to(tmp_path / "cache/akv/client")
    assert report["plugins"] == ["akv_client.plugins:observe_vllm"]
    assert not report["has_server_packages"]
    messages = "\n".join(line for line in engine.lines if line.startswith("akv:"))
    assert "nothing is cached" in messages
    assert "private" not in messages


def test_other_connector_is_combined_if_the_release_can(launcher: Path, tmp_path: Path) -> None:
    config = tmp_path / "engine.yaml"
    config.write_text("kv-transfer-config:\n  kv_connector: NixlConnector\n")
    results = {}
    for release in ("0.32.0", "0.33.0"):
        install_stand_in(tmp_path / release, "vllm", release, sys.executable)
        results[release] = run(
            [launcher, "vllm", "serve", "M", "--kv-offloading-size=1", "--config", config],
            tmp_path / release,
        )
    assert "cannot run the CPU tier beside akv" in results["0.32.0"].stderr
    *passed, _flag, combined = json.loads(results["0.33.0"].stdout)["arguments"]
    assert passed == ["serve", "M", "--config", str(config), "--shutdown-timeout", "20"]
    assert "adding --shutdown-timeout 20 --kv-transfer-config" in results["0.33.0"].stderr
    assert len(json.loads(combined)["kv_connector_extra_config"]["connectors"]) == 3


@pytest.mark.parametrize(("address", "flag"), [("192.0.2.1", "--host=0.0.0.0"), ("2001:db8::1", "--host=::")])
def test_engine_listens_in_its_pods_family(launcher: Path, tmp_path: Path, address: str, flag: str) -> None:
    install_stand_in(tmp_path, "sglang", "1.0.1")
    result = run([launcher, "sglang", "serve", "M", "--host=0.0.0.0"], tmp_path, AKV_POD_IP=address)
    assert json.loads(result.stdout)["arguments"][:3] == ["serve", "M", flag]


def test_folder_comes_before_the_engines_own_client(launcher: Path, tmp_path: Path) -> None:
    install_stand_in(tmp_path, "sglang", "1.0.1")
    paths = f"{REPO_ROOT / 'integration'}:{tmp_path}"
    result = run([launcher, "--", "sglang", "serve", "M"], tmp_path, PYTHONPATH=paths)
    assert Path(json.loads(result.stdout)["client"]).is_relative_to(launcher.parent)


@pytest.mark.parametrize(
    ("name", "version"), [("vllm", "0.1.dev15830"), ("vllm", "0.37.0"), ("sglang", "1.0.2")]
)
def test_unsupported_release_runs_only_if_named(
    launcher: Path, tmp_path: Path, name: str, version: str
) -> None:
    install_stand_in(tmp_path, name, version)
    refused = run([launcher, name, "serve", "M"], tmp_path)
    assert (refused.returncode, refused.stdout) == (2, "")
    assert f"AKV_UNTESTED_RELEASE={name}=={version}" in refused.stderr
    assert run([launcher, name, "serve", "M"], tmp_path, AKV_UNTESTED_RELEASE=f"{name}=={version}").stdout


@pytest.mark.parametrize(
    ("python", "command"),
    [
        ("/usr/bin/env python3", "vllm serve M"),
        ("/bin/sh", "vllm serve M"),
        ("/bin/false", "python3 -u -m vllm.entrypoints.openai.api_server"),
    ],
)
def test_release_is_found_behind_any_start(launcher: Path, tmp_path: Path, python: str, command: str) -> None:
    install_stand_in(tmp_path, "vllm", "0.25.0", python)
    (tmp_path / "python").symlink_to(sys.executable)
    assert "vLLM 0.25.0 is installed" in run([launcher, *command.split()], tmp_path).stderr


def test_wrapper_script_runs_with_a_note(launcher: Path, tmp_path: Path) -> None:
    (tmp_path / "vllm").write_text("#!/bin/sh\nexit 5\n")
    (tmp_path / "vllm").chmod(0o755)
    result = run([launcher, "vllm", "serve", "M"], tmp_path)
    assert result.returncode == 5
    assert "the connector will check it" in result.stderr


@pytest.mark.parametrize(
    ("python", "command", "message"),
    [
        (sys.executable, "sglang serve M", "activate SGLang's environment"),
        (sys.executable, "-o secret_file=/missing vllm serve M", "cannot read the secret_file"),
        (sys.executable, "-o tenants=/missing vllm serve M", "cannot read the tenants' file"),
        (f"{sys.executable} -ES", "vllm serve M", "cannot load akv's client"),
        ("/removed/bin/python", "vllm serve M", "repair its environment"),
    ],
)
def test_broken_start_is_refused(
    launcher: Path, tmp_path: Path, python: str, command: str, message: str
) -> None:
    install_stand_in(tmp_path, "vllm", "0.36.0", python)
    result = run([launcher, *command.split()], tmp_path)
    assert (result.returncode, result.stdout) == (2, "")
    assert message in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.root
@pytest.mark.parametrize("is_name_taken", [False, True])
def test_root_uses_a_private_folder_instead_of_another_users_cache(
    tmp_path: Path, is_name_taken: bool
) -> None:
    install_stand_in(tmp_path, "vllm", "0.36.0")
    cache = tmp_path / "cache"
    cache.mkdir()
    give_away(cache)
    if is_name_taken:
        (tmp_path / "akv-client-0").symlink_to(cache)
    command = python_module("akv.cli", "run", "--socket=/missing.sock", "vllm", "serve", "M")
    result = run(command, tmp_path, TMPDIR=str(tmp_path))
    assert result.returncode == 0, result.stderr
    [link] = tmp_path.glob("akv-client-0*/current")
    assert link.parent.stat().st_mode & 0o777 == 0o700
    assert not any(cache.iterdir())
