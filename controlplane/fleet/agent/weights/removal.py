"""Deletes weights safely, even with untrusted paths and concurrent changes to the directories.

Each path component is opened relative to its parent, without following symbolic links or crossing mounts. The
target is then renamed inside its open parent and deleted only if its inode is the one that was checked.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.logging import get_logger
from controlplane.fleet.agent.discovery.host import mount_points
from controlplane.fleet.agent.weights.roots import PRIVATE_PREFIX, WeightRoot, printable_path, size_of

TRASH_PREFIX = f"{PRIVATE_PREFIX}trash-"
# This prefix is unique to each process, so that `empty_trash` can skip the removals that are in progress.
_OWN_TRASH = f"{TRASH_PREFIX}{secrets.token_hex(8)}-"
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

log = get_logger("weights")


class RemovalError(Exception):
    """A path is unsafe to delete or cannot be deleted."""


@dataclass(frozen=True, slots=True)
class Target:
    """A path as a weight root and one or more components under it."""

    root: WeightRoot
    names: tuple[str, ...]

    @property
    def path(self) -> Path:
        return self.root.path.joinpath(*self.names)


def _parse_target(text: str, roots: Iterable[WeightRoot]) -> Target:
    """Check a path lexically and find its root, or raise RemovalError."""
    if not text.startswith("/") or "\0" in text:
        raise RemovalError("it is not an absolute path")
    names = tuple(name for name in text.split("/") if name)
    if any(name in {".", ".."} for name in names):
        raise RemovalError("it has . or .. in it; use the resolved path")
    path = Path("/", *names)
    matches = [
        Target(root, path.relative_to(base).parts)
        for root in roots
        for base in {root.path, root.configured}
        if path.is_relative_to(base)
    ]
    if not matches:
        raise RemovalError("it is outside this node's weight roots")
    target = min(matches, key=lambda actual: len(actual.names))
    if not target.names:
        raise RemovalError("it is a weight root")
    if any(match.root.shared for match in matches):
        raise RemovalError("it is in a shared weight root")
    if any(name.startswith(PRIVATE_PREFIX) for name in target.names):
        raise RemovalError("it is a temporary file of the agent")
    if any(root.path.is_relative_to(target.path) for root in roots):
        raise RemovalError("it contains another weight root")
    return target


def remove_weights(text: str, roots: list[WeightRoot], in_use: Iterable[str], proc_root: Path) -> int:
    """Delete a file or directory under a non-shared weight root.

    Args:
        text: Absolute path to delete.
        roots: All weight roots, including shared ones.
        in_use: Paths that shards use.
        proc_root: Location of /proc, for the mount table.

    Returns:
        The number of bytes freed.

    Raises:
        RemovalError: The path is protected or cannot be deleted.
    """
    target = _parse_target(text, roots)
    try:
        _refuse_use(target, in_use)
        with _parent_of(target) as parent:
            status = os.stat(target.names[-1], dir_fd=parent, follow_symlinks=False)
            _refuse_special_file(status, os.fstat(parent))
            _refuse_mounts(target, proc_root)
            _refuse_links(target, roots)
            size = size_of(target.path)
            _rename_and_delete(target.names[-1], parent, status)
    except FileNotFoundError:
        raise RemovalError("it does not exist") from None
    except OSError as error:
        if error.errno in {errno.ELOOP, errno.ENOTDIR}:
            raise RemovalError(
                "a path component is a link, or not a folder; use the resolved path"
            ) from error
        raise RemovalError(f"it can't be removed: {error.strerror}") from error
    log.info("Weights removed", path=str(target.path), bytes=size)
    return size


def empty_trash(roots: Iterable[WeightRoot]) -> None:
    """Delete entries that an interrupted removal had already renamed."""
    for root in roots:
        if root.shared:
            continue
        for folder, folders, files in os.walk(root.path, followlinks=False):
            for name in [name for name in (*folders, *files) if _is_old_trash(name)]:
                with suppress(OSError):
                    descriptor = os.open(folder, _DIRECTORY_FLAGS)
                    try:
                        _delete(name, descriptor)
                    finally:
                        os.close(descriptor)
            folders[:] = [name for name in folders if not name.startswith(TRASH_PREFIX)]


def _is_old_trash(name: str) -> bool:
    return name.startswith(TRASH_PREFIX) and not name.startswith(_OWN_TRASH)


@contextmanager
def _parent_of(target: Target) -> Iterator[int]:
    """Open the target's parent. A symbolic link in the path raises ELOOP or ENOTDIR."""
    descriptor = os.open(target.root.path, _DIRECTORY_FLAGS)
    try:
        device = os.fstat(descriptor).st_dev
        for name in target.names[:-1]:
            inner = os.open(name, _DIRECTORY_FLAGS, dir_fd=descriptor)
            os.close(descriptor)
            descriptor = inner
            if os.fstat(descriptor).st_dev != device:
                raise RemovalError("another file system is mounted on a parent directory")
        yield descriptor
    finally:
        os.close(descriptor)


def _refuse_special_file(status: os.stat_result, parent: os.stat_result) -> None:
    if stat.S_ISLNK(status.st_mode):
        raise RemovalError("it is a link; use the resolved path")
    if not stat.S_ISREG(status.st_mode) and not stat.S_ISDIR(status.st_mode):
        raise RemovalError("it is neither a file nor a folder")
    if status.st_dev != parent.st_dev:
        raise RemovalError("another file system is mounted there")


def _refuse_use(target: Target, in_use: Iterable[str]) -> None:
    """Refuse if a shard uses the target, a path inside it, or its ancestor up to the weight root."""
    for used in in_use:
        path = Path(used).resolve()
        is_ancestor = target.path.is_relative_to(path) and path.is_relative_to(target.root.path)
        if path.is_relative_to(target.path) or is_ancestor:
            raise RemovalError(f"a shard uses {printable_path(path)}")


def _refuse_mounts(target: Target, proc_root: Path) -> None:
    """Refuse if a file system is mounted inside the target, or on the path from the weight root to it.

    The mount table is read because comparing device numbers would miss bind mounts.
    """
    for mount in mount_points(proc_root):
        if mount.is_relative_to(target.path) or (
            target.path.is_relative_to(mount)
            and mount != target.root.path
            and mount.is_relative_to(target.root.path)
        ):
            raise RemovalError(f"another file system is mounted at {mount}")


def _refuse_links(target: Target, roots: Iterable[WeightRoot]) -> None:
    """Refuse if a symbolic link under any root points into the target."""
    for root in roots:
        for folder, folders, files in os.walk(root.path, followlinks=False):
            here = Path(folder)
            if here == target.path:
                folders.clear()
                continue
            for name in (*folders, *files):
                link = here / name
                if link.is_symlink() and link != target.path and link.resolve().is_relative_to(target.path):
                    raise RemovalError(f"the link {printable_path(link)} points to it")


def _rename_and_delete(name: str, parent: int, expected: os.stat_result) -> None:
    trash = f"{_OWN_TRASH}{secrets.token_hex(8)}"
    os.rename(name, trash, src_dir_fd=parent, dst_dir_fd=parent)
    actual = os.stat(trash, dir_fd=parent, follow_symlinks=False)
    if (actual.st_dev, actual.st_ino) != (expected.st_dev, expected.st_ino):
        os.rename(trash, name, src_dir_fd=parent, dst_dir_fd=parent)
        raise RemovalError("it was replaced by something else meanwhile")
    _delete(trash, parent)


def _delete(name: str, parent: int) -> None:
    """Delete a file or directory tree without following symbolic links."""
    if stat.S_ISDIR(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode):
        shutil.rmtree(name, dir_fd=parent)
    else:
        os.unlink(name, dir_fd=parent)
