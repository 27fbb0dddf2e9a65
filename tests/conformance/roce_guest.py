"""Runs a command in a virtual machine that has two soft-RoCE devices.

Usage: python -m tests.conformance.roce_guest COMMAND [ARGUMENT...]

The guest boots Debian's kernel and sees this machine's files, so it runs the programs that are installed or
built here. What it writes is discarded, and it has no outside network. rxe0 (interface roce0, 192.0.2.1) is
cabled to rxe1 (roce1, 192.0.2.2). AKV_ROCE_GUEST=1 is set, and other AKV_* variables are passed on.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from pathlib import Path

from tests.conformance.guest_image import LabError, make_image
from tests.support.paths import REPO_ROOT

MEMORY_MEGABYTES = 2048
RUN_SECONDS = 3600
# When a link goes down during a transfer, soft RoCE (Linux 6.1) keeps retrying inside the sender's system
# call. Without preemption, that call blocks the guest's only CPU for long enough to expire an etcd lease.
KERNEL_OPTIONS = "preempt=full"
# In load order. Dependencies are added automatically.
MODULES = (
    "brd",  # RAM disks, for direct I/O
    *("virtio_pci", "9pnet_virtio", "9p", "overlay", "configfs", "veth", "sch_tbf", "sch_netem"),
    *("crc32_generic", "rdma_rxe", "rdma_ucm", "ib_umad"),
    *("crct10dif_generic", "crc64_rocksoft_generic", "loop", "nvmet_rdma", "nvme_rdma"),
)


def run(command: Sequence[str]) -> int:
    """Run `command` as root in the current directory, copy its output to stdout and return its exit code.

    Raises:
        LabError: A prerequisite is missing, or the guest crashed or ran for longer than RUN_SECONDS.
    """
    init = Path(__file__).with_name("roce_init.sh").read_text()
    image = make_image(REPO_ROOT / "build" / "lab", MODULES, init)
    console = REPO_ROOT / "build" / "lab" / "roce-console.log"
    with tempfile.TemporaryDirectory(prefix="akv-lab-") as folder:
        Path(folder, "command").write_text(_script(command))
        _relay_output([
            *image.qemu_command(MEMORY_MEGABYTES, console, KERNEL_OPTIONS),
            "-serial", "file:/dev/stdout",
            "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            "-virtfs", f"local,path={folder},mount_tag=lab,security_model=none",
        ])  # fmt: skip
        status = Path(folder, "status")
        if not status.exists():
            raise LabError(f"the guest failed or did not finish within {RUN_SECONDS} s; see {console}")
        return int(status.read_text())


def _script(command: Sequence[str]) -> str:
    environment = {name: value for name, value in os.environ.items() if name.startswith(("AKV_", "LD_"))}
    environment |= {
        "AKV_ROCE_GUEST": "1",
        "HOME": "/root",
        "LANG": "C.UTF-8",
        "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "TMPDIR": "/run/tmp",
    }
    words = ["env", *(f"{name}={value}" for name, value in environment.items()), *command]
    return f"cd {shlex.quote(str(Path.cwd()))} && exec {shlex.join(words)}\n"


def _relay_output(qemu: list[str]) -> None:
    with subprocess.Popen(qemu, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, bufsize=0) as machine:
        assert machine.stdout is not None
        watchdog = threading.Timer(RUN_SECONDS, machine.kill)
        watchdog.start()
        try:
            while chunk := machine.stdout.read(4096):
                sys.stdout.buffer.write(chunk)
                sys.stdout.buffer.flush()
        finally:
            watchdog.cancel()
            machine.kill()


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]) if sys.argv[1:] else __doc__)
    except LabError as error:
        sys.exit(f"lab: {error}")
