"""tools/setup, tools/uv and the lock files."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import REPO_ROOT

PYPROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
GROUPS = PYPROJECT["dependency-groups"]
LOCKS = {
    "requirements.lock": PYPROJECT["project"]["dependencies"] + GROUPS["build"],
    "requirements-dev.lock": GROUPS["dev"],
    "requirements-plots.lock": GROUPS["plots"],
}
PINNED = re.compile(r"^([A-Za-z0-9._-]+)==(\S+)", re.MULTILINE)


class Clone:
    """A directory with a copy of tools/setup and fake `id`, `dpkg` and `apt-get` commands."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "tools").mkdir()
        (root / "bin").mkdir()
        shutil.copy(REPO_ROOT / "tools/setup", root / "tools/setup")
        (root / "tools/apt-packages.txt").write_text(
            "# comment\nlibone-dev  build\nlibtwo-dev  test\ntidy-tool  check\n"
        )
        self.program("dpkg", 'echo "dpkg $*" >>"$ROOT/apt.log"')
        self.program("dpkg-query", 'grep -qx "${@: -1}" "$ROOT/installed" && printf installed')
        self.program(
            "apt-get",
            'echo "$*" >>"$ROOT/apt.log"\n'
            '[[ $* != *install* ]] || printf "%s\\n" $INSTALLS >>"$ROOT/installed"',
        )
        (root / "installed").touch()

    def program(self, name: str, body: str) -> None:
        """Create a bash script on PATH."""
        path = self.root / "bin" / name
        path.write_text(f"#!/bin/bash\n{body}\n")
        path.chmod(0o755)

    def setup(self, *arguments: str, uid: int, installs: str = "") -> subprocess.CompletedProcess[str]:
        """Run tools/setup as `uid`. The fake apt-get installs the packages in `installs`."""
        self.program("id", f"echo {uid}")
        environment = {
            "PATH": f"{self.root / 'bin'}:{os.environ['PATH']}",
            "ROOT": str(self.root),
            "INSTALLS": installs,
            "AKV_PYTHON": sys.executable,
        }
        command = ["bash", str(self.root / "tools/setup"), *arguments]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    def apt_calls(self) -> str:
        log = self.root / "apt.log"
        return log.read_text() if log.exists() else ""


@pytest.fixture
def clone(tmp_path: Path) -> Clone:
    return Clone(tmp_path)


def test_non_root_lists_missing_packages_and_changes_nothing(clone: Clone) -> None:
    (clone.root / "installed").write_text("libone-dev\n")
    before = sorted(clone.root.rglob("*"))
    result = clone.setup(uid=1000)
    assert result.returncode == 1
    assert "missing: libtwo-dev" in result.stderr
    assert "apt-get install --no-install-recommends libtwo-dev" in result.stderr
    assert clone.apt_calls() == ""
    assert sorted(set(clone.root.rglob("*")) - {clone.root / "bin/id"}) == before


def test_check_mode_requires_its_packages(clone: Clone) -> None:
    (clone.root / "installed").write_text("libone-dev\nlibtwo-dev\n")
    result = clone.setup("check", uid=1000)
    assert result.returncode == 1
    assert "missing: tidy-tool" in result.stderr


def test_root_installs_only_missing_packages(clone: Clone) -> None:
    (clone.root / "installed").write_text("libtwo-dev\n")
    # Stub the virtual environment; only the apt step is under test.
    (clone.root / ".venv/bin").mkdir(parents=True)
    clone.program("../.venv/bin/python", "exit 0")
    result = clone.setup(uid=0, installs="libone-dev")
    assert "installing system packages: libone-dev" in result.stdout
    configure, update, install = clone.apt_calls().splitlines()
    assert configure == "dpkg --configure -a"
    assert update.endswith("update -q")
    assert install.endswith("--no-install-recommends libone-dev")


def test_services_are_masked_before_they_are_installed(clone: Clone) -> None:
    (clone.root / "tools/apt-packages.txt").write_text("opensm test\niperf3 test\n")
    (clone.root / "installed").write_text("iperf3\n")
    clone.program("systemctl", 'echo "systemctl $*" >>"$ROOT/apt.log"')
    clone.setup(uid=0)
    assert clone.apt_calls().splitlines()[:2] == ["systemctl mask opensm.service", "dpkg --configure -a"]


def test_package_still_missing_after_apt_is_an_error(clone: Clone) -> None:
    result = clone.setup(uid=0, installs="libone-dev")
    assert result.returncode == 1
    assert "apt-get did not install: libtwo-dev" in result.stderr


def test_apt_failure_shows_its_output(clone: Clone) -> None:
    clone.program("apt-get", "echo no such mirror; exit 100")
    result = clone.setup(uid=0)
    assert result.returncode == 1
    assert "no such mirror" in result.stderr
    assert "apt-get update failed" in result.stderr


def test_non_debian_system_gets_package_list(clone: Clone) -> None:
    commands = ("bash", "awk", "dirname", "xargs", "echo")
    for command in commands:
        (clone.root / "bin" / command).symlink_to(
            shutil.which(command) or pytest.fail(f"{command} is needed")
        )
    (clone.root / "bin/dpkg-query").unlink()
    environment = {"PATH": str(clone.root / "bin"), "AKV_PYTHON": sys.executable}
    result = subprocess.run(
        ["bash", str(clone.root / "tools/setup")],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 1
    assert "install the equivalents of: libone-dev libtwo-dev" in result.stderr


def test_old_python_and_unknown_argument_are_rejected(clone: Clone) -> None:
    clone.program("oldpython", "exit 1")
    environment = {**os.environ, "AKV_PYTHON": str(clone.root / "bin/oldpython")}
    command = ["bash", str(clone.root / "tools/setup")]
    old = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (old.returncode, "is not Python 3.11 or newer" in old.stderr) == (1, True)
    unknown = subprocess.run(
        [*command, "everything"], capture_output=True, text=True, timeout=60, check=False
    )
    assert (unknown.returncode, "unknown argument 'everything'" in unknown.stderr) == (2, True)


def test_run_mode_needs_no_test_packages(clone: Clone) -> None:
    assert "missing: libone-dev\n" in clone.setup("run", uid=1000).stderr


def test_uv_inherits_pip_configuration(clone: Clone) -> None:
    shutil.copy(REPO_ROOT / "tools/uv", clone.root / "tools")
    (clone.root / ".venv/bin").mkdir(parents=True)
    clone.program("../.venv/bin/python", f'exec {sys.executable} "$@"')
    clone.program("../.venv/bin/uv", "env")
    config = clone.root / "pip.conf"
    config.write_text(
        "[install]\nindex-url = https://mirror.example\ncert = /a.pem\nfind-links =\n /x\n /y\n"
    )
    environment = {"PATH": os.environ["PATH"], "PIP_CONFIG_FILE": str(config), "PIP_CERT": "/b.pem"}
    output = subprocess.check_output(
        [clone.root / "tools/uv", "pip", "install"], env=environment, text=True, timeout=60
    )
    expected = {"UV_INDEX_URL=https://mirror.example", "SSL_CERT_FILE=/b.pem", "UV_FIND_LINKS=/x,/y"}
    assert expected <= set(output.splitlines())


def pins(lock: str) -> dict[str, str]:
    """Version by package."""
    found = PINNED.findall((REPO_ROOT / lock).read_text())
    return {canonicalize_name(name): version for name, version in found}


@pytest.mark.parametrize("lock", LOCKS)
def test_lock_satisfies_pyproject(lock: str) -> None:
    pinned = pins(lock)
    requirements = [Requirement(text) for text in LOCKS[lock]]
    missing = [
        str(requirement)
        for requirement in requirements
        if pinned.get(canonicalize_name(requirement.name), "") not in requirement.specifier
    ]
    assert missing == []


def test_locks_agree_and_runtime_lock_has_no_dev_tools() -> None:
    versions: dict[str, str] = {}
    for lock in LOCKS:
        for name, version in pins(lock).items():
            assert versions.setdefault(name, version) == version, name
    assert "akv-client" not in versions
    assert not {"matplotlib", "mypy", "pytest"} & pins("requirements.lock").keys()


@pytest.mark.parametrize("lock", LOCKS)
def test_pins_have_hashes_and_no_urls(lock: str) -> None:
    text = (REPO_ROOT / lock).read_text()
    assert "://" not in text
    assert "--index" not in text
    entries = re.split(r"\n(?=\S)", text.strip())
    assert [entry.splitlines()[0] for entry in entries if "--hash=sha256:" not in entry] == []


def test_build_group_covers_build_system() -> None:
    assert set(PYPROJECT["build-system"]["requires"]) <= set(GROUPS["build"])
