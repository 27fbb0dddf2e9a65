"""A user's clone after `make setup`, on a host with a folder of wheels but no compiler or network."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError
from tests.support.next_release import version_of
from tests.support.paths import REPO_ROOT
from tests.support.systemd_host import SystemdHost, systemd_host
from tests.support.systemd_load import Load
from tests.support.systemd_upgrades import assert_runs

CLONE = "/home/user/akv"
INSTALL = f"{CLONE}/deploy/install-awide-cluster.sh --capacity 512M /srv/card"
COPY = f"""
useradd --create-home user && chmod 700 /home/user && mkdir {CLONE} && cd /clone
cp -r --parents $(ls | grep -vxE 'build|dist|docs|tests') build/release/{{*.txt,source.sha256}} \\
  .venv/{{pyvenv.cfg,akv-requirements.txt,bin/akv*,lib/*/site-packages/akv*}} {CLONE}
chown -R user: {CLONE}
"""


@pytest.fixture
def host(dist: Path, log_dir: Path) -> Iterator[SystemdHost]:
    with systemd_host("clone", {"/clone": REPO_ROOT, "/dist": dist}, log_dir) as host:
        host.shell(COPY)
        yield host


def test_build_of_the_clone_is_installed_through_a_folder_of_wheels(host: SystemdHost, dist: Path) -> None:
    """Threat model: a network attacker cannot modify a Python package that the installer downloads, or modify
    a file in `dist/` without also modifying `SHA256SUMS`.
    """
    host.shell("cp -r /dist/wheels /srv/mirror && echo >>$(ls /srv/mirror/pyyaml* | grep cp311)")
    with pytest.raises(CommandError, match=r"(?s)DO NOT MATCH THE HASHES.*nothing was changed"):
        host.shell(f"PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/mirror {INSTALL}")
    assert host.shell("find /opt/awide/builds /usr/local/bin -mindepth 1") == ""

    assert "that are built in" in host.shell(f"PIP_NO_INDEX=1 PIP_FIND_LINKS=/dist/wheels {INSTALL}")
    assert "nothing to do" in host.shell(INSTALL)
    assert host.shell("find /home/user ! -user user") == ""

    host.shell(f"echo >>{CLONE}/softcard/cli/main.cpp")
    assert "would compile" in host.shell(f"{INSTALL} --dry-run")
    host.shell(f"rm -r {CLONE} && systemctl restart akv-serve")
    Load(host).wait_hits()
    assert_runs(host, version_of(dist))
