"""Minimal parser of deploy/Containerfile."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.paths import REPO_ROOT

PATH = REPO_ROOT / "deploy" / "Containerfile"


def instructions() -> list[tuple[str, str]]:
    """Each instruction and its arguments, with continued lines joined."""
    text = PATH.read_text(encoding="utf-8")
    body = "\n".join(line for line in text.splitlines() if not line.startswith("#"))
    lines = body.replace("\\\n", " ").splitlines()
    return [
        (instruction, rest.strip())
        for instruction, _, rest in (line.partition(" ") for line in lines if line.strip())
    ]


def copies() -> list[tuple[list[str], str]]:
    """Return the sources and destination of each COPY from the build context."""
    found = [
        rest.split() for instruction, rest in instructions() if instruction == "COPY" and "--from" not in rest
    ]
    return [(words[:-1], words[-1]) for words in found]


def copy_sources(target: Path) -> None:
    """Apply the COPY instructions to `target`, skipping build outputs as .dockerignore does."""
    for sources, name in copies():
        for source in sources:
            destination = target / name
            if (REPO_ROOT / source).is_dir():
                shutil.copytree(
                    REPO_ROOT / source,
                    destination,
                    ignore=shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info", "build", "libexec"),
                )
            else:
                destination.mkdir(parents=True, exist_ok=True)
                shutil.copy(REPO_ROOT / source, destination)
