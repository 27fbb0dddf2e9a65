"""A local user other than root, for tests that run as root."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

OTHER = pwd.getpwnam("nobody")


def give_away(path: Path) -> Path:
    """Make `OTHER` the owner of a file, a directory or a link itself, and return the path."""
    os.chown(path, OTHER.pw_uid, OTHER.pw_gid, follow_symlinks=False)
    return path
