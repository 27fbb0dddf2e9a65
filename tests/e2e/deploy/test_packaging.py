"""Both distributions install into a fresh virtual environment and work without the source tree."""

import os
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest

from tests.support.containerfile import copy_sources
from tests.support.paths import REPO_ROOT

PYPROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
COMMANDS = [*sorted(PROJECT["scripts"]), "akv-softcard", "akv-nvme"]

pytestmark = [pytest.mark.timeout(900)]


def clean_environment() -> dict[str, str]:
    """Return the environment without references to this tree or its virtual environment."""
    dropped = {"PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV"}
    kept = {name: value for name, value in os.environ.items() if name not in dropped}
    path = [part for part in kept["PATH"].split(os.pathsep) if not Path(part).is_relative_to(REPO_ROOT)]
    # Match the compiler, flags and folder depth of the development build, so that ccache hits.
    same_build = {
        "SKBUILD_BUILD_DIR": "build/wheel",
        "SKBUILD_CMAKE_DEFINE": "AKV_WERROR=ON",
        "CXX": kept.get("CXX", "c++"),
    }
    return {**kept, **same_build, "PATH": os.pathsep.join(path)}


def run(command: list[str | Path], folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, cwd=folder, env=clean_environment(), capture_output=True, text=True, timeout=840, check=False
    )


def pip(environment: Path, folder: Path, *arguments: str | Path) -> None:
    """Run this interpreter's pip against another virtual environment."""
    command: list[str | Path] = [sys.executable, "-m", "pip", "--python", environment / "bin/python"]
    result = run([*command, "--disable-pip-version-check", *arguments], folder)
    assert result.returncode == 0, result.stdout + result.stderr


def build_wheel(sources: Path) -> Path:
    """Build the akv wheel with only the [build-system] requirements installed.

    The build environment is .venv rather than pip's random directory, which would defeat ccache.
    """
    builder, dist = sources / ".venv", sources / "build/dist"
    venv.create(builder)
    pip(builder, sources, "install", "-q", *PYPROJECT["build-system"]["requires"])
    pip(builder, sources, "wheel", "-q", "--no-build-isolation", "--no-deps", "-w", dist, ".")
    [wheel] = dist.iterdir()
    return wheel


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bin folder of an installation built from the files that deploy/Containerfile copies."""
    home = tmp_path_factory.mktemp("install")
    sources = home / "sources"
    copy_sources(sources)
    venv.create(home / "venv")
    pip(home / "venv", home, "install", "-q", "--no-compile", build_wheel(sources), sources / "integration")
    shutil.rmtree(sources)
    return home / "venv/bin"


@pytest.mark.parametrize("name", COMMANDS)
def test_command_has_help_and_version(installed: Path, name: str) -> None:
    usage = run([installed / name, "--help"], installed.parent)
    assert usage.returncode == 0, usage.stderr
    assert "usage" in usage.stdout.lower()
    assert len(usage.stdout.splitlines()) > 3
    version = run([installed / name, "--version"], installed.parent)
    assert version.returncode == 0, version.stderr
    assert PROJECT["version"] in version.stdout


def test_wheel_contains_native_module_and_protos(installed: Path) -> None:
    script = "import dataplane._native, akv.v1.plan_pb2, akv.etcd.etcd_pb2; print(dataplane._native.__file__)"
    result = run([installed / "python", "-c", script], installed.parent)
    assert result.returncode == 0, result.stderr
    assert str(installed.parent) in result.stdout


def test_client_imports_no_server_dependencies(installed: Path) -> None:
    script = "import sys, akv_client; print(*sys.modules)"
    result = run([installed / "python", "-c", script], installed.parent)
    assert (result.returncode, result.stderr) == (0, "")
    loaded = {name.split(".")[0] for name in result.stdout.split()}
    assert (
        loaded & {"akv", "aiohttp", "controlplane", "google", "grpc", "numpy", "pydantic", "torch"} == set()
    )


def test_wheel_contains_only_product_packages(installed: Path) -> None:
    script = "import importlib.metadata as m; print(*(f for f in m.files('akv') if '..' not in f.parts))"
    result = run([installed / "python", "-c", script], installed.parent)
    folders = {Path(name).parts[0] for name in result.stdout.split() if ".dist-info" not in name}
    assert folders == {"akv", "clustercli", "controlplane", "dataplane"}
    assert not (installed / "akv-loadgen").exists()


def test_distributions_do_not_depend_on_each_other(installed: Path) -> None:
    script = "import importlib.metadata as m; print(m.requires('akv-client') or []); print(m.requires('akv'))"
    client, server = run([installed / "python", "-c", script], installed.parent).stdout.splitlines()
    assert client == "[]"
    assert "akv" not in server, "pip would resolve akv-client from an index"
