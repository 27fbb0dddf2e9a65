"""The init container of the chart's DaemonSet, which waits for a node's drives and prepares its folders.

`akv serve` cannot do this work, because its container has no privileges and sees only its own folders.
Kubernetes does not start a container with a missing or failed volume, so each drive's volume is a link in the
state directory. The link leads to the drive, or else to a placeholder that tells `akv serve` what is wrong.

Of the node, this container sees only the drives' common directory, akv's own folders and one file of the
system disk. The chart mounts each of them at its own path below `--root`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from threading import Thread

from controlplane.base.backoff import Deadline
from controlplane.base.logging import configure_logging, get_logger
from controlplane.server.drives.inspection import SILENCE_SECONDS
from controlplane.server.drives.listing import MIN_CAPACITY, UNAVAILABLE_FILE
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.errors import DriveUnavailableError

log = get_logger("drives")

_POLL_SECONDS = 1.0
# Time to wait for the other drives once one drive is usable. A node mounts its drives one after another.
_LATE_DRIVE_SECONDS = 60.0
# Time to wait for the first usable drive. Only a restarted container sees a file system that has replaced the
# drives' common directory. The kubelet resets its restart backoff for a container that has run this long.
_FIRST_DRIVE_SECONDS = 600.0
# The chart mounts this file read-only, so that its device number identifies the node's root file system.
_SYSTEM_DISK_FILE = Path("/etc/hosts")


@dataclass(frozen=True, slots=True)
class Node:
    """The settings of one release on a node.

    Attributes:
        runtime: The parent of the folder `socket`, which the engines mount.
        state: The parent of the server's folder `state`, and of the links to the drives.
        owner: The uid as which `akv serve` starts.
        allow_system_disk: Whether a drive may be a directory on the system disk.
    """

    runtime: Path
    state: Path
    owner: int
    allow_system_disk: bool


class _Folder:
    """The release's folder on one drive. `problem` is None once the folder is ready."""

    def __init__(self, path: Path, node: Node) -> None:
        self.path = path
        self.problem: str | None = "its file system does not answer"
        self._node = node
        self._thread = Thread()
        self._logged: str | None = None

    def poll(self) -> None:
        """Try to prepare the folder, and log a new problem. A thread does the I/O, which may hang."""
        if self.problem is not None and not self._thread.is_alive():
            self._thread = Thread(target=self._prepare, daemon=True)
            self._thread.start()
            self._thread.join(SILENCE_SECONDS)
        if self.problem not in (None, self._logged):
            self._logged = self.problem
            log.warning("Waiting for a drive", drive=str(self.path.parent), reason=self.problem)

    def _prepare(self) -> None:
        try:
            self._require_visible()
            self._require_mounted()
            self._require_space()
            self.path.mkdir(0o700, exist_ok=True)
            _hand_over(self.path, 0o700, self._node)
        except DriveUnavailableError as error:
            self.problem = str(error)
        except OSError as error:
            self.problem = f"{error.strerror}; mount a working drive there, or correct server.drives"
        else:
            self.problem = None

    def _require_visible(self) -> None:
        for path in self.path.parents:
            if path.is_symlink() and not path.exists():
                raise DriveUnavailableError(
                    f"the link {path} is broken or leaves the drives' common directory; name its target in "
                    "server.drives"
                )

    def _require_mounted(self) -> None:
        system_disks = {_SYSTEM_DISK_FILE.stat().st_dev, self._node.state.stat().st_dev}
        was_mounted = self._node.state / "mounted" / self.path.relative_to("/")
        if self.path.parent.stat().st_dev not in system_disks:
            was_mounted.mkdir(parents=True, exist_ok=True)
        elif was_mounted.exists():
            raise DriveUnavailableError(
                "the drive is no longer mounted; mount it, or remove the directory from server.drives"
            )
        # An existing card stays in use without server.capacityGiB. Dropping it would discard its blocks.
        elif not self._node.allow_system_disk and not (self.path / CARD_FILE).exists():
            raise DriveUnavailableError(
                "the directory is on the system disk; mount its drive, or set server.capacityGiB to use the "
                "system disk"
            )

    def _require_space(self) -> None:
        if not (self.path / CARD_FILE).exists() and shutil.disk_usage(self.path.parent).free < MIN_CAPACITY:
            raise DriveUnavailableError("its file system is full; free space there")

    def link(self, name: str) -> None:
        """Point the link `name` at the drive's directory, or at a placeholder if the drive is unusable."""
        target = self.path.parent
        if problem := self.problem:
            log.warning("Starting without a drive", drive=str(target), reason=problem)
            target = self._node.state / f"{name}.placeholder"
            placeholder = target / self.path.name
            placeholder.mkdir(0o755, parents=True, exist_ok=True)
            (placeholder / UNAVAILABLE_FILE).write_text(problem)
        link = self._node.state / name
        link.unlink(missing_ok=True)
        link.symlink_to(target)


def _hand_over(folder: Path, mode: int, node: Node) -> None:
    """Give a folder with its contents to the server's user. This fails on a read-only or dead file system."""
    # Other users may be able to write to the parent directory, so follow no link and adopt no foreign folder.
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        owner = os.fstat(descriptor).st_uid
        previous_user = (node.state / "state").stat().st_uid
        if owner not in (0, node.owner, previous_user):
            raise DriveUnavailableError(f"{folder} belongs to the user {owner}; remove the folder")
        os.fchmod(descriptor, mode)
        if owner != node.owner:
            for _, _, files, parent in os.fwalk(topdown=False, dir_fd=descriptor):
                for name in (*files, "."):
                    os.chown(name, node.owner, -1, dir_fd=parent, follow_symlinks=False)
    finally:
        os.close(descriptor)


def prepare_node(
    node: Node,
    drives: Sequence[Path],
    first_drive_seconds: float = _FIRST_DRIVE_SECONDS,
    late_drive_seconds: float = _LATE_DRIVE_SECONDS,
) -> None:
    """Wait until a drive is usable, and then create the link `drive-N` for each folder in `drives`.

    Args:
        node: The release's settings.
        drives: The arguments of `akv serve`: devices, which need no preparation, and folders.
        first_drive_seconds: Time to wait for the first usable drive.
        late_drive_seconds: Time to wait for the other drives once one drive is usable.

    Raises:
        DriveUnavailableError: No drive became usable in time.
    """
    folders = {
        f"drive-{number}": _Folder(path, node)
        for number, path in enumerate(drives)
        if not path.is_relative_to("/dev")
    }
    first_drive = Deadline(first_drive_seconds)
    late_drives = None
    while True:
        for folder in folders.values():
            folder.poll()
        unusable = sum(folder.problem is not None for folder in folders.values())
        if late_drives is None and unusable < len(drives):
            late_drives = Deadline(late_drive_seconds)
        if unusable == 0 or (late_drives is not None and late_drives.expired):
            break
        if late_drives is None and first_drive.expired:
            raise DriveUnavailableError("no drive is usable")
        time.sleep(_POLL_SECONDS)
    for name, folder in folders.items():
        folder.link(name)
    for path in (node.runtime / "socket", node.state / "state"):
        # Any user in a pod that mounts the socket's folder may connect. The parent keeps other users out.
        path.parent.chmod(0o700)
        _hand_over(path, 0o755, node)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--root", type=Path, required=True, help="where the node's paths are mounted")
    parser.add_argument("--runtime", type=Path, required=True)
    parser.add_argument("--state", type=Path, required=True)
    parser.add_argument("--owner", type=int, required=True)
    parser.add_argument("--allow-system-disk", action="store_true")
    parser.add_argument("drives", type=Path, nargs="*")
    options = parser.parse_args()
    # The first process of a container ignores SIGTERM unless it has a handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    configure_logging("akv", fmt="keyvalue")
    os.umask(0o022)
    os.chroot(options.root)  # Absolute links then resolve as they do on the node.
    os.chdir("/")
    node = Node(options.runtime, options.state, options.owner, options.allow_system_disk)
    try:
        prepare_node(node, options.drives)
    except DriveUnavailableError as error:
        log.warning("Restarting to see the node's current mounts", reason=str(error))
        sys.exit(1)


if __name__ == "__main__":
    main()
