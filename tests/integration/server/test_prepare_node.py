"""The DaemonSet's init container. tests/k8s/test_server.py has real mounts and failed file systems."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.server.drives.listing import unavailable_drives
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.errors import DriveUnavailableError
from controlplane.server.prepare_node import Node, prepare_node

# A device counts as usable, so the folders beside it are not awaited for ever.
DEVICE = Path("/dev/nvme1n1")


@pytest.fixture
def node(tmp_path: Path) -> Node:
    for folder in ("run/socket", "lib/state", "drive"):
        (tmp_path / folder).mkdir(parents=True)
    return Node(tmp_path / "run", tmp_path / "lib", os.geteuid(), allow_system_disk=True)


def problem(node: Node, folder: Path) -> str | None:
    """Prepare a folder, and return what `akv serve` then learns from its volume."""
    prepare_node(node, [folder, DEVICE], late_drive_seconds=0)
    volume = node.state / "drive-0" / folder.name
    assert volume.is_dir()
    return unavailable_drives([volume]).get(volume)


def test_system_disk_needs_permission(node: Node, tmp_path: Path) -> None:
    folder = tmp_path / "drive/cache"
    assert "server.capacityGiB" in str(problem(replace(node, allow_system_disk=False), folder))
    assert not folder.exists()
    assert problem(node, folder) is None
    assert (node.state / "drive-0/cache").samefile(folder)


def test_card_on_the_system_disk_stays_in_use_without_permission(node: Node, tmp_path: Path) -> None:
    folder = tmp_path / "drive/cache"
    assert problem(node, folder) is None
    (folder / CARD_FILE).touch()
    assert problem(replace(node, allow_system_disk=False), folder) is None


def test_missing_directory_is_reported_and_not_created(node: Node, tmp_path: Path) -> None:
    assert problem(node, tmp_path / "typo/cache")
    assert not (tmp_path / "typo").exists()


def test_only_drive_is_awaited(node: Node, tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(prepare_node, node, [tmp_path / "late/cache"], late_drive_seconds=0)
        with pytest.raises(TimeoutError):
            waiting.result(0.1)
        (tmp_path / "late").mkdir()
    assert (node.state / "drive-0/cache").samefile(tmp_path / "late/cache")


def test_wait_for_the_first_drive_ends_so_that_the_container_restarts(node: Node, tmp_path: Path) -> None:
    missing = tmp_path / "missing/cache"
    with pytest.raises(DriveUnavailableError):
        prepare_node(node, [missing], first_drive_seconds=0)
    prepare_node(node, [missing, tmp_path / "drive/cache"], first_drive_seconds=0, late_drive_seconds=0.1)
    assert (node.state / "drive-1/cache").samefile(tmp_path / "drive/cache")


def test_link_to_a_drive_is_followed_or_named(node: Node, tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to(tmp_path / "target")
    assert f"link {link}" in str(problem(node, link / "directory/cache"))
    (tmp_path / "target/directory").mkdir(parents=True)
    assert problem(node, link / "directory/cache") is None


def test_planted_link_is_not_followed(node: Node, tmp_path: Path) -> None:
    mode = (tmp_path / "drive").stat().st_mode
    (tmp_path / "cache").symlink_to("drive")
    assert problem(node, tmp_path / "cache")
    assert (tmp_path / "drive").stat().st_mode == mode


@pytest.mark.root
def test_folder_follows_the_servers_user_but_is_not_taken_from_others(node: Node, tmp_path: Path) -> None:
    folder = tmp_path / "drive/cache"
    assert problem(replace(node, owner=1001), folder) is None
    (folder / "file").touch()
    assert problem(replace(node, owner=1002), folder) is None
    assert (folder / "file").stat().st_uid == 1002
    os.chown(folder, 1003, -1)
    assert problem(node, folder)
    assert folder.stat().st_uid == 1003
