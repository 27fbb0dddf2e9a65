"""Adds the release and the commit to the package. All else is in pyproject.toml."""

import subprocess
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildWithStamp(build_py):
    """Also writes akv_client/stamp.txt."""

    def run(self) -> None:
        super().run()
        commit = subprocess.check_output(["/bin/sh", "commit.sh"], text=True, timeout=60)
        root = Path() if self.editable_mode else Path(self.build_lib)
        (root / "akv_client/stamp.txt").write_text(f"{self.distribution.get_version()} {commit}")


setup(cmdclass={"build_py": BuildWithStamp})
