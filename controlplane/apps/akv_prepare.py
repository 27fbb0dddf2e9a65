"""akv-prepare: the step that systemd runs as root before it starts a gateway or the agent as its own user.

It works on fixed paths, and reads none of the files. A service's directories stay root's and are sticky, so
the service can add and replace its own files there, but not root's. Only root's files are changed, through
descriptors, and links are left alone.
"""

from __future__ import annotations

import argparse
import grp
import os
import pwd
import stat
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.disk_errors import error_text
from controlplane.base.trusted_paths import require_trusted
from controlplane.base.version import program_version

PROGRAM = "akv-prepare"
_CERTIFICATE = "cert.pem"
_SECRET_GROUP = "akv-card-secret"  # noqa: S105 - the name of a group
_CLIENT_SOCKET = "gateway.sock"
_SERVER_FILES = (_CLIENT_SOCKET, "dataplane.sock", "server.sock", "status.prom", ".status.prom.new")
_ROOT = Path("/")


class PrepareError(Exception):
    """The host is not fit for the service. The message names the cause and the fix."""


@dataclass(frozen=True, slots=True)
class Account:
    """A service's user, its group, and the group that may read the cards' secret."""

    uid: int
    gid: int
    secret_gid: int

    @classmethod
    def named(cls, name: str) -> Account:
        """Look up a user that the installer created, or raise PrepareError."""
        try:
            user = pwd.getpwnam(name)
            return cls(user.pw_uid, user.pw_gid, grp.getgrnam(_SECRET_GROUP).gr_gid)
        except KeyError:
            raise PrepareError(
                f"the user {name} or the group {_SECRET_GROUP} is missing: run the installer with "
                "--no-start, on a former single server after `uninstall --purge`"
            ) from None


def prepare_gateway(instance: str, account: Account, root: Path = _ROOT) -> None:
    """Give a gateway its runtime directory, settings, certificates and the cards' secret.

    Args:
        instance: The name after the `@` of its units.
        account: The gateway's user.
        root: The directory that holds /etc and /run.

    Raises:
        PrepareError: A single server's gateway is running, or a certificate directory is a third user's.
        OSError: Another user controls a path, or a change failed.
    """
    _take_runtime_directory(root / "run/akv", account)
    settings = root / "etc/adp/gateway"
    _let_search(settings, account.gid)
    _let_read(settings / f"{instance}.yaml", account.gid)
    for directory in (settings / instance, root / "etc/akv/gateway"):
        _share_certificates(directory, account)
    _share_card_secret(root, account)


def prepare_agent(account: Account, root: Path = _ROOT) -> None:
    """Give the agent its settings, certificate, directory for weights and InfiniBand's management devices.

    Arguments and errors are those of `prepare_gateway`.
    """
    _let_read(root / "etc/akv/agent.yaml", account.gid)
    _share_certificates(root / "etc/akv/agent", account)
    _share_card_secret(root, account)
    weights = root / "var/lib/akv/weights"
    require_trusted(weights.parent)
    with suppress(FileExistsError):  # the operator's own directory stays as it is
        weights.mkdir()
        os.chown(weights, account.uid, account.gid)
        weights.chmod(0o755)
    for device in (root / "dev/infiniband").glob("umad*"):
        status = device.lstat()
        # Another group comes from the operator's udev rule.
        if stat.S_ISCHR(status.st_mode) and status.st_gid == 0:
            os.chown(device, -1, account.gid)
            device.chmod(stat.S_IMODE(status.st_mode) | 0o060)


def _take_runtime_directory(directory: Path, account: Account) -> None:
    require_trusted(directory.parent)
    directory.mkdir(0o755, exist_ok=True)
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != 0:
        raise PrepareError(f"{directory} is not a directory of root: remove it")
    leftovers = _find_leftovers(directory, account)
    if live := _bound_sockets().intersection(map(str, leftovers)):
        raise PrepareError(
            f"another gateway serves at {min(live)}: stop it, or make this single server a cluster host "
            "(docs/deploy/install.md)"
        )
    for path in leftovers:
        path.unlink(missing_ok=True)
    # A gateway that created this directory could list cards of its own for the cluster.
    with suppress(FileExistsError):
        (directory / "cards").mkdir()
    _take_engines_directory(directory / "engines", account)
    os.chown(directory, 0, account.gid)
    directory.chmod(0o1775)


def _take_engines_directory(directory: Path, account: Account) -> None:
    """Let the gateway bind its client socket. The directory is kept, because containers may mount it."""
    with suppress(FileExistsError):
        directory.mkdir()
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except NotADirectoryError:
        raise PrepareError(f"{directory} is not a directory: remove it") from None
    try:
        os.fchown(descriptor, 0, account.gid)
        os.fchmod(descriptor, 0o1775)
        with suppress(FileNotFoundError):
            # A socket of another user was left by `akv serve`, and the gateway could not replace it.
            if os.lstat(_CLIENT_SOCKET, dir_fd=descriptor).st_uid != account.uid:
                os.unlink(_CLIENT_SOCKET, dir_fd=descriptor)
    finally:
        os.close(descriptor)


def _find_leftovers(directory: Path, account: Account) -> list[Path]:
    """List the files of a single server, which this gateway could not replace in a sticky directory."""
    found = []
    for name in _SERVER_FILES:
        with suppress(FileNotFoundError):
            if (directory / name).lstat().st_uid != account.uid:
                found.append(directory / name)
    return found


def _bound_sockets() -> set[str]:
    """Return the paths of the open Unix sockets. Connecting to one could follow a link."""
    lines = Path("/proc/net/unix").read_text(encoding="utf-8", errors="replace").splitlines()
    return {line.split(maxsplit=7)[-1] for line in lines if line.strip()}


def _let_search(directory: Path, gid: int) -> None:
    if not directory.is_dir():
        return
    require_trusted(directory)
    mode = stat.S_IMODE(directory.stat().st_mode)
    if not mode & stat.S_IXOTH:
        os.chown(directory, -1, gid)
        directory.chmod(mode | 0o050)


def _let_read(path: Path, gid: int) -> None:
    """Share a settings file that only root can read."""
    if not path.is_file():
        return
    require_trusted(path)
    status = path.lstat()
    if stat.S_ISREG(status.st_mode) and status.st_gid == 0 and not status.st_mode & stat.S_IROTH:
        _give(path, 0, gid, 0o640)


def _share_card_secret(root: Path, account: Account) -> None:
    """A copy from another host has the group that its tool gave it."""
    secret = root / "etc/adp/awide-cluster/card.secret"
    if secret.exists():
        require_trusted(secret)
        _give(secret, 0, account.secret_gid, 0o640)


def _share_certificates(directory: Path, account: Account) -> None:
    """Let the service read root's files in a directory, and replace the certificate."""
    if not directory.is_dir():
        return
    require_trusted(directory.parent)
    status = directory.lstat()
    if stat.S_ISLNK(status.st_mode) or status.st_uid == account.uid:
        return  # the operator's own arrangement
    if status.st_uid != 0 or status.st_mode & stat.S_IWOTH:
        raise PrepareError(
            f"another user controls {directory}: if you trust it, run chown -R root: and chmod 700 on it"
        )
    os.chown(directory, 0, account.gid)
    # Until there is a certificate to renew, root can safely put one there.
    directory.chmod(0o1770 if (directory / _CERTIFICATE).exists() else 0o750)
    for path in directory.iterdir():
        if path.name == _CERTIFICATE:
            _give(path, account.uid, account.gid, 0o644)
        else:
            _give(path, 0, account.gid, 0o640)


def _give(path: Path, uid: int, gid: int, mode: int) -> None:
    """Change a regular file of root. A file with a second name may be anybody's hard link, and stays."""
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        status = os.fstat(descriptor)
        is_roots = stat.S_ISREG(status.st_mode) and status.st_uid == 0 and status.st_nlink == 1
        # A needless change would make the running services reload the file.
        if is_roots and (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) != (uid, gid, mode):
            opened = Path(f"/proc/self/fd/{descriptor}")
            os.chown(opened, uid, gid)
            opened.chmod(mode)
    finally:
        os.close(descriptor)


def main() -> None:
    parser = argparse.ArgumentParser(
        PROGRAM,
        description="Give a service's user access to its files. The installed units run this as root.",
    )
    parser.add_argument("--version", action="version", version=program_version(PROGRAM))
    parser.add_argument("service", choices=("gateway", "agent"), help="the service that is about to start")
    parser.add_argument("instance", nargs="?", default="main", help="the gateway's name (default: main)")
    arguments = parser.parse_args()
    if "/" in arguments.instance or arguments.instance in {"", ".", ".."}:
        parser.error(f"{arguments.instance!r} is not the name of a gateway")
    os.umask(0o022)
    try:
        if arguments.service == "gateway":
            prepare_gateway(arguments.instance, Account.named("akv-gateway"))
        else:
            prepare_agent(Account.named("akv-agent"))
    except (PrepareError, OSError) as error:
        sys.exit(f"{PROGRAM}: {error_text(error)}")


if __name__ == "__main__":
    main()
