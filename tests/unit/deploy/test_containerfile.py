"""deploy/Containerfile is consistent with the repository. test_packaging.py builds from its sources."""

from __future__ import annotations

import tomllib
from pathlib import Path

from controlplane.cluster.etcd.binary import MIN_VERSION
from controlplane.cluster.settings import load_settings
from tests.support.containerfile import copies
from tests.support.paths import REPO_ROOT


def test_copied_sources_exist_and_match_dockerignore() -> None:
    sources = {source for group, _ in copies() for source in group}
    assert [source for source in sources if not (REPO_ROOT / source).exists()] == []
    ignored = (REPO_ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines()
    assert {line[1:] for line in ignored if line.startswith("!")} == sources
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    assert set(project["tool"]["scikit-build"]["wheel"]["packages"]) < sources


def test_default_etcd_image_is_supported(tmp_path: Path) -> None:
    image = load_settings(tmp_path, {"AWC_HOST": "storage-1"}).etcd_image
    version = image.rpartition(":v")[2]
    assert tuple(map(int, version.split("."))) >= MIN_VERSION
