"""One server without a network is installed, restarted, upgraded and rolled back under verified load."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError
from tests.support.next_release import version_of
from tests.support.procs import wait_until
from tests.support.systemd_host import INSTALLER, PYTHON, SystemdHost, systemd_host
from tests.support.systemd_load import Load
from tests.support.systemd_upgrades import NEXT_INSTALLER, assert_runs, roll_back, upgrade


@pytest.fixture(scope="module")
def host(releases: dict[str, Path], log_dir: Path) -> Iterator[SystemdHost]:
    with systemd_host("one-server", releases, log_dir) as host:
        host.shell(f"{INSTALLER} --capacity 512M /srv/card")
        yield host


@pytest.fixture(scope="module", autouse=True)
def load(host: SystemdHost) -> Load:
    return Load(host)


def test_host_has_exactly_the_locked_packages(host: SystemdHost, dist: Path) -> None:
    script = "import importlib.metadata as m; print(*(f'{d.name}=={d.version}' for d in m.distributions()))"
    installed = host.shell(f"{PYTHON} -", script).lower().replace("_", "-").split()
    locked = re.findall(r"^\S+==\S+", (dist / "requirements.txt").read_text(), re.MULTILINE)
    assert set(installed) == {*locked, f"akv-server=={version_of(dist)}", f"akv-client=={version_of(dist)}"}
    assert_runs(host, version_of(dist))


def test_blocks_survive_a_restart_and_a_reboot(host: SystemdHost, load: Load) -> None:
    host.shell("systemctl restart akv-serve")
    load.wait_hits()
    host.power_off()
    host.power_on()
    load.wait_hits()


def test_blocks_survive_turning_sharing_on_and_off(host: SystemdHost, load: Load) -> None:
    options = "--peers localhost,absent.invalid --secret /etc/akv/peers.secret"
    host.shell("umask 077 && head -c 32 /dev/urandom | base64 >/etc/akv/peers.secret")
    host.shell(f"""echo 'AKV_SERVE_OPTIONS="{options}"' >>/etc/akv/serve.env""")
    host.shell("systemctl restart akv-serve && systemctl reload akv-serve")
    load.wait_hits()
    wait_until(lambda: "peer-unresolved" in host.shell("akv status || true"), "the alarm about the name")
    host.shell("sed -i /--peers/d /etc/akv/serve.env && systemctl restart akv-serve")
    load.wait_hits()


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        ("truncate -s 9 wheels/pyyaml*", "pyyaml.* has changed"),
        ("rm deploy/systemd/akv-serve.service", "akv-serve.service is missing"),
        # The checksums match, but the lock's hash does not.
        ("truncate -s 9 wheels/pyyaml* && sha256sum $(cut -c67- /next/SHA256SUMS) >SHA256SUMS", "hash"),
    ],
)
def test_failed_upgrade_changes_nothing(
    host: SystemdHost, load: Load, dist: Path, damage: str, cause: str
) -> None:
    pid = host.show("akv-serve", "MainPID")
    host.shell(f"rm -rf /srv/next && cp -r /next /srv && cd /srv/next && {damage}")
    with pytest.raises(CommandError, match=cause):
        host.shell(f"/srv{NEXT_INSTALLER}")
    assert host.show("akv-serve", "MainPID") == pid
    assert_runs(host, version_of(dist))
    load.wait_hits()


def test_upgrade_and_rollback_keep_the_blocks_and_the_old_client(
    host: SystemdHost, load: Load, releases: dict[str, Path]
) -> None:
    upgrade(host)
    load.wait_hits()
    assert_runs(host, version_of(releases["/next"]))
    assert "nothing to do" in host.shell(NEXT_INSTALLER)
    roll_back(host)
    load.wait_hits()
    assert_runs(host, version_of(releases["/dist"]))


def test_interrupted_upgrade_is_finished_by_the_next_run(
    host: SystemdHost, load: Load, releases: dict[str, Path]
) -> None:
    stopper = '#!/bin/sh\n[ "$1" != daemon-reload ] || exec kill -KILL $PPID\nexec /bin/systemctl "$@"\n'
    host.shell("install -D /dev/stdin /srv/stopper/systemctl", stopper)
    assert not host.succeeds(f"PATH=/srv/stopper:$PATH {NEXT_INSTALLER}")
    load.wait_hits()
    host.shell(f"{INSTALLER} --from /next")
    load.wait_hits()
    assert_runs(host, version_of(releases["/next"]))


def test_lower_capacity_needs_a_confirmation(host: SystemdHost, load: Load) -> None:
    shrink = f"{NEXT_INSTALLER} --capacity 256M /srv/card"
    refusal = host.shell(f"! {shrink} 2>&1")
    load.wait_hits()
    host.shell("echo 'AKV_SERVE_OPTIONS=--capacity 256M /srv/card' >>/etc/akv/serve.env")
    host.shell("systemctl restart akv-serve")
    load.wait_hits()
    host.wait("akv status | grep change-unconfirmed")
    host.shell("sed -i /^AKV_SERVE_OPTIONS/d /etc/akv/serve.env")

    [option] = set(re.findall(r"--discard-blocks \w+", refusal))
    host.shell(f"{shrink} {option}")
    assert "change-unconfirmed" not in host.shell("akv status")
    assert int(host.shell("stat --format %s /srv/card")) <= 256 << 20


def test_older_installer_uninstalls_everything(host: SystemdHost) -> None:
    host.shell(f"{INSTALLER} uninstall --purge")
    assert host.shell("find /etc/systemd /opt /usr/local/bin -name 'akv*' -o -name 'awide*'") == ""
