"""A snapshot's digest is that of the bytes which an engine has loaded."""

import mmap
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from akv_client.identity import snapshot as snapshot_module
from akv_client.identity.snapshot import FileSnapshot, hash_file

SIZE = 5 << 20
UNSAMPLED_OFFSET = SIZE // 4


def write_weights(path: Path, byte: bytes) -> Path:
    """Write one byte of a sparse file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    with path.open("r+b") as file:
        file.truncate(SIZE)
        os.pwrite(file.fileno(), byte, UNSAMPLED_OFFSET)
    os.utime(path, (0, 0))
    return path


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    return write_weights(tmp_path / "release/model/weights", b"a")


def overwrite(path: Path) -> None:
    write_weights(path, b"b")


def rename(path: Path) -> None:
    write_weights(path.with_name("new"), b"b").rename(path)


def link(path: Path) -> None:
    path.unlink()
    path.symlink_to(write_weights(path.with_name("new"), b"b"))


def rename_ancestor(path: Path) -> None:
    release = path.parents[1]
    release.rename(release.with_name("previous"))
    write_weights(path, b"b")


every_replacement = pytest.mark.parametrize("replace", [overwrite, rename, link, rename_ancestor])


def test_content_and_order_count_but_paths_do_not(weights: Path, tmp_path: Path) -> None:
    write_weights(weights.with_name("weights-2"), b"b")
    copy = shutil.copytree(weights.parent, tmp_path / "copy")
    original = FileSnapshot(weights.parent.iterdir()).digest()
    assert FileSnapshot(sorted(copy.iterdir(), reverse=True)).digest() == original
    (copy / "weights").rename(copy / "weights-3")
    assert FileSnapshot(copy.iterdir()).digest() != original


@every_replacement
def test_replacement_during_the_load_is_noticed(weights: Path, replace: Callable[[Path], None]) -> None:
    snapshot = FileSnapshot([weights])
    assert snapshot.confirm()
    replace(weights)
    assert not snapshot.confirm()


def test_replacement_is_remembered_after_the_original_has_returned(weights: Path, tmp_path: Path) -> None:
    snapshot = FileSnapshot([weights])
    rename_ancestor(weights)
    assert not snapshot.confirm()
    shutil.rmtree(tmp_path / "release")
    (tmp_path / "previous").rename(tmp_path / "release")
    assert not snapshot.confirm()


@every_replacement
def test_replacement_before_the_hash_is_noticed(weights: Path, replace: Callable[[Path], None]) -> None:
    snapshot = FileSnapshot([weights])
    replace(weights)
    assert snapshot.digest() is None


@every_replacement
def test_replacement_changes_the_version_and_hash(weights: Path, replace: Callable[[Path], None]) -> None:
    before = FileSnapshot([weights])
    digest = before.digest()
    replace(weights)
    after = FileSnapshot([weights])
    assert after.version != before.version
    assert after.digest() != digest


@every_replacement
def test_replacement_during_the_hash_is_noticed(
    weights: Path, monkeypatch: pytest.MonkeyPatch, replace: Callable[[Path], None]
) -> None:
    def replace_then_hash(*arguments: Any, **options: Any) -> bytes:
        replace(weights)
        return hash_file(*arguments, **options)

    snapshot = FileSnapshot([weights])
    monkeypatch.setattr(snapshot_module, "hash_file", replace_then_hash)
    assert snapshot.digest() is None


def test_directory_that_is_swapped_only_during_the_hash_is_noticed(
    weights: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hash_while_swapped(*arguments: Any) -> bytes:
        rename_ancestor(weights)
        try:
            return hash_file(*arguments)
        finally:
            shutil.rmtree(tmp_path / "release")
            (tmp_path / "previous").rename(tmp_path / "release")

    snapshot = FileSnapshot([weights])
    monkeypatch.setattr(snapshot_module, "hash_file", hash_while_swapped)
    assert snapshot.digest() is None


def test_write_right_after_a_snapshot_of_a_new_file_is_noticed(weights: Path) -> None:
    for _ in range(10):
        snapshot = FileSnapshot([write_weights(weights, b"a")])
        overwrite(weights)
        assert not snapshot.confirm()


def test_write_through_a_dirty_mapping_is_noticed(weights: Path) -> None:
    if subprocess.check_output(["stat", "-f", "-c", "%T", weights], text=True).strip() == "tmpfs":
        pytest.skip("tmpfs has no write-back")
    with weights.open("r+b") as file, mmap.mmap(file.fileno(), SIZE) as mapping:
        mapping[UNSAMPLED_OFFSET] = 1
        snapshot = FileSnapshot([weights], flush=True)
        mapping[UNSAMPLED_OFFSET] = 2
        assert snapshot.digest() is None


def test_missing_file_has_no_digest(weights: Path) -> None:
    snapshot = FileSnapshot([weights])
    weights.unlink()
    assert not snapshot.confirm()
    assert snapshot.digest() is None
    assert FileSnapshot([weights]).digest() is None
