"""docs/guide/service.md under systemd: blocks survive reboots, new device names and a join."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.drives import loop_device, sparse_file
from tests.support.k8s.commands import run, wait_for
from tests.support.loop_devices import set_plugged
from tests.support.privileges import assert_least_privilege
from tests.support.systemd_host import INSTALLER, PYTHON, SystemdHost, systemd_host

AS_ENGINE = "runuser -u nobody -g inference --"
DRIVE_BYTES = 256 << 20
PROMPTS = 32
CLIENT = f"""
import sys, akv_client
client = akv_client.connect(namespace="test", timeout=60)
done = 0
for prompt in range({PROMPTS}):
    keys = [b"%d %d" % (prompt, block) for block in range(4)]
    values = [key * 10000 for key in keys]
    buffers = [bytearray(len(value)) for value in values]
    if sys.argv[1] == "put":
        client.put(keys, values)
    if client.match_prefix(keys) == len(keys):
        client.get(keys, buffers)
    done += buffers == values
print(done)
"""


def prompts_that_hit(host: SystemdHost, action: str = "get") -> int:
    return int(host.shell(f"{AS_ENGINE} {PYTHON} - {action}", CLIENT))


def wait_all_hit(host: SystemdHost) -> None:
    wait_for(lambda: prompts_that_hit(host) == PROMPTS, "every prompt hits")


def reboot(host: SystemdHost, devices: list[Path], *images: Path) -> None:
    """Exchange the images of the devices while the host is off."""
    host.power_off()
    for device, file in zip(devices, images, strict=True):
        run("losetup", "--detach", str(device))
        run("losetup", str(device), str(file))
    host.power_on()
    host.wait("systemctl is-active akv-serve")


@pytest.fixture
def images(tmp_path: Path) -> list[Path]:
    return [sparse_file(tmp_path / name, DRIVE_BYTES) for name in ("first", "second")]


@pytest.fixture
def devices(sandbox: None, images: list[Path]) -> Iterator[list[Path]]:
    with ExitStack() as stack:
        yield [stack.enter_context(loop_device(file)) for file in images]


@pytest.fixture
def host(dist: Path, devices: list[Path], log_dir: Path) -> Iterator[SystemdHost]:
    with systemd_host("reboot", {"/dist": dist}, log_dir, [f"--device={path}" for path in devices]) as host:
        yield host


def test_blocks_survive_reboots_and_a_join(
    host: SystemdHost, images: list[Path], devices: list[Path], tmp_path: Path
) -> None:
    first, second = images
    install_drives = f"{INSTALLER} --drives-per-card 1 {devices[0]} {devices[1]}"
    assert "run vllm serve MODEL" in host.shell(install_drives)
    assert "nothing to do" in host.shell(install_drives)
    wait_for(lambda: prompts_that_hit(host, "put") == PROMPTS, "every prompt is stored")
    assert host.shell("stat --format '%U %a' /dev/akv") == "root 700"
    assert_least_privilege(host.shell)
    assert "no permission" in host.shell("runuser -u nobody -- clustercli stats 2>&1 || true")

    reboot(host, devices, second, first)
    wait_all_hit(host)
    host.wait(f"{AS_ENGINE} clustercli doctor")

    stranger = sparse_file(tmp_path / "stranger", DRIVE_BYTES)
    reboot(host, devices, stranger, first)
    wait_for(lambda: 0 < prompts_that_hit(host) < PROMPTS, "the remaining card serves")
    host.wait("clustercli alarms | grep 'drive is missing'")

    host.shell(f"{INSTALLER} --host storage-1")
    host.wait("test -S /run/awide-cluster/admin.sock")
    host.shell("clustercli create_cluster --name kv-cache")
    host.shell("clustercli pki issue --role gateway --name gpu-1 --out /etc/akv/gateway")
    host.shell(
        "cat >/etc/akv/gateway.yaml",
        "cluster_hostname: 127.0.0.1\ndhchap_secret_file: /etc/adp/awide-cluster/card.secret\n",
    )
    host.shell("systemctl reload akv-serve")
    wait_for(lambda: 0 < prompts_that_hit(host) < PROMPTS, "the remaining card serves the cluster")

    for order in ((first, second), (second, first)):
        reboot(host, devices, *order)
        wait_all_hit(host)
    assert stranger.stat().st_blocks == 0


def test_installer_takes_a_dropped_drive_back(host: SystemdHost, devices: list[Path]) -> None:
    install_drives = f"{INSTALLER} --drive-wait 3 {devices[0]} {devices[1]}"
    host.shell(install_drives)
    set_plugged(devices[1], plugged=False)
    host.wait("clustercli alarms | grep drive-unused")
    set_plugged(devices[1], plugged=True)
    host.shell(install_drives)
    assert len(json.loads(host.shell("akv-softcard ctl --id xdp0 stats"))["drives"]) == 2
    assert "nothing to do" in host.shell(install_drives)
