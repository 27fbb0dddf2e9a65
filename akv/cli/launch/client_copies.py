"""The places in which `akv run` keeps copies of the client."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from akv_client.attach.folder import PROGRAM

from controlplane.gateway.server_paths import user_cache

# /var/tmp comes before /tmp, which is cleaned sooner. An engine may import modules at any time.
_TEMPORARY_DIRECTORIES = ("/var/tmp", "/tmp", "/dev/shm")  # noqa: S108
_COPY_NAME = re.compile(r".+-[0-9a-f]{12}")


def cached_folder() -> Path:
    return user_cache() / "client"


def temporary_folders() -> list[Path]:
    """Return the folders to try if `cached_folder` is unusable, in order."""
    directories = filter(None, (os.environ.get("TMPDIR"), *_TEMPORARY_DIRECTORIES))
    return [Path(directory, f"akv-client-{os.geteuid()}") for directory in dict.fromkeys(directories)]


def find_unused_copies() -> list[Path]:
    """Return this user's copies, without those that a process or a container of this host is using."""
    folders = [cached_folder()]
    for folder in temporary_folders():
        folders += [folder, *folder.parent.glob(f"{folder.name}-*")]
    copies = sorted(
        program.parent
        for folder in filter(_is_own_directory, folders)
        for program in folder.glob(f"*/{PROGRAM}")
        if _COPY_NAME.fullmatch(program.parent.name) and _is_own_directory(program.parent)
    )
    # A process title can overwrite /proc/PID/environ, and a container sees the folder under another path.
    for name in ("environ", "maps", "mountinfo"):
        for file in Path("/proc").glob(f"[0-9]*/{name}") if copies else ():
            with suppress(OSError):
                content = file.read_bytes()
                copies = [
                    copy for copy in copies if not _is_named(copy, content, is_mount=name == "mountinfo")
                ]
    return copies


def _is_named(copy: Path, content: bytes, *, is_mount: bool) -> bool:
    # The source of a mount is relative to its file system, so only the end of the path is certain.
    paths = [Path(copy.parent.name, copy.name)] if is_mount else [copy, copy.resolve()]
    return any(os.fsencode(path) in content for path in paths)


def remove_copies(copies: Sequence[Path]) -> None:
    """Delete results of `find_unused_copies`, and their folders if nothing else is left there."""
    for copy in copies:
        link = copy.with_name("current")
        if link.is_symlink() and link.readlink() == Path(copy.name):
            link.unlink()
        shutil.rmtree(copy)
        with suppress(OSError):
            copy.parent.rmdir()


def _is_own_directory(path: Path) -> bool:
    return os.path.isdir(path) and not path.is_symlink() and path.stat().st_uid == os.geteuid()
