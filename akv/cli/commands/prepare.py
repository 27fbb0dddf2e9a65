"""`akv prepare`: the step that systemd runs as root before it starts `akv serve` or the agent.

The command grants the service's user access to a fixed set of paths, without reading the files. A certificate
directory stays owned by root, and is sticky when the service may write to it, so the service can replace its
own files there but not root's. Only files that root owns are changed. Each change goes through a file
descriptor, and links are skipped.
"""

from __future__ import annotations

import grp
import os
import pwd
import stat
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import typer

from controlplane.base.disk_errors import error_text
from controlplane.base.trusted_paths import require_trusted

_CERTIFICATE = "cert.pem"
_SECRET_GROUP = "akv-card-secret"  # noqa: S105 - the name of a group
_ROOT = Path("/")


class PrepareError(Exception):
    """The host is not set up correctly for the service. The message states the cause and the fix."""


@dataclass(frozen=True, slots=True)
class Account:
    """A service's user, its group, and the group that may read the cards' secret."""

    uid: int
    gid: int
    secret_gid: int

    @classmethod
    def named(cls, name: str) -> Account:
        """Look up a user that the installer created.

        Raises:
            PrepareError: The user, or the group of the cards' secret, does not exist.
        """
        try:
            user = pwd.getpwnam(name)
            return cls(user.pw_uid, user.pw_gid, grp.getgrnam(_SECRET_GROUP).gr_gid)
        except KeyError:
            raise PrepareError(
                f"the user {name} or the group {_SECRET_GROUP} is missing: run the installer with "
                "--no-start; if this host was a single server, run `uninstall --purge` first"
            ) from None


def share_credentials(service: str, account: Account, root: Path = _ROOT) -> None:
    """Grant a service access to its settings, its certificate and the cards' secret.

    Args:
        service: The name of the service's files in /etc/akv.
        account: The service's user.
        root: The directory that contains /etc.

    Raises:
        PrepareError: A user other than root or the service's user controls the certificate directory.
        OSError: Another user controls a path, or a change failed.
    """
    _share_card_secret(root, account)
    _let_read(root / f"etc/akv/{service}.yaml", account.gid)
    _share_certificates(root / "etc/akv" / service, account)


def prepare_agent(account: Account, root: Path = _ROOT) -> None:
    """Grant the agent access to its credentials, a weights directory and InfiniBand's management devices.

    The arguments and errors are the same as for `share_credentials`.
    """
    share_credentials("agent", account, root)
    weights = root / "var/lib/akv/weights"
    require_trusted(weights.parent)
    with suppress(FileExistsError):  # An existing directory keeps its owner and mode.
        weights.mkdir()
        os.chown(weights, account.uid, account.gid)
        weights.chmod(0o755)
    for device in (root / "dev/infiniband").glob("umad*"):
        status = device.lstat()
        # A group other than root was set by the operator's udev rule, so leave that device unchanged.
        if stat.S_ISCHR(status.st_mode) and status.st_gid == 0:
            os.chown(device, -1, account.gid)
            device.chmod(stat.S_IMODE(status.st_mode) | 0o060)


def _let_read(path: Path, gid: int) -> None:
    """Let the group `gid` read a settings file, if currently only root can read the file."""
    if not path.is_file():
        return
    require_trusted(path)
    status = path.lstat()
    if stat.S_ISREG(status.st_mode) and status.st_gid == 0 and not status.st_mode & stat.S_IROTH:
        _give(path, 0, gid, 0o640)


def _share_card_secret(root: Path, account: Account) -> None:
    """Reset the group and mode of the cards' secret, which may be wrong after a copy from another host."""
    secret = root / "etc/adp/awide-cluster/card.secret"
    if secret.exists():
        require_trusted(secret)
        _give(secret, 0, account.secret_gid, 0o640)


def _share_certificates(directory: Path, account: Account) -> None:
    """Let the service read root's files in a directory, and let it replace the certificate."""
    if not directory.is_dir():
        return
    require_trusted(directory.parent)
    status = directory.lstat()
    if stat.S_ISLNK(status.st_mode) or status.st_uid == account.uid:
        return  # The operator set up this directory, so leave it unchanged.
    if status.st_uid != 0 or status.st_mode & stat.S_IWOTH:
        raise PrepareError(
            f"another user controls {directory}: if you trust it, run chown -R root: and chmod 700 on it"
        )
    os.chown(directory, 0, account.gid)
    # The service needs write access only to renew its certificate. Until a certificate exists, only root may
    # write here, so that root can install the first certificate safely.
    directory.chmod(0o1770 if (directory / _CERTIFICATE).exists() else 0o750)
    for path in directory.iterdir():
        if path.name == _CERTIFICATE:
            _give(path, account.uid, account.gid, 0o644)
        else:
            _give(path, 0, account.gid, 0o640)


def _give(path: Path, uid: int, gid: int, mode: int) -> None:
    """Set the owner, group and mode of `path`, if it is a regular file that root owns.

    A file with several hard links is skipped, because another user could have linked it to this path.
    """
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        status = os.fstat(descriptor)
        is_roots = stat.S_ISREG(status.st_mode) and status.st_uid == 0 and status.st_nlink == 1
        # A redundant change would still update the ctime, which makes running services reload the file.
        if is_roots and (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) != (uid, gid, mode):
            opened = Path(f"/proc/self/fd/{descriptor}")
            os.chown(opened, uid, gid)
            opened.chmod(mode)
    finally:
        os.close(descriptor)


def prepare(
    service: Annotated[
        Literal["gateway", "agent"],
        typer.Argument(help="The service that is about to start: gateway or agent."),
    ],
) -> None:
    """Give a service's user access to its files. The installed units run this as root."""
    os.umask(0o022)
    try:
        if service == "gateway":
            share_credentials("gateway", Account.named("akv-serve"))
        else:
            prepare_agent(Account.named("akv-agent"))
    except (PrepareError, OSError) as error:
        sys.exit(f"akv: {error_text(error)}")
