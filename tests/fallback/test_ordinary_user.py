"""The README's commands work in a new clone, for an ordinary user, on the toolchain of tools/toolchain."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.akv_command import START_TIMEOUT
from tests.support.paths import REPO_ROOT, copy_working_tree
from tests.support.procs import START, Program

SCRIPTS = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]["scripts"]
NOBODY = 65534
BUILD_TIMEOUT = 3600
NETWORK_SETTINGS = re.compile(
    r"PIP_(INDEX_URL|CERT)|SSL_CERT_\w+|AKV_(CONDA_CHANNEL|ETCD_MIRROR)|(?i:\w+_proxy)"
)
IMPORT_ALL_MODULES = """
import importlib, pkgutil
for package in ("akv", "clustercli", "controlplane", "dataplane"):
    for module in pkgutil.walk_packages([package], package + "."):
        importlib.import_module(module.name)
"""

pytestmark = [pytest.mark.timeout(BUILD_TIMEOUT + 60), pytest.mark.programs("git", "make", "setpriv")]


@dataclass(frozen=True)
class User:
    home: Path

    @property
    def clone(self) -> Path:
        return self.home / "akv"

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs `arguments` as this user, in the clone."""
        become = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        variables = [f"HOME={self.home}", "PATH=/usr/local/bin:/usr/bin:/bin", "LANG=C.UTF-8"]
        variables += [f"{name}={os.environ[name]}" for name in os.environ if NETWORK_SETTINGS.fullmatch(name)]
        environment = ["env", "--ignore-environment", f"--chdir={self.clone}", *variables]
        return [*(become if os.geteuid() == 0 else []), *environment, *arguments]

    def run(self, *arguments: str) -> str:
        """Return the output of a command, which must succeed."""
        result = subprocess.run(
            self.command(*arguments), capture_output=True, text=True, timeout=BUILD_TIMEOUT, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


@pytest.fixture(scope="module")
def user() -> Iterator[User]:
    """A user who has run `make setup-run`."""
    with tempfile.TemporaryDirectory(prefix="akv-test-") as home:
        created = User(Path(home))
        copy_working_tree(created.clone)
        if os.geteuid() == 0:
            subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", home], timeout=60, check=True)
        created.run("AKV_TOOLCHAIN=conda", "make", "setup-run")
        yield created


def test_server_starts(user: User) -> None:
    with Program(user.command(".venv/bin/akv", "serve", "--capacity", "64M")) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        server.stop()


@pytest.mark.root
def test_sudo_works_in_a_closed_home_and_leaves_no_file_of_root(user: User, short_path: Path) -> None:
    # Python would write none of the bytecode that is already there.
    user.run(
        "find", ".", "-name", "__pycache__", "-path", "./[!b]*", "-prune", "-exec", "rm", "-r", "{}", "+"
    )
    sudo = ["env", "--ignore-environment", f"--chdir={user.clone}", "PATH=/usr/bin:/bin"]
    sudo += [f"SUDO_UID={NOBODY}", f"SUDO_GID={NOBODY}"]
    serve = [*sudo, ".venv/bin/akv", "serve", "--capacity=64M", f"--dir={short_path}"]
    with Program(serve) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        stats = [*sudo, ".venv/bin/clustercli", f"--host=unix:{short_path}/server.sock", "stats"]
        subprocess.run(stats, capture_output=True, timeout=START_TIMEOUT, check=True)
    short_path.chmod(0o755)
    with Program([*serve, "--user=daemon"]) as server:
        server.wait_line("--user: daemon cannot read", START_TIMEOUT, after=START)
        assert server.wait_exit() == 2
    assert subprocess.check_output(["find", user.clone, "-user", "root"], text=True, timeout=60) == ""


def test_demo_passes_and_keeps_the_installation(user: User) -> None:
    kept = user.clone / ".venv/kept"
    kept.touch()
    user.run("make", "demo")
    assert kept.exists()


@pytest.mark.parametrize("name", sorted(SCRIPTS))
def test_program_has_help(user: User, name: str) -> None:
    assert "--help" in user.run(f".venv/bin/{name}", "--help")


def test_every_module_imports(user: User) -> None:
    user.run(".venv/bin/python", "-c", IMPORT_ALL_MODULES)


def test_modules_import_after_a_wheel_has_loaded_the_systems_libstdcxx(user: User) -> None:
    """PyTorch does that, and vLLM imports sqlite3 afterwards."""
    library = re.findall(r"=> (\S+/libstdc\+\+\.so\.6)\n", user.run("/sbin/ldconfig", "--print-cache"))[0]
    script = f"import ctypes; ctypes.CDLL({library!r}); import sqlite3, dataplane._native"
    user.run(".venv/bin/python", "-c", script)


def test_client_loads_in_another_python_without_the_clone(user: User, tmp_path: Path) -> None:
    shutil.copytree(user.clone / "integration/akv_client", tmp_path / "akv_client")
    extension = tmp_path / "akv_client/_native.abi3.so"
    libraries = subprocess.check_output(["ldd", extension], text=True, timeout=60)
    assert str(user.home) not in libraries
    assert "libstdc++" not in libraries
    script = "import akv_client._native as native; print(native.__file__)"
    loaded = subprocess.check_output(
        [sys.executable, "-S", "-c", script], cwd=tmp_path, text=True, timeout=60
    )
    assert loaded == f"{extension}\n"
