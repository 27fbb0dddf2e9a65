"""Copies of the engines' packages that a test can edit, and plugins, for a directory on `PYTHONPATH`."""

import shutil
from pathlib import Path

from bench.vllm.server import ENGINE_PYTHON


def link_package(name: str, overlay: Path) -> None:
    """Recreate an installed package from symbolic links to its files."""
    [installed] = ENGINE_PYTHON.parents[1].glob(f"lib/python*/site-packages/{name}")
    shutil.copytree(installed, overlay / name, copy_function=lambda file, link: Path(link).symlink_to(file))


def edit(file: Path, old: str, new: str) -> None:
    """Replace a file with an edited copy. The installed file, to which it may link, stays as it is."""
    text = file.read_text()
    assert old in text, file
    file.unlink()
    file.write_text(text.replace(old, new, 1))


def add_plugin(overlay: Path, group: str, module: str) -> None:
    """Register the function `install` of a module, with metadata that lists no files."""
    metadata = overlay / f"{module}-0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {module}\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[{group}]\n{module} = {module}:install\n")
