"""The metadata and the native files of akv-server and akv-client."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT
from tools.pack_build import NATIVE_PROGRAMS
from tools.protogen import lower_bound

# akv's dependencies in an environment of vLLM 0.26.0 on the day after its release.
# tests/e2e/deploy/test_dependencies.py resolves the environments of all engines, which needs an index.
OLDEST_ENGINE = """
aiohttp==3.14.3 cryptography==49.0.0 grpcio==1.83.0 huggingface-hub==1.24.0
prometheus-client==0.26.0 protobuf==6.33.6 psutil==7.2.2 pydantic==2.13.4 pydantic-settings==2.14.2
pyyaml==6.0.3 rich==15.0.0 typer==0.27.0 uvloop==0.22.1
"""
NEWEST_ENGINE = (REPO_ROOT / "tools/vllm.lock").read_text()


@pytest.mark.parametrize("environment", [OLDEST_ENGINE, NEWEST_ENGINE], ids=["oldest", "newest"])
def test_dependencies_accept_the_engines_packages(environment: str) -> None:
    pins = re.findall(r"(\S+)==(\S+)", environment)
    installed = {canonicalize_name(name): version for name, version in pins}
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    requirements = {canonicalize_name(each.name): each for each in map(Requirement, project["dependencies"])}
    # pip installs the newest release of these, so each must accept old releases of its dependencies.
    added = requirements.keys() - installed.keys()
    assert added <= {"akv-client", "structlog"}
    for name in requirements.keys() - added:
        assert installed[name] in requirements[name].specifier, name
        assert {bound.operator for bound in requirements[name].specifier} == {">="}, name


def test_generated_modules_accept_the_lower_bounds() -> None:
    grpcio = ".".join(lower_bound(REPO_ROOT, "grpcio"))
    major, minor, patch = lower_bound(REPO_ROOT, "protobuf")
    script = f"""
import grpc
# descriptor_pb2 checks the runtime's version too, so it must load before that version is replaced.
from google.protobuf import descriptor_pb2, runtime_version
grpc.__version__ = "{grpcio}"
runtime_version.MAJOR, runtime_version.MINOR, runtime_version.PATCH = {major}, {minor}, {patch}
import akv.etcd.etcd_pb2_grpc, akv.v1.cluster_pb2_grpc
"""
    subprocess.run([sys.executable, "-c", script], cwd=REPO_ROOT, timeout=60, check=True)


def run_without_extras(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    hidden = ["docker", "grpc_health", "grpc_reflection", "icmplib", "pynvml"]
    script = f"import sys; sys.modules.update(dict.fromkeys({hidden}))\n{script}"
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True, timeout=120, check=False)


def test_only_the_users_of_an_extra_import_it() -> None:
    script = """
import importlib, pkgutil
for package in ("akv", "clustercli", "controlplane", "dataplane"):
    for module in pkgutil.walk_packages([package], package + "."):
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError:
            print(module.name)
"""
    result = run_without_extras(script)
    assert result.returncode == 0, result.stderr
    assert set(result.stdout.split()) == {
        "controlplane.cluster.doctor.docker_check",
        "controlplane.cluster.etcd.docker_runner",
        "controlplane.exporters.pinger",
        "controlplane.fleet.agent.discovery.gpus",
        "controlplane.fleet.agent.inventory",
        "controlplane.fleet.agent.service",
    }


@pytest.mark.parametrize(
    ("program", "arguments", "extra"),
    [
        ("controlplane.apps.awide_cluster", "--config-dir {}", "cluster"),
        ("controlplane.apps.akv_exporter", "ping --targets {}/targets.json", "cluster"),
        ("controlplane.fleet.agent", "--config {}/agent.yaml", "fleet"),
    ],
)
def test_missing_extra_is_named(program: str, arguments: str, extra: str, tmp_path: Path) -> None:
    (tmp_path / "awide-cluster.env").write_text("AWC_HOST=storage-1\n")
    (tmp_path / "agent.yaml").write_text(
        "node_id: gpu-1\naddress: 127.0.0.1\ncluster_hostname: 127.0.0.1\n"
        f"cluster_security: insecure-loopback\nstate_dir: {tmp_path}/state\n"
    )
    script = f"from {program}.__main__ import start; start()"
    result = run_without_extras(script, *arguments.format(tmp_path).split())
    assert result.returncode == 2, result.stderr
    [line] = result.stderr.splitlines()
    assert f"akv-server[{extra}]" in line
    assert run_without_extras(script, "--version").returncode == 0


@pytest.mark.parametrize("folder", [REPO_ROOT, REPO_ROOT / "integration"], ids=["server", "client"])
def test_description_is_right_on_an_index(folder: Path) -> None:
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    description = (folder / project["readme"]).read_text()
    assert f"dist/{project['name'].replace('-', '_')}-*.whl" in description
    targets = re.findall(r"""(?:\]\(|\]: |src=["']|href=["'])(\S+)""", description)
    assert [target for target in targets if not target.startswith("https://")] == []
    assert not re.search(r"publish|not yet|not\s+this\s+project", description)


def test_no_text_installs_akv_from_an_index() -> None:
    """A package of akv's names on an index is not this project."""
    command = r"(pip3?|pipx|uv tool) install|uv add|uvx"
    by_name = rf"""({command})( +[^ `]+)* +['"]?akv([-_](server|client))?([][ '"`=~<>]|$)"""
    search = ["git", "grep", "-InE", by_name, "--", ":!tests"]
    result = subprocess.run(search, cwd=REPO_ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout + result.stderr == ""


@pytest.mark.programs("ldd")
def test_server_loads_no_libstdcxx_from_the_library_path() -> None:
    programs = [REPO_ROOT / name for name in NATIVE_PROGRAMS]
    (module,) = REPO_ROOT.glob(f"dataplane/_native.cpython-3{sys.version_info.minor}-*.so")
    assert "libstdc++" not in subprocess.check_output(["ldd", module, *programs], text=True, timeout=60)
