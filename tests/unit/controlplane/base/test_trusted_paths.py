"""Paths that another user controls."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from controlplane.base.files import ForeignDataError, claim_directory, claim_files
from controlplane.base.trusted_paths import (
    UntrustedPathError,
    make_trusted_directory,
    require_owner,
    require_trusted,
)
from tests.support.other_user import OTHER, give_away

pytestmark = pytest.mark.root


def chmod(path: Path, mode: int) -> Path:
    path.chmod(mode)
    return path


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A private file that `tmp_path/link/file` reaches through a relative and an absolute link."""
    (tmp_path / "outer/inner").mkdir(parents=True)
    (tmp_path / "link").symlink_to("outer/../absolute")
    (tmp_path / "absolute").symlink_to(tmp_path / "outer/inner")
    (tmp_path / "outer/inner/file").touch(0o600)
    return tmp_path / "outer/inner/file"


def test_roots_own_links_are_followed(file: Path, tmp_path: Path) -> None:
    assert require_trusted(tmp_path / "link/file") == file
    assert require_trusted(tmp_path / "link/new/file") == file.parent / "new/file"
    file.parent.chmod(0o1777)
    assert require_trusted(tmp_path / "link/file") == file


@pytest.mark.parametrize(
    "spoil",
    [
        give_away,
        lambda file: give_away(file.parent),
        lambda file: give_away(file.parents[1]),
        lambda file: give_away(chmod(file.parent, 0o1777)),
        lambda file: give_away(file.parents[2] / "link"),
        lambda file: give_away(file.parents[2] / "absolute"),
        lambda file: chmod(file, 0o602),
        lambda file: chmod(file, 0o620),
        lambda file: chmod(file.parent, 0o777),
        lambda file: chmod(file.parents[1], 0o775),
    ],
)
def test_the_entry_that_another_user_controls_is_named(
    file: Path, tmp_path: Path, spoil: Callable[[Path], Path]
) -> None:
    spoiled = spoil(file)
    with pytest.raises(UntrustedPathError) as raised:
        require_trusted(tmp_path / "link/file")
    assert raised.value.path == spoiled


def test_hard_link_in_a_shared_directory_is_refused(file: Path, tmp_path: Path) -> None:
    (chmod(tmp_path, 0o1777) / "planted").hardlink_to(file)
    with pytest.raises(UntrustedPathError):
        require_trusted(tmp_path / "planted")


def test_device_may_be_open_to_its_group_only(tmp_path: Path) -> None:
    node = tmp_path / "node"
    os.mknod(node, stat.S_IFBLK, os.makedev(7, 0))
    require_trusted(chmod(node, 0o660))
    with pytest.raises(UntrustedPathError):
        require_trusted(chmod(node, 0o664))


def test_loop_of_links_ends(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="loop") as raised:
        require_trusted(tmp_path / "loop")
    assert raised.value.errno == errno.ELOOP


def test_service_may_own_a_file_but_not_its_directory(file: Path) -> None:
    require_owner(file, give_away(file).stat(), service=OTHER)
    os.chown(file.parent, 0, OTHER.pw_gid)
    require_trusted(chmod(file.parent, 0o1775), service=OTHER)
    for path in (file, file.parent):
        with pytest.raises(UntrustedPathError):
            require_trusted(path)
    with pytest.raises(UntrustedPathError):
        require_trusted(chmod(file.parent, 0o775), service=OTHER)
    with pytest.raises(UntrustedPathError):
        require_trusted(give_away(chmod(file.parent, 0o755)), service=OTHER)


def test_sudo_user_is_trusted_only_on_request(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_UID", str(OTHER.pw_uid))
    monkeypatch.setenv("SUDO_GID", str(OTHER.pw_gid))
    give_away(chmod(file.parent, 0o775))
    require_trusted(file, sudo_user=True)
    with pytest.raises(UntrustedPathError):
        require_trusted(file)


def test_directory_is_not_created_behind_another_users_link(file: Path, tmp_path: Path) -> None:
    make_trusted_directory(tmp_path / "link/first/new", 0o700)
    assert stat.S_IMODE((file.parent / "first/new").stat().st_mode) == 0o700
    give_away(tmp_path / "link")
    with pytest.raises(UntrustedPathError):
        make_trusted_directory(tmp_path / "link/second/new")
    assert not (file.parent / "second").exists()


def test_daemon_that_runs_as_root_claims_nothing_of_another_user(tmp_path: Path) -> None:
    give_away(tmp_path)
    with pytest.raises(ForeignDataError):
        claim_directory(tmp_path / "state", "state_dir")
    with pytest.raises(ForeignDataError):
        claim_files(tmp_path, ["etcd.log"], "AWC_LOG_DIR")
    assert not any(tmp_path.iterdir())
