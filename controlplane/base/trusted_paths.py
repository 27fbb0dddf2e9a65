"""Checks that no other user controls a path. Such a user could read akv's data or redirect its writes.

Here, "root" means a process for which `acts_as_root` is true.

A stand-alone card applies the same rule in `softcard/store/trusted_path.cpp`, and the installer in
`deploy/installer/trusted-paths.sh`.

A user namespace shows all unmapped users as `nobody`, including the host's root, so `nobody` is never
accepted as the owner of akv's own directory or files.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
from collections.abc import Collection
from pathlib import Path

from controlplane.base.disk_errors import is_disk_error
from controlplane.base.user_namespace import acts_as_root, unmapped_uid

# The maximum number of symbolic links that the kernel follows while resolving one path.
_MAX_LINKS = 40
_OPEN_TO_OTHERS = stat.S_IROTH | stat.S_IWOTH


class UntrustedPathError(OSError):
    """Another user controls a path.

    Attributes:
        path: The file, directory or link at fault, which may be an ancestor of the path that was checked.
        problem: The text that follows `path` in the message, such as "belongs to the user bob".
    """

    def __init__(self, path: Path, problem: str, fix: str) -> None:
        super().__init__(f"{path} {problem}, who could read or replace akv's data; {fix}")
        self.path = path
        self.problem = problem


def resolve_trusted(path: Path, *, sudo_user: bool = False) -> Path:
    """Resolve a path, checking that only root can change the directories and links that lead to it.

    The final entry is not checked. The path may pass through a sticky directory such as /tmp. Another user
    can create a missing entry in such a directory, so check again after creating the entry. If this process
    is not root, nothing is checked, because an ordinary user may choose to use shared directories.

    Args:
        path: The path, which need not exist.
        sudo_user: Also trust the user who ran sudo. Use this option for a command's output, but never for a
            service's files.

    Returns:
        The absolute path without links.

    Raises:
        UntrustedPathError: Another user owns a directory or link on the way, or can write to a directory.
        OSError: The links form a loop, or a directory cannot be read.
    """
    if not acts_as_root():
        return Path(os.path.realpath(path))
    resolved, steps = _trace(path)
    for entry, status in steps:
        _require_trusted_step(entry, status, sudo_user)
    return resolved


def resolve_shared(path: Path) -> Path:
    """Resolve a path that may lead through other users' directories. Open the result without following links.

    Root follows a link that another user controls only to a directory that is not reserved for root: the link
    owner's directory, or a directory that every user can write to. An ordinary user follows any link to a
    directory, but not another user's link to a file.

    Raises:
        UntrustedPathError: Another user may have planted a link on the way.
        OSError: The links form a loop, or a directory cannot be read.
    """
    resolved, steps = _trace(path)
    if not acts_as_root():
        if path.is_symlink() and not resolved.is_dir():
            require_owner(path, path.lstat())
        return resolved
    distrust = None
    for entry, status in steps:
        try:
            _require_trusted_step(entry, status, sudo_user=False)
        except UntrustedPathError as error:
            distrust = error
        if distrust and stat.S_ISLNK(status.st_mode) and not _is_shared_with(resolved, status.st_uid):
            fix = f"remove the link {entry}, or name {resolved} itself if that is the drive"
            raise UntrustedPathError(distrust.path, distrust.problem, fix)
    return resolved


def require_trusted(path: Path, *, service: pwd.struct_passwd | None = None, sudo_user: bool = False) -> Path:
    """Call `resolve_trusted`, and also check the final file, device or directory if it exists.

    If this process is not root, only the ownership of the final entry is checked: the entry must belong to
    the current user or to root.

    Args:
        path: The path, which need not exist.
        service: The account to which root grants access. If the final entry is a sticky directory, the
            account's group may write to it.
        sudo_user: As in `resolve_trusted`.

    Returns:
        The absolute path without links.

    Raises:
        UntrustedPathError: Another user controls the path.
    """
    resolved = resolve_trusted(path, sudo_user=sudo_user)
    status = _status_of(resolved)
    if status is None:
        return resolved
    groups = _sudo_ids("SUDO_GID", sudo_user)
    if service is not None and status.st_mode & stat.S_ISVTX:
        groups.add(service.pw_gid)
    require_owner(resolved, status, sudo_user=sudo_user)
    if not acts_as_root():
        return resolved
    if not stat.S_ISBLK(status.st_mode):
        _require_no_writers(resolved, status, groups)
    elif status.st_mode & _OPEN_TO_OTHERS:  # A block device's group, usually `disk`, is trusted like root.
        raise UntrustedPathError(resolved, "is open to every user", f"run `chmod o= {resolved}`")
    return resolved


def make_trusted_directory(
    path: Path, mode: int = 0o755, *, service: pwd.struct_passwd | None = None, sudo_user: bool = False
) -> None:
    """Create a directory and its parents, unless they exist. See `require_trusted` for the checks.

    Raises:
        UntrustedPathError: Another user controls the directory or an ancestor.
        OSError: A directory cannot be created. The message includes its path.
    """
    resolved = require_trusted(path, service=service, sudo_user=sudo_user)
    for directory in (*reversed(resolved.parents), resolved):
        if directory.is_dir():
            continue
        try:
            directory.mkdir(mode if directory == resolved else 0o755, exist_ok=True)
        except OSError as error:
            if is_disk_error(error):
                raise
            raise OSError(f"cannot create directory {directory}: {error.strerror}") from error
        # Check again: under a sticky parent such as /tmp, another user may have created the directory first.
        require_trusted(directory, sudo_user=sudo_user)
    require_trusted(path, service=service, sudo_user=sudo_user)


def user_name(uid: int) -> str:
    """Return a user's name, or the uid as text if the user is unknown."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def _trusted_users(status: os.stat_result, sudo_user: bool) -> set[int]:
    # The owner of / can replace every path. In a user namespace, though, that uid may stand for all unmapped
    # users, who can create files and directories but no devices.
    top = os.stat("/").st_uid
    trusts_top = top != unmapped_uid() or stat.S_ISBLK(status.st_mode)
    return {0, os.geteuid(), top if trusts_top else 0} | _sudo_ids("SUDO_UID", sudo_user)


def _sudo_ids(variable: str, trusted: bool) -> set[int]:
    value = os.environ.get(variable, "")
    return {int(value)} if trusted and value.isdecimal() else set()


def _status_of(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None


def _trace(path: Path) -> tuple[Path, list[tuple[Path, os.stat_result]]]:
    """Return the path without links, and each existing directory and link on the way to it."""
    resolved = Path("/")
    steps = []
    names = list(reversed(path.absolute().parts[1:]))
    links = 0
    while names:
        entry = Path(os.path.normpath(resolved / names.pop()))
        status = _status_of(entry)
        if status is not None and stat.S_ISLNK(status.st_mode):
            steps.append((entry, status))
            links += 1
            if links > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            names += reversed(entry.readlink().parts)
            continue
        if status is not None and names:
            steps.append((entry, status))
        resolved = entry
    return resolved, steps


def _require_trusted_step(entry: Path, status: os.stat_result, sudo_user: bool) -> None:
    # Towards the host, the root of a user namespace is an ordinary user, who may use shared directories.
    if status.st_uid == unmapped_uid() and entry.is_dir():
        return
    require_owner(entry, status, sudo_user=sudo_user)
    if stat.S_ISLNK(status.st_mode) or status.st_mode & stat.S_ISVTX:
        return
    # On Ubuntu, /var/log is writable by the log daemon's group.
    is_system_log = entry == Path("/var/log") and _group_name(status.st_gid) == "syslog"
    # Kubernetes gives the volume of a ConfigMap the mode 0777, but mounts it read-only.
    is_config_map = os.path.islink(entry / "..data") and os.statvfs(entry).f_flag & os.ST_RDONLY
    if not is_system_log and not is_config_map:
        _require_no_writers(entry, status, _sudo_ids("SUDO_GID", sudo_user))


def _is_shared_with(directory: Path, link_owner: int) -> bool:
    status = _status_of(directory)
    if status is None or not stat.S_ISDIR(status.st_mode):
        return False
    is_users_own = status.st_uid != 0 and link_owner in (0, status.st_uid)
    return is_users_own or bool(status.st_mode & stat.S_IWOTH)


def require_owner(
    path: Path, status: os.stat_result, *, service: pwd.struct_passwd | None = None, sudo_user: bool = False
) -> None:
    """Raise UntrustedPathError unless an entry belongs to root, this process's user or `service`."""
    owners = _trusted_users(status, sudo_user)
    if service is not None:
        owners.add(service.pw_uid)
    is_directory = stat.S_ISDIR(status.st_mode)
    # Do not suggest chown for a file, because the former owner would keep access through open descriptors.
    remove = "remove it, or use another path"
    if status.st_uid not in owners and status.st_uid == unmapped_uid():
        raise UntrustedPathError(path, "belongs to a user outside this user namespace", "use another path")
    if status.st_uid not in owners:
        fix = f"run `chown {user_name(os.geteuid())} {path}`, or use another path" if is_directory else remove
        raise UntrustedPathError(path, f"belongs to the user {user_name(status.st_uid)}", fix)
    if not is_directory and status.st_nlink > 1 and path.parent.stat().st_mode & stat.S_ISVTX:
        raise UntrustedPathError(path, "is a hard link that may be another user's", remove)


def _require_no_writers(path: Path, status: os.stat_result, groups: Collection[int]) -> None:
    if status.st_mode & stat.S_IWOTH:
        writers = "every user"
    elif status.st_mode & stat.S_IWGRP and status.st_gid not in groups:
        writers = f"the members of the group {_group_name(status.st_gid)}"
    else:
        return
    # Do not suggest chmod for a directory that is meant to be shared, such as /tmp.
    is_shared = status.st_mode & stat.S_ISVTX
    fix = "use a new directory in it" if is_shared else f"run `chmod go-w {path}`, or use another path"
    raise UntrustedPathError(path, f"can be written by {writers}", fix)
