"""The installers, run as root, use no path that another user controls and follow no service's link."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from controlplane.base.files import MARKER
from tests.support.installer import CONFIG, SCRIPT, VENV, files, install, on_machine, run, try_on_machine

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("installer_venv")]

STRANGER = 4242


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


def strangers(path: Path) -> Path:
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, STRANGER, STRANGER)
    return path


def program(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def assert_refused(root: Path, culprit: Path, *arguments: str | Path) -> None:
    before = files(root)
    result = run("--root", root, "--venv", VENV, "--insecure-loopback", *arguments)
    assert (result.returncode, result.stdout) == (1, "")
    assert str(culprit) in result.stderr
    assert files(root) == before


@pytest.mark.parametrize("name", [".", "etc/akv", CONFIG, "usr/local/bin", "var/lib/akv", "srv/docker"])
def test_directory_of_another_user_is_refused(root: Path, name: str) -> None:
    """Threat model: a local user cannot make the installer use a directory, link or program that the user
    controls.
    """
    assert_refused(root, strangers(root / name))


@pytest.mark.parametrize("mode", [0o775, 0o1777])
@pytest.mark.parametrize("option", ["--data-dir=/shared", "--log-dir=/shared/new"])
def test_directory_that_others_can_write_is_refused(root: Path, mode: int, option: str) -> None:
    (root / "shared").mkdir()
    (root / "shared").chmod(mode)
    assert_refused(root, root / "shared", *option.split("="))


def test_link_is_refused_if_it_or_its_target_is_another_users(root: Path) -> None:
    """Threat model: a local user cannot make the installer use a directory, link or program that the user
    controls.
    """
    (strangers(root / "home") / "empty").mkdir()
    (root / "empty").mkdir()
    (root / "ours").symlink_to("home/empty")
    assert_refused(root, root / "home", "--monitoring-dir", "/ours")
    (root / "theirs").symlink_to("empty")
    os.lchown(root / "theirs", STRANGER, STRANGER)
    assert_refused(root, root / "theirs", "--monitoring-dir", "/theirs")


def test_directory_inside_one_of_the_service_is_refused(root: Path) -> None:
    assert_refused(root, root / "var/lib/etcd/logs", "--log-dir", "/var/lib/etcd/logs")
    assert_refused(root, root / "etc/akv/serve.env", "--log-dir", "/etc/akv")


def test_venv_with_one_file_of_another_user_is_refused(root: Path, tmp_path: Path) -> None:
    for path in (VENV / "bin").iterdir():
        program(tmp_path / "venv/bin" / path.name)
    module = program(tmp_path / "venv/lib/module.py")
    os.chown(module, STRANGER, STRANGER)
    assert_refused(root, module, "--venv", tmp_path / "venv")


def test_card_secret_may_be_the_sudo_users_only(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = strangers(tmp_path / "home") / "card.secret"
    secret.write_text("DHHC-1:00:secret:\n")
    assert_refused(root, secret.parent, "--card-secret", secret)
    monkeypatch.setenv("SUDO_UID", str(STRANGER))
    install(root, "--card-secret", str(secret))
    assert (root / CONFIG / "card.secret").read_text() == secret.read_text()


def test_no_program_of_another_user_is_run(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threat model: a local user cannot make the installer use a directory, link or program that the user
    controls.
    """
    theirs = strangers(tmp_path / "theirs")
    for name in ("sed", "dirname", "stat", "etcd", "etcdctl", "etcdutl"):
        program(theirs / name, f"touch {tmp_path}/ran")
    monkeypatch.setenv("PATH", f"{theirs}:{os.environ['PATH']}")
    install(root, "--dry-run")
    command = [SCRIPT.with_name("install-etcd.sh"), theirs]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, f"cannot trust {theirs}" in result.stderr) == (1, True)
    assert not (tmp_path / "ran").exists()


def test_etcd_is_downloaded_without_a_python_that_others_can_write(tmp_path: Path) -> None:
    program(tmp_path / "bin/python", f"touch {tmp_path}/ran").chmod(0o775)
    command = [SCRIPT.with_name("install-etcd.sh"), tmp_path / "bin"]
    variables = {"PATH": "/usr/bin:/bin", "AKV_ETCD_MIRROR": (tmp_path / "mirror").as_uri()}
    result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=False)
    assert "No such file or directory" in result.stderr
    assert not (tmp_path / "ran").exists()


def test_links_of_the_service_gain_it_nothing(machine: Path, tmp_path: Path) -> None:
    on_machine(machine, "--venv", str(VENV))
    logs, victim = machine / "var/log/adp", program(tmp_path / "victim/file")
    service = logs.stat().st_uid
    (logs / MARKER).unlink()
    (logs / MARKER).symlink_to(victim.parent)
    (logs / "directory").symlink_to(victim.parent)
    (logs / "hard").hardlink_to(victim)
    os.lchown(logs / "directory", service, service)
    on_machine(machine, "--venv", str(VENV))
    on_machine(machine, "uninstall", "--purge")
    assert [(path, path.stat().st_uid) for path in victim.parent.iterdir()] == [(victim, 0)]
    assert victim.parent.stat().st_uid == 0


def test_accounts_follow_the_hosts_role_and_foreign_ones_are_refused(machine: Path) -> None:
    def members(group: str) -> set[str]:
        groups = [line.split(":") for line in (machine / "etc/group").read_text().splitlines()]
        return next(set(filter(None, fields[3].split(","))) for fields in groups if fields[0] == group)

    (machine / "etc/akv").mkdir(parents=True)
    (machine / "etc/akv/serve.env").touch()
    on_machine(machine, "--venv", str(VENV))
    assert members("akv-card-secret") == {"akv-serve"}
    users = machine / "etc/passwd"
    single = users.read_text()
    assert "awide" not in single

    users.write_text(f"{single}akv-agent:x:{STRANGER}:{STRANGER}::/home/theirs:/bin/sh\n")
    result = try_on_machine(machine, "--venv", str(VENV), "--host", "storage-1")
    assert (result.returncode, result.stdout, "the user akv-agent" in result.stderr) == (1, "", True)

    users.write_text(single)
    on_machine(machine, "--venv", str(VENV), "--host", "storage-1", "--drain-seconds", "0")
    assert members("akv-card-secret") == {"akv-serve", "awide", "akv-agent"}
    assert members("awide") == set()
