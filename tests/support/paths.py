"""Locations in the source tree."""

import shutil
import subprocess
from pathlib import Path

REPO_ROOT = Path(__file__).resolve().parents[2]


def copy_working_tree(target: Path) -> None:
    """Copy the files that a clone would have if all changes were committed."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=REPO_ROOT, text=True, timeout=60).splitlines():
        if (REPO_ROOT / name).exists():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPO_ROOT / name, target / name, follow_symlinks=False)
