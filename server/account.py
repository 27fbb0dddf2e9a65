"""Prepares the server's directories, and gives up root for `akv serve --user`."""

from __future__ import annotations

import grp
import os
import pwd
import resource
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from controlplane.base.files import MARKER, claim_directory
from controlplane.base.server_paths import ServerPaths
from controlplane.base.trusted_paths import (
    make_trusted_directory,
    require_trusted,
    resolve_trusted,
    user_name,
)
from server.errors import ServerError

_CLUSTER_GROUP = "awide"
# What softcard/cli/state_dir.cpp puts into its directory.
_CARD_RECORDS = ("*.card.*", "starting.lock")
# What a server and its gateway put into the runtime directory.
_RUNTIME_FILES = ("server.sock", "gateway.sock", "dataplane.sock", "status.prom", "serve-gateway.yaml")


def prepare_state(paths: ServerPaths, user: pwd.struct_passwd | None) -> None:
    """Create the directory for the list of drives and the lock. Raises like `prepare_directories`."""
    _is_lent(resolve_trusted(paths.work), user)  # first, because its error names the missing option
    make_trusted_directory(paths.state, service=user)


def prepare_directories(
    paths: ServerPaths, user: pwd.struct_passwd | None, *, for_cluster: bool = False
) -> None:
    """Create the directories that the server writes to. The caller must hold the lock of `paths.state`.

    Root enters none of them once they are the user's.

    Args:
        paths: The server's directories.
        user: The server's account, if it differs from this process's, which must then be root.
        for_cluster: Let the cluster service list the cards of `user`.

    Raises:
        ServerError: A directory belongs to a third user, or holds files that akv did not create.
        OSError: Another user controls a directory, or it cannot be created.
    """
    make_trusted_directory(paths.runtime, service=user)
    if not _is_lent(paths.work, user):
        make_trusted_directory(paths.work)
        claim_directory(paths.work, "--dir")
        if user is not None:
            _lend(paths.work, user)
    if not _is_lent(paths.card_records, user):
        make_trusted_directory(paths.card_records, 0o750)
        if user is not None:
            _require_only(paths.card_records, _CARD_RECORDS)
            _lend(paths.card_records, user)
    if user is not None:
        _share_records(paths.card_records, _cluster_gid(user) if for_cluster else user.pw_gid)


def prepare_socket_directories(paths: ServerPaths, user: pwd.struct_passwd | None) -> None:
    """Let the gateway create its sockets. Arguments and errors are those of `prepare_directories`."""
    engines = paths.bound_gateway_socket.parent
    make_trusted_directory(engines, service=user)
    _require_only(engines, [paths.bound_gateway_socket.name])
    if user is not None:
        _share_runtime(paths.runtime, user)
        _share_runtime(engines, user)


def become(user: pwd.struct_passwd, further_groups: Collection[int]) -> None:
    """Give up root for good.

    Raises:
        ServerError: The user cannot run akv's programs.
    """
    # RDMA and io_uring lock memory, which root may do beyond the limit.
    with suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    os.chdir("/")
    os.setgroups(list({*os.getgrouplist(user.pw_name, user.pw_gid), *further_groups}))
    os.setresgid(user.pw_gid, user.pw_gid, user.pw_gid)
    os.setresuid(user.pw_uid, user.pw_uid, user.pw_uid)
    for path in (sys.executable, os.__file__, __file__):
        if not os.access(path, os.R_OK):
            raise ServerError(f"--user: {user.pw_name} cannot read {path}; install akv where they can")


def _is_lent(directory: Path, user: pwd.struct_passwd | None) -> bool:
    """Return True if an earlier run gave the directory to `user`. Raises ServerError for another owner."""
    if directory.is_symlink() or not directory.is_dir() or (owner := directory.stat().st_uid) == os.geteuid():
        return False
    if user is None or owner != user.pw_uid:
        name = user_name(owner)
        raise ServerError(
            f"{directory} belongs to the user {name}; if akv ran as that user, run this as root with --user "
            f"{name}, which keeps its blocks and clears, and otherwise pass another --dir"
        )
    return True


def _require_only(directory: Path, patterns: Collection[str]) -> None:
    for path in directory.iterdir():
        if not any(map(path.match, patterns)):
            raise ServerError(f"{path} was not created by akv; move it away or pass another --dir")


def _lend(directory: Path, user: pwd.struct_passwd) -> None:
    """Give away a directory of root. Its contents go first, so that the user cannot redirect the walk."""
    for parent, _, names in os.walk(require_trusted(directory), topdown=False):
        for path in (*(Path(parent, name) for name in names if name != MARKER), Path(parent)):
            os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)


def _cluster_gid(user: pwd.struct_passwd) -> int:
    try:
        return grp.getgrnam(_CLUSTER_GROUP).gr_gid
    except KeyError:  # Without the installer, the cluster service has no account of its own.
        return user.pw_gid


def _share_records(records: Path, group: int) -> None:
    """Let a group list the cards. New records inherit it, although the cards are no members."""
    # In a sticky directory, the owner could have put a link in its place.
    descriptor = os.open(records, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        os.fchown(descriptor, -1, 0)  # Only a member of its group can set the bit.
        os.fchmod(descriptor, 0o2750)
        os.fchown(descriptor, -1, group)
    finally:
        os.close(descriptor)


def _share_runtime(runtime: Path, user: pwd.struct_passwd) -> None:
    """Let the user create sockets. The sticky bit protects root's files, if the state is there too."""
    for name in _RUNTIME_FILES:
        with suppress(FileNotFoundError):
            if (runtime / name).lstat().st_uid == 0:  # left by a run without --user
                (runtime / name).unlink()
    runtime.chmod(runtime.stat().st_mode | 0o1000)
    os.chown(runtime, -1, user.pw_gid)
    runtime.chmod(runtime.stat().st_mode | 0o070)
