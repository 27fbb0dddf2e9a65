"""Upgrades and rolls back a `SystemdHost` that has the next release at /next."""

from __future__ import annotations

from tests.support.next_release import EXTRA_COMMAND, EXTRA_UNIT
from tests.support.privileges import assert_least_privilege, unit_processes
from tests.support.systemd_host import INSTALLER, SystemdHost

NEXT_INSTALLER = "/next/deploy/install-awide-cluster.sh"
# The drain is short, because the load never leaves a dialog idle, so each drain runs until its time limit.
_OPTIONS = "--drain-seconds 5"


def assert_runs(host: SystemdHost, version: str) -> None:
    """Assert that the units run the programs of `version` as their users, and that no other build is left."""
    for command in ("akv", "akv-softcard"):
        assert f" {version} " in host.shell(f"{command} --version")
    build = host.shell("realpath /opt/awide/venv")
    assert host.shell("ls -d /opt/awide/builds/*") == build
    pids = [process.pid for process in unit_processes(host.shell)]
    maps = " ".join(f"/proc/{pid}/maps" for pid in pids)
    assert host.shell(f"grep -sho '/opt/awide/builds/[^/]*' {maps} | sort -u") == build
    assert host.shell("systemctl list-units --failed --no-legend 'akv-*' 'awide-*'") == ""
    assert_least_privilege(host.shell)


def upgrade(host: SystemdHost) -> str:
    """Install the next release, and enable its `EXTRA_UNIT`. Return the installer's output."""
    output = host.shell(f"{NEXT_INSTALLER} {_OPTIONS}")
    host.shell(f"systemctl enable --now {EXTRA_UNIT} && {EXTRA_COMMAND} --version")
    return output


def roll_back(host: SystemdHost) -> str:
    """Reinstall the first release, which has no `EXTRA_UNIT` or `EXTRA_COMMAND`. Return the output."""
    pid = host.show(EXTRA_UNIT, "MainPID")
    output = host.shell(f"{INSTALLER} {_OPTIONS}")
    assert not host.succeeds(f"test -e /proc/{pid}")
    assert host.show(EXTRA_UNIT, "LoadState") == "not-found"
    assert host.shell(f"find /etc/systemd /usr/local/bin -name {EXTRA_UNIT} -o -name {EXTRA_COMMAND}") == ""
    return output
