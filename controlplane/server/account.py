"""Prepares the server's directories, and drops root privileges for `akv serve --user`."""

from __future__ import annotations

import grp
import os
import pwd
import resource
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from controlplane.base.disk_errors import error_text, require_free_space
from controlplane.base.files import MARKER, ForeignDataError, claim_directory, write_atomically
from controlplane.base.trusted_paths import (
    UntrustedPathError,
    make_trusted_directory,
    require_trusted,
    resolve_trusted,
    user_name,
)
from controlplane.base.user_namespace import acts_as_root, unmapped_uid
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.errors import ServerError
from controlplane.server.volumes import has_fallocate, has_sockets, state_problem

# Names the host that uses a state directory. See host_directory.py.
HOST_FILE = "serve.host"
# Holds the version of a state directory. See later_files.py.
VERSION_FILE = "serve.version"
RESERVE_FILE = "akv.reserve"
_RESERVE_BYTES = 1 << 20
_CLUSTER_GROUP = "awide"
# The files that softcard/cli/state_dir.cpp creates in the directory of card records.
CARD_RECORDS = ("*.card.*", "starting.lock")
# The files that the server and its gateway create in the runtime directory.
RUNTIME_FILES = (
    "server.sock",
    "gateway.sock",
    "dataplane.sock",
    "status.prom",
    "serve-gateway.yaml",
    "automatic.sock",
)
# The other entries that the server creates in the directory of `--dir`.
_STATE_FILES = ("server", "cards", "engines", "serve.lock", "engines.lock", "drives.json", "akv.card")


@contextmanager
def state_errors() -> Iterator[None]:
    """Convert an OSError about the server's directories to a ServerError that names the option to change."""
    try:
        yield
    except UntrustedPathError as error:
        fix = "pass a --dir of your own"
        if acts_as_root():
            fix = "pass a --dir that only root can change. The drives may be in any directory"
        raise ServerError(
            f"{error.path} {error.problem}, who could replace the server's keys and sockets; {fix}"
        ) from error
    except ForeignDataError:
        raise
    except OSError as error:
        raise ServerError(f"{error_text(error)}; --dir or AKV_DIR selects another directory") from error


@state_errors()
def prepare_state(paths: ServerPaths, user: pwd.struct_passwd | None) -> None:
    """Create the directory for the drive list and the lock file. See `prepare_directories` for errors."""
    _require_usable_volumes(paths)
    # Call `_is_granted` only for its ownership check. That check comes first, because only its error message
    # points out a missing --user.
    _is_granted(resolve_trusted(paths.work), user)
    make_trusted_directory(paths.state, service=user)
    _refuse_foreign_files(paths)
    if user is not None and paths.runtime == paths.state and _sharing_changes_readers(paths.state, user):
        _require_only(paths.state, (*RUNTIME_FILES, *_STATE_FILES, HOST_FILE, VERSION_FILE, RESERVE_FILE))
    _keep_reserve(paths.state / RESERVE_FILE)


def _refuse_foreign_files(paths: ServerPaths) -> None:
    """Before the first run in a `--dir`, refuse the user's files that have the names of the server's."""
    if paths.is_default or os.path.lexists(paths.work) or os.path.lexists(paths.card_records):
        return
    foreign = [paths.runtime / name for name in RUNTIME_FILES if (paths.runtime / name).is_file()]
    drives = paths.state / "drives.json"  # `--prepare` writes this file without a run.
    is_own = drives.is_file() and drives.lstat().st_uid == os.geteuid()  # `load_drives` refuses other owners.
    if is_own and b'"drives_per_card"' not in drives.read_bytes():
        foreign.append(drives)
    if foreign:
        raise ServerError(f"{foreign[0]} was not created by akv; move it, or pass another --dir")


def _keep_reserve(reserve: Path) -> None:
    """Set space aside for a restart, and release that space once the volume is full.

    A sparse card file may take the last byte of the volume, which the server's own files would then lack.
    """
    try:
        if not reserve.exists() and not has_fallocate(reserve):
            content = os.urandom(_RESERVE_BYTES)  # A volume may compress zeros.
            write_atomically(reserve, content, 0o600, writer=str(os.getpid()))
        if reserve.exists():
            require_free_space(reserve.parent)
    except OSError:
        with suppress(OSError):
            reserve.unlink()


def _require_usable_volumes(paths: ServerPaths) -> None:
    fix = "set --dir or AKV_DIR to a new directory on a local file system, such as one in /tmp"
    fix += ", and name this volume as the drive"
    if problem := state_problem(paths.state):
        raise ServerError(
            f"{paths.state} is on a volume that {problem}, so the server's keys cannot be there; {fix}"
        )
    if not has_sockets(paths.runtime):
        raise ServerError(f"{paths.runtime} is on a volume without Unix sockets; {fix}")


@state_errors()
def prepare_directories(
    paths: ServerPaths, user: pwd.struct_passwd | None, *, for_cluster: bool = False
) -> None:
    """Create the directories that the server writes to. The caller must hold the lock of `paths.state`.

    Root never accesses the contents of a directory after it has made `user` the directory's owner.

    Args:
        paths: The server's directories.
        user: The account that the server will run as, or None for the current user. Passing an account
            requires root.
        for_cluster: Let the cluster service list the cards of `user`.

    Raises:
        ServerError: A directory is controlled by another user, or cannot be created.
        ForeignDataError: A directory holds files that akv did not create.
    """
    make_trusted_directory(paths.runtime, service=user)
    if not _is_granted(paths.work, user):
        make_trusted_directory(paths.work)
        claim_directory(paths.work, "--dir")
        if user is not None:
            _grant(paths.work, user)
    if not _is_granted(paths.card_records, user):
        make_trusted_directory(paths.card_records, 0o750)
        if user is not None:
            _require_only(paths.card_records, CARD_RECORDS)
            _grant(paths.card_records, user)
    if user is not None:
        _share_records(paths.card_records, _cluster_gid(user) if for_cluster else user.pw_gid)


@state_errors()
def prepare_socket_directories(paths: ServerPaths, user: pwd.struct_passwd | None) -> None:
    """Prepare the directories for the sockets. See `prepare_directories` for arguments and errors."""
    engines = paths.bound_gateway_socket.parent
    make_trusted_directory(engines, service=user)
    _require_only(engines, [paths.bound_gateway_socket.name])
    if user is not None:
        _share_runtime(paths.runtime, user)
        _share_runtime(engines, user)


def become(user: pwd.struct_passwd, further_groups: Collection[int]) -> None:
    """Drop root privileges permanently, and run as `user` with `further_groups` added to the user's groups.

    Raises:
        ServerError: The user cannot run akv's programs.
    """
    # RDMA and io_uring lock memory. Only root may exceed RLIMIT_MEMLOCK, so lift the limit while still root.
    with suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    os.chdir("/")
    os.setgroups(list({*os.getgrouplist(user.pw_name, user.pw_gid), *further_groups}))
    os.setresgid(user.pw_gid, user.pw_gid, user.pw_gid)
    os.setresuid(user.pw_uid, user.pw_uid, user.pw_uid)
    for path in (sys.executable, os.__file__, __file__):
        if not os.access(path, os.R_OK):
            raise ServerError(f"--user: {user.pw_name} cannot read {path}; install akv where that user can")


@contextmanager
def as_owner(directory: Path, user: pwd.struct_passwd | None, further_group: int) -> Iterator[None]:
    """Act as `user` for a while, if root has granted the directory to that account.

    Raises:
        ServerError: The user cannot reach the directory.
    """
    if user is None or not _is_granted(directory, user):
        yield
        return
    groups = os.getgroups()
    gid = os.getegid()
    os.setgroups(list({*os.getgrouplist(user.pw_name, user.pw_gid), further_group}))
    os.setegid(user.pw_gid)
    os.seteuid(user.pw_uid)
    try:
        if not os.access(directory, os.R_OK, effective_ids=True):
            raise ServerError(f"--user {user.pw_name} cannot read {directory}; grant access, or change --dir")
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


def _is_granted(directory: Path, user: pwd.struct_passwd | None) -> bool:
    """Return True if an earlier run made `user` the owner of the directory.

    Raises:
        ServerError: The directory belongs to neither `user` nor the current user.
    """
    if directory.is_symlink() or not directory.is_dir() or (owner := directory.stat().st_uid) == os.geteuid():
        return False
    if owner == 0:
        raise ServerError(f"{directory} belongs to root; run this with sudo, or pass another --dir")
    if owner == unmapped_uid() and user is None:
        raise ServerError(f"{directory} belongs to a user outside this user namespace; pass another --dir")
    if user is None or owner != user.pw_uid:
        name = user_name(owner)
        if directory.parent.stat().st_uid != 0:  # Root did not create the directory with --user.
            raise ServerError(f"{directory} belongs to the user {name}; pass another --dir")
        raise ServerError(
            f"{directory} belongs to the user {name}; if akv ran as that user, run this as root with --user "
            f"{name}, which keeps its cache, and otherwise pass another --dir"
        )
    return True


def _require_only(directory: Path, patterns: Collection[str]) -> None:
    for path in directory.iterdir():
        if not any(map(path.match, patterns)):
            raise ServerError(f"{path} was not created by akv; move it away or pass another --dir")


def _grant(directory: Path, user: pwd.struct_passwd) -> None:
    """Transfer ownership of a directory tree from root to `user`.

    The walk is bottom-up, so the user cannot redirect it by replacing an unvisited entry with a symlink.
    """
    for parent, _, names in os.walk(require_trusted(directory), topdown=False):
        for path in (*(Path(parent, name) for name in names if name != MARKER), Path(parent)):
            os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)


def _cluster_gid(user: pwd.struct_passwd) -> int:
    try:
        return grp.getgrnam(_CLUSTER_GROUP).gr_gid
    except KeyError:  # Without the installer, the cluster service has no account of its own.
        return user.pw_gid


def _share_records(records: Path, group: int) -> None:
    """Give `group` read access to the card records.

    The setgid bit makes new records inherit the group, even if the card processes are not members.
    """
    # Do not follow symlinks. Even under a sticky parent, the directory's owner could have replaced the
    # directory with a symlink.
    descriptor = os.open(records, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        # Switch to root's group first, because only a member of the directory's group can set the setgid bit.
        os.fchown(descriptor, -1, 0)
        os.fchmod(descriptor, 0o2750)
        os.fchown(descriptor, -1, group)
    finally:
        os.close(descriptor)


def _sharing_changes_readers(runtime: Path, user: pwd.struct_passwd) -> bool:
    """Return True if `_share_runtime` would change who can reach the files in a directory."""
    status = runtime.stat()
    admits_group = status.st_gid == user.pw_gid and status.st_mode & stat.S_IXGRP
    return not (admits_group or status.st_mode & stat.S_IXOTH)


def _share_runtime(runtime: Path, user: pwd.struct_passwd) -> None:
    """Let the user create sockets in `runtime`.

    The sticky bit keeps the user from replacing root's files when `runtime` is also the state directory.
    """
    for name in RUNTIME_FILES:
        with suppress(FileNotFoundError):
            if (runtime / name).lstat().st_uid == 0:  # left by a run without --user
                (runtime / name).unlink()
    runtime.chmod(runtime.stat().st_mode | 0o1000)
    os.chown(runtime, -1, user.pw_gid)
    runtime.chmod(runtime.stat().st_mode | 0o070)
