"""deploy/Containerfile is consistent with the repository. test_packaging.py builds from its sources."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest

from controlplane.cluster.etcd.binary import MIN_VERSION
from controlplane.cluster.settings import load_settings
from tests.support.containerfile import PATH, copies, instructions
from tests.support.paths import REPO_ROOT

LINES = PATH.read_text(encoding="utf-8").splitlines()
COMMENTS = "\n".join(line.removeprefix("#").strip() for line in LINES if line.startswith("#"))
# Required mounts. The Docker socket is optional.
MOUNTS = {"/etc/adp", "/var/lib/etcd", "/var/log/adp", "/srv/docker/awide/monitoring"}


def packages(group: str) -> set[str]:
    """Return one group of tools/apt-packages.txt."""
    lines = (REPO_ROOT / "tools" / "apt-packages.txt").read_text(encoding="utf-8").splitlines()
    return {line.split()[0] for line in lines if line.split()[-1:] == [group] and line[0] != "#"}


def test_copied_sources_exist_and_match_dockerignore() -> None:
    sources = {source for group, _ in copies() for source in group}
    assert [source for source in sources if not (REPO_ROOT / source).exists()] == []
    ignored = (REPO_ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines()
    assert {line[1:] for line in ignored if line.startswith("!")} == sources
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    assert set(project["tool"]["scikit-build"]["wheel"]["packages"]) < sources


def test_build_packages_are_installed() -> None:
    (build, *_) = (rest for word, rest in instructions() if word == "RUN" and "g++" in rest)
    assert packages("build") - {"ccache"} <= set(build.split())


def test_entrypoint_and_config_directory() -> None:
    found = dict(instructions())
    programs = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    assert json.loads(found["ENTRYPOINT"]) == ["awide-cluster"]
    assert {"awide-cluster", *re.findall(r"akv-\w+-exporter", COMMENTS), "clustercli"} <= set(programs)
    assert json.loads(found["CMD"]) == ["--config-dir", "/etc/adp/awide-cluster"]
    assert "--config-dir" in (REPO_ROOT / "deploy/systemd/awide-cluster.service").read_text(encoding="utf-8")


def test_etcd_image_matches_docker_runner(tmp_path: Path) -> None:
    assert ("RUN", "deploy/install-etcd.sh /opt/awide/venv/bin") in instructions()
    image = load_settings(tmp_path, {"AWC_HOST": "storage-1"}).etcd_image
    version = image.rpartition(":v")[2]
    assert tuple(map(int, version.split("."))) >= MIN_VERSION


@pytest.mark.parametrize("option", ["--network host", "--read-only", "--cap-drop ALL", "no-new-privileges"])
def test_documented_run_command_has_mounts_and_drops_privileges(option: str) -> None:
    command = COMMENTS[COMMENTS.index("docker run -d") : COMMENTS.index("docker exec")]
    mounts = [mount.split(":") for mount in re.findall(r"-v (\S+)", command)]
    assert {inside for _, inside in mounts} == MOUNTS
    assert all(outside == inside for outside, inside in mounts)
    assert option in command
