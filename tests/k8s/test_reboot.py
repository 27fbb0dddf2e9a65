"""docs/get-started/one-server.md under systemd: blocks survive reboots, new device names and a join."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.k8s.commands import image, run, succeeds, wait_for
from tests.support.loop_devices import loop_device, sparse_file

NAME = "rebooting-host"
SHELL = ("podman", "exec", "--interactive", NAME, "bash", "-euc")
INSTALL = "/deploy/install-awide-cluster.sh --from /wheels/akv-*.whl"
AS_ENGINE = "runuser -u nobody -g inference --"
DRIVE_BYTES = 256 << 20
PROMPTS = 32
GATEWAY_YAML = """
cluster_hostname: 127.0.0.1
dhchap_secret_file: /etc/adp/awide-cluster/card.secret
client_socket_group: inference
state_dir: /var/lib/akv
"""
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


def shell(command: str, stdin: str = "") -> str:
    return run(*SHELL, command, stdin=stdin).strip()


def wait_command(command: str) -> None:
    wait_for(lambda: succeeds(*SHELL, command), command)


def prompts_that_hit(action: str = "get") -> int:
    return int(shell(f"{AS_ENGINE} /opt/awide/venv/bin/python - {action}", CLIENT))


def wait_all_hit() -> None:
    wait_for(lambda: prompts_that_hit() == PROMPTS, "every prompt hits")


class Host:
    """A container with two loop devices, whose images can be exchanged while it is off."""

    def __init__(self, images: list[Path], devices: list[Path]) -> None:
        self.images = images
        self.devices = devices

    def reboot(self, *images: Path) -> None:
        run("podman", "stop", "--time=120", NAME)
        for device, file in zip(self.devices, images, strict=True):
            run("losetup", "--detach", str(device))
            run("losetup", str(device), str(file))
        run("podman", "start", NAME)
        wait_command("systemctl is-active akv-serve")


@pytest.fixture
def host(sandbox: None, tmp_path: Path, log_dir: Path) -> Iterator[Host]:
    images = [sparse_file(tmp_path / name, DRIVE_BYTES) for name in ("first", "second")]
    with ExitStack() as stack:
        devices = [stack.enter_context(loop_device(file)) for file in images]
        options = ["--systemd=always", "--cap-add=SYS_ADMIN,NET_RAW,MKNOD", "--network=none"]
        options += [f"--device={device}" for device in devices]
        run("podman", "run", "--detach", f"--name={NAME}", *options, image("systemd"))
        stack.callback(run, "podman", "rm", "--force", "--time=0", NAME)
        wait_command("systemctl is-active multi-user.target")
        yield Host(images, devices)
        (log_dir / "reboot.log").write_text(shell("journalctl --no-pager; cat /var/lib/akv/*.log || true"))


def test_blocks_survive_reboots_and_a_join(host: Host, tmp_path: Path) -> None:
    first, second = host.images
    install_drives = f"{INSTALL} --drives-per-card 1 {host.devices[0]} {host.devices[1]}"
    assert "--kv-transfer-config" in shell(install_drives)
    assert "nothing to do" in shell(install_drives)
    wait_for(lambda: prompts_that_hit("put") == PROMPTS, "every prompt is stored")
    assert shell("stat --format %U /dev/akv/*/dev/*").split() == ["awide", "awide"]
    assert "no permission" in shell("runuser -u nobody -- clustercli stats 2>&1 || true")

    host.reboot(second, first)
    wait_all_hit()
    wait_command(f"{AS_ENGINE} clustercli doctor")

    stranger = sparse_file(tmp_path / "stranger", DRIVE_BYTES)
    host.reboot(stranger, first)
    wait_for(lambda: 0 < prompts_that_hit() < PROMPTS, "the remaining card serves")
    wait_command("clustercli alarms | grep 'drive is missing'")

    shell(f"{INSTALL} --host storage-1")
    wait_command("test -S /run/awide-cluster/admin.sock")
    shell("clustercli create_cluster --name kv-cache")
    shell("clustercli pki issue --role gateway --name gpu-1 --out /etc/akv/gateway")
    shell("mkdir -p /etc/adp/gateway && cat >/etc/adp/gateway/main.yaml", GATEWAY_YAML)
    shell("systemctl enable --now akv-control@main")
    wait_for(lambda: 0 < prompts_that_hit() < PROMPTS, "the remaining card serves the cluster")

    for images in ((first, second), (second, first)):
        host.reboot(*images)
        wait_all_hit()
    assert stranger.stat().st_blocks == 0
