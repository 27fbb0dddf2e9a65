"""A local user other than root, for tests that run as root."""

from __future__ import annotations

import os
import pwd
import stat
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.paths import REPO_ROOT
from tests.support.prerequisites import unavailable

OTHER = pwd.getpwnam("nobody")
BECOME_OTHER = ("setpriv", f"--reuid={OTHER.pw_uid}", f"--regid={OTHER.pw_gid}", "--clear-groups")

_PROGRAM_FILES = (
    Path(sys.executable),
    Path(sys.prefix, "pyvenv.cfg"),
    Path(os.__file__),
    REPO_ROOT / "Makefile",
)
_OPEN_TO_OTHERS = stat.S_IROTH | stat.S_IXOTH
# Mounts over each directory before `--` a world-readable directory with the same entries. The shell's working
# directory is still the original directory, so relative names refer to the original entries.
_COVER_DIRECTORIES = """
shopt -s dotglob nullglob
start=$PWD
while [ "$1" != -- ]; do
  cd "$1"
  mount -t tmpfs -o mode=755 open "$1"
  for name in *; do
    if [ -L "$name" ]; then cp -P "./$name" "$1"; continue; fi
    if [ -d "$name" ]; then mkdir "$1/$name"; else touch "$1/$name"; fi
    mount --no-canonicalize --rbind "./$name" "$1/$name"
  done
  shift
done
shift
cd "$start"
exec "$@"
"""


def give_away(path: Path) -> Path:
    """Make `OTHER` the owner of a file, a directory or a link itself, and return the path."""
    os.chown(path, OTHER.pw_uid, OTHER.pw_gid, follow_symlinks=False)
    return path


def open_to_others(files: Sequence[Path] = _PROGRAM_FILES) -> list[str]:
    """Return a command prefix under which `OTHER` can reach files, by default Python and this clone.

    Other users often cannot read home directories. The prefix makes them readable in a private mount
    namespace, and changes nothing on the host. The prefix is empty if all parent directories are readable.
    """
    parents = {parent for file in files for parent in file.resolve().parents}
    closed = sorted(str(path) for path in parents if path.stat().st_mode & _OPEN_TO_OTHERS != _OPEN_TO_OTHERS)
    cover = ["unshare", "--mount", "bash", "-ec", _COVER_DIRECTORIES, "cover", *closed, "--"]
    prefix = cover if closed else []
    command = [*prefix, *BECOME_OTHER, "head", "--bytes=0", *map(str, files)]
    probe = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    # Either root is not permitted to mount, or a umask has made the files themselves unreadable.
    if probe.returncode != 0:
        unavailable(f"cannot let {OTHER.pw_name} run this clone's programs: {probe.stderr.strip()}")
    return prefix
