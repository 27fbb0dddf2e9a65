"""A snapshot's digest is that of the bytes which an engine has loaded, and a node computes it once."""

import fcntl
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from akv_client.identity import snapshot as snapshot_module
from akv_client.identity.background import run_in_background
from akv_client.identity.hash_cache import cached_hash
from akv_client.identity.snapshot import FilesChangedError, FileSnapshot

SIZE = 5 << 20  # Large enough to be remembered.
UNSAMPLED_OFFSET = SIZE // 4
VERSION = b"version"
FIRST = 32 * b"1"
SECOND = 32 * b"2"
FOREVER = 3600


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/akv/file-hashes"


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
    snapshot.confirm()
    replace(weights)
    with pytest.raises(FilesChangedError):
        snapshot.confirm()


@every_replacement
def test_replacement_before_the_hash_is_noticed(weights: Path, replace: Callable[[Path], None]) -> None:
    snapshot = FileSnapshot([weights])
    replace(weights)
    with pytest.raises(FilesChangedError):
        snapshot.digest()


@every_replacement
def test_replacement_does_not_get_the_remembered_hash(weights: Path, replace: Callable[[Path], None]) -> None:
    before = FileSnapshot([weights])
    digest = before.digest()
    replace(weights)
    after = FileSnapshot([weights])
    assert after.version != before.version
    assert after.digest() != digest


@every_replacement
def test_replacement_during_the_hash_gives_the_loaded_bytes_or_an_error(
    weights: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replace: Callable[[Path], None]
) -> None:
    def replace_then_hash(*arguments: Any, **options: Any) -> bytes:
        replace(weights)
        return cached_hash(*arguments, **options)

    loaded = FileSnapshot([write_weights(tmp_path / "copy", b"a")]).digest()
    snapshot = FileSnapshot([weights])
    monkeypatch.setattr(snapshot_module, "cached_hash", replace_then_hash)
    if replace is rename_ancestor:  # The open file is untouched.
        assert snapshot.digest() == loaded
    else:
        with pytest.raises(FilesChangedError):
            snapshot.digest()


def test_write_right_after_a_snapshot_of_a_new_file_is_noticed(weights: Path) -> None:
    for _ in range(10):
        snapshot = FileSnapshot([write_weights(weights, b"a")])
        overwrite(weights)
        with pytest.raises(FilesChangedError):
            snapshot.confirm()


def test_missing_file_is_an_error(weights: Path) -> None:
    snapshot = FileSnapshot([weights])
    weights.unlink()
    for action in (snapshot.confirm, snapshot.digest, lambda: FileSnapshot([weights])):
        with pytest.raises(FileNotFoundError):
            action()


def test_processes_of_a_node_read_a_file_once(weights: Path) -> None:
    program = """
import sys
from akv_client.identity.snapshot import FileSnapshot
def bytes_read():
    return int(open("/proc/self/io").readline().split()[1])
snapshot = FileSnapshot(sys.argv[1:])
before = bytes_read()
print(snapshot.digest().hex(), bytes_read() - before)
"""
    command = [sys.executable, "-c", program, str(weights)]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    results = [process.communicate()[0].split() for process in processes]
    assert {digest for digest, _ in results} == {FileSnapshot([weights]).digest().hex()}
    assert sorted(int(count) // SIZE for _, count in results) == [0, 0, 1]


def remember(digest: bytes, version: bytes = VERSION, timeout: float = FOREVER) -> bytes:
    return cached_hash(version, lambda: digest, timeout)


def test_second_caller_waits_for_the_first() -> None:
    computing = threading.Event()
    finish = threading.Event()

    def compute() -> bytes:
        computing.set()
        finish.wait()
        return FIRST

    first = run_in_background(lambda: cached_hash(VERSION, compute, FOREVER))
    computing.wait()
    second = run_in_background(lambda: remember(SECOND))
    finish.set()
    assert first.result() == second.result() == FIRST


def test_failure_is_not_remembered_and_frees_the_lock(tmp_path: Path) -> None:
    failed = run_in_background(lambda: cached_hash(VERSION, (tmp_path / "missing").read_bytes, FOREVER))
    assert isinstance(failed.exception(), FileNotFoundError)
    assert remember(SECOND) == SECOND


def test_hung_holder_of_the_lock_delays_only_one_caller(cache: Path) -> None:
    remember(FIRST)
    [entry] = cache.iterdir()
    with entry.open("wb") as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        assert remember(SECOND, timeout=0.1) == SECOND
        assert remember(FIRST) == SECOND


@pytest.mark.parametrize("damage", ["torn", "flipped", "of another file"])
def test_damaged_entry_is_computed_again(cache: Path, damage: str) -> None:
    remember(FIRST, b"other")
    [other] = cache.iterdir()
    remember(FIRST)
    [entry] = set(cache.iterdir()) - {other}
    record = entry.read_bytes()
    records = {"torn": record[:40], "flipped": b"0" + record[1:], "of another file": other.read_bytes()}
    entry.write_bytes(records[damage])
    assert remember(SECOND) == SECOND
    assert remember(FIRST) == SECOND


@pytest.mark.parametrize("mode", [0o770, 0o707])
def test_cache_that_others_can_write_is_not_used(cache: Path, mode: int) -> None:
    remember(FIRST)
    cache.chmod(mode)
    assert remember(SECOND) == SECOND


def test_cache_of_another_user_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    remember(FIRST)
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    assert remember(SECOND) == SECOND


@pytest.mark.parametrize("home", ["/proc/read-only", "~"])
def test_hash_is_computed_without_a_usable_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", home)
    assert [remember(FIRST), remember(SECOND)] == [FIRST, SECOND]
    assert not list(tmp_path.iterdir())


def test_entries_that_nobody_uses_are_removed(cache: Path) -> None:
    for version in (b"used", b"unused"):
        remember(FIRST, version)
    for entry in cache.iterdir():
        os.utime(entry, (0, 0))
    remember(FIRST, b"used")
    remember(FIRST, b"new")
    assert [remember(SECOND, b"used"), remember(SECOND, b"unused")] == [FIRST, SECOND]
