"""Loop devices that emulate drives of limited speed."""

from __future__ import annotations

import functools
import os
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from akv.cli.local import LocalCard, LocalCluster, LocalGateway
from akv.cli.local.process import wait_until
from bench.rivals.install import run_command

# The gateway settings with which every hit is read from the cards.
DRIVES_ONLY = {"memory_tier_size": 0}
_CGROUPS = Path("/sys/fs/cgroup")


def sparse_file(path: Path, size: int) -> Path:
    with path.open("wb") as file:
        file.truncate(size)
    return path


@contextmanager
def loop_device(image: Path, *options: str) -> Iterator[Path]:
    command = ["losetup", "--find", "--show", *options, str(image)]
    name = subprocess.check_output(command, text=True, timeout=60).strip()
    try:
        yield Path(name)
    finally:
        subprocess.run(["losetup", "--detach", name], check=True, timeout=60)


@dataclass(frozen=True)
class ThrottledDrives:
    """Block devices, and the cgroup whose processes see their limits. Only direct I/O is limited."""

    paths: list[Path]
    cgroup: Path

    @property
    def launcher(self) -> list[str]:
        """The prefix of a command that runs within the limits, together with its children."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.cgroup / "cgroup.procs")]

    def limit(self, *paths: Path, bytes_per_s: int | None = None) -> None:
        """Replace the limits of some drives (default: all). Reads and writes each get the whole limit."""
        for path in paths or self.paths:
            number = path.stat().st_rdev
            device = f"{os.major(number)}:{os.minor(number)}"
            if (self.cgroup / "io.max").exists():
                value = bytes_per_s or "max"
                (self.cgroup / "io.max").write_text(f"{device} rbps={value} wbps={value}")
                continue
            for direction in ("read", "write"):
                setting = self.cgroup / f"blkio.throttle.{direction}_bps_device"
                setting.write_text(f"{device} {bytes_per_s or 0}")


@contextmanager
def throttled_drives(count: int, size: int, *, bytes_per_s: int | None = None) -> Iterator[ThrottledDrives]:
    """Yield blank in-memory drives of `size` bytes. Processes that use them must exit within the context.

    Raises:
        OSError, subprocess.CalledProcessError: This machine cannot throttle drives. See `unavailable_reason`.
    """
    with ExitStack() as stack:
        version_1 = _CGROUPS / "blkio"
        cgroup = (version_1 if version_1.exists() else _CGROUPS) / f"akv-drives-{uuid.uuid4()}"
        cgroup.mkdir()
        stack.callback(cgroup.rmdir)
        stack.callback(wait_until, lambda: not (cgroup / "cgroup.procs").read_text(), f"{cgroup} to be empty")
        paths = []
        for _ in range(count):
            with tempfile.NamedTemporaryFile(dir="/dev/shm") as image:
                paths.append(stack.enter_context(loop_device(sparse_file(Path(image.name), size))))
        drives = ThrottledDrives(paths, cgroup)
        drives.limit(bytes_per_s=bytes_per_s)
        stack.callback(drives.limit)  # Removing the limits lets throttled I/O complete.
        yield drives


class ThrottledCluster(LocalCluster):
    """A gateway without a memory tier, and one card on all of the drives, with `capacity` bytes of each.

    The gateway reads the drives too, so both run in the drives' cgroup and share each drive's limit.
    """

    def __init__(self, drives: ThrottledDrives, capacity: int) -> None:
        super().__init__(capacity=capacity, settings=DRIVES_ONLY)
        self.drives = drives

    def _start_card(self, card: LocalCard) -> None:
        card.launcher = self.drives.launcher
        card.options = ["--direct", *(f"--file={path}" for path in self.drives.paths)]
        card.start()

    def _start_gateway(self, gateway: LocalGateway) -> None:
        gateway.dataplane.launcher = self.drives.launcher
        gateway.start()


@contextmanager
def raid0(paths: Sequence[Path]) -> Iterator[Path]:
    """Yield a RAID 0 file system on the drives. It uses btrfs, which does not need the kernel's md driver."""
    run_command("mkfs.btrfs", "--data=raid0", "--metadata=raid0", *paths)
    with tempfile.TemporaryDirectory(prefix="akv-raid-") as directory:
        # Data checksums are disabled, because an md RAID has none.
        run_command("mount", "-o", "nodatasum", paths[0], directory)
        try:
            yield Path(directory)
        finally:
            run_command("umount", "--lazy", directory)  # A killed process may still have files open.


@functools.cache
def unavailable_reason() -> str | None:
    """Return why `throttled_drives` cannot run on this machine, or None if it can."""
    try:
        with throttled_drives(1, 1 << 20):
            return None
    except (OSError, subprocess.CalledProcessError) as error:
        return f"throttled drives need root, losetup and the cgroup controller io or blkio: {error}"
