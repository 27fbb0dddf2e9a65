"""The build's search for SPDK, against pkg-config files and empty libraries."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT

MODULES = ("spdk_nvme", "spdk_env_dpdk", "spdk_sock_posix", "spdk_log", "libibverbs", "openssl", "uuid")
PROJECT = f"""
cmake_minimum_required(VERSION 3.25)
project(probe LANGUAGES NONE)
find_package(PkgConfig REQUIRED)
include({REPO_ROOT}/dataplane/core/card/spdk/find_spdk.cmake)
if(SPDK_FOUND)
  message(STATUS "links ${{SPDK_LIBRARY_DIRS}}")
endif()
"""


def install_spdk(prefix: Path, version: tuple[int, int] = (26, 9)) -> str:
    """Create a fake installation and return its PKG_CONFIG_PATH."""
    (prefix / "lib/pkgconfig").mkdir(parents=True)
    (prefix / "include/spdk").mkdir(parents=True)
    (prefix / "include/spdk/version.h").write_text(
        "#define SPDK_VERSION_MAJOR\t{}\n#define SPDK_VERSION_MINOR\t{}\n".format(*version)
    )
    for name in MODULES:
        (prefix / f"lib/lib{name}.so").touch()
        (prefix / f"lib/lib{name}.a").touch()
        (prefix / f"lib/pkgconfig/{name}.pc").write_text(
            f"Name: {name}\nDescription:\nVersion: 1\nRequires: {'spdk_log' if name == 'spdk_nvme' else ''}\n"
            f"Libs: -L{prefix}/lib -l{name}\nCflags: -I{prefix}/include\n"
        )
    return str(prefix / "lib/pkgconfig")


def configure(folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    (folder / "CMakeLists.txt").write_text(PROJECT)
    environment = {"PATH": os.environ["PATH"], "PKG_CONFIG_LIBDIR": os.devnull, **variables}
    # conda-forge's pkg-config is a script that adds its own modules, whatever PKG_CONFIG_LIBDIR says.
    if unwrapped := shutil.which("pkg-config.bin"):
        environment["PKG_CONFIG"] = unwrapped
    command: list[str | Path] = ["cmake", "-S", folder, "-B", folder / "build", "-G", "Ninja"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    ("removed", "named"),
    [
        ("lib/pkgconfig/spdk_sock_posix.pc", "spdk_sock_posix"),
        ("lib/pkgconfig/spdk_log.pc", "spdk_log"),
        ("lib/pkgconfig/uuid.pc", "uuid"),
        ("lib/libspdk_nvme.so", "libspdk_nvme.a"),
    ],
)
def test_incomplete_spdk_warns_or_fails(tmp_path: Path, removed: str, named: str) -> None:
    path = install_spdk(tmp_path / "a")
    assert "links" in configure(tmp_path, PKG_CONFIG_PATH=path).stdout
    (tmp_path / "a" / removed).unlink()

    optional = configure(tmp_path)
    assert (optional.returncode, "links" in optional.stdout) == (0, False)
    outcome = (tmp_path / "build/kv-spdk.txt").read_text()
    assert "WARNING" in outcome
    assert named in outcome
    assert outcome in optional.stderr

    required = configure(tmp_path, AKV_SPDK="on")
    assert (required.returncode, named in required.stderr) == (1, True)


def test_old_spdk_is_named(tmp_path: Path) -> None:
    result = configure(tmp_path, AKV_SPDK="on", PKG_CONFIG_PATH=install_spdk(tmp_path / "a", (24, 9)))
    assert (result.returncode, "SPDK 24.09 is older than" in result.stderr) == (1, True)


def test_absent_spdk_matters_only_if_required(tmp_path: Path) -> None:
    optional = configure(tmp_path)
    assert (optional.returncode, optional.stderr) == (0, "")
    required = configure(tmp_path, AKV_SPDK="on")
    assert (required.returncode, "spdk_nvme" in required.stderr) == (1, True)
    assert "auto, on or off" in configure(tmp_path, AKV_SPDK="yes").stderr


def test_settings_are_remembered_until_they_change(tmp_path: Path) -> None:
    first, second = install_spdk(tmp_path / "a"), install_spdk(tmp_path / "b")
    assert "links" not in configure(tmp_path).stdout
    assert f"links {tmp_path}/a/" in configure(tmp_path, PKG_CONFIG_PATH=first).stdout
    assert f"links {tmp_path}/b/" in configure(tmp_path, PKG_CONFIG_PATH=second).stdout
    assert "links" not in configure(tmp_path, AKV_SPDK="off").stdout
    assert "links" not in configure(tmp_path).stdout
    assert f"links {tmp_path}/b/" in configure(tmp_path, AKV_SPDK="on").stdout
    assert configure(tmp_path, PKG_CONFIG_PATH="").returncode == 1
    assert configure(tmp_path, AKV_SPDK="auto").returncode == 0
