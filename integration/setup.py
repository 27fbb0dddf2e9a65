"""Adds the release and the commit to the package, and checks the build tools. See also pyproject.toml."""

import shutil
import subprocess
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py


class BuildWithStamp(build_py):
    """Also writes akv_client/stamp.txt."""

    def run(self) -> None:
        # setuptools reuses its build directory, so the wheel would keep modules that were renamed or deleted.
        for module in Path(self.build_lib, "akv_client").rglob("*.py"):
            module.unlink()
        super().run()
        commit = subprocess.check_output(["/bin/sh", "commit.sh"], text=True, timeout=60)
        root = Path() if self.editable_mode else Path(self.build_lib)
        (root / "akv_client/stamp.txt").write_text(f"{self.distribution.get_version()} {commit}")


class BuildExtension(build_ext):
    """Builds one module for all Python versions, and names missing system packages before it compiles."""

    def get_ext_filename(self, fullname: str) -> str:
        # Python 3.15 adds the platform to the suffix, and earlier versions do not find such a module.
        return f"{Path(*fullname.split('.'))}.abi3.so"

    def build_extensions(self) -> None:
        missing = []
        if not shutil.which(self.compiler.compiler_cxx[0]):
            missing.append("g++")
        if not any(Path(folder, "Python.h").exists() for folder in self.include_dirs):
            missing.append(f"python3.{sys.version_info.minor}-dev")
        if missing:
            sys.exit(
                f"These system packages are missing: {', '.join(missing)}\n"
                "docs/internals/release.md lists what the build needs, and shows how to build without root."
            )
        super().build_extensions()


setup(cmdclass={"build_py": BuildWithStamp, "build_ext": BuildExtension})
