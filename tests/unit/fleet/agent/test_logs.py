"""Log rotation and reading by cursor."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.fleet.agent.logs import RotatingLog, read_log


def test_a_log_rotates_and_reads_in_order(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = RotatingLog(path, 100, 3)
    for number in range(40):
        log.write(f"line {number:02}\n".encode())
    assert [entry.name for entry in sorted(tmp_path.iterdir())] == ["log", "log.1", "log.2"]
    assert all(entry.stat().st_size <= 100 for entry in tmp_path.iterdir())
    assert read_log(path, 3, limit=1000).lines == ["line 37", "line 38", "line 39"]
    assert len(read_log(path, 1000).lines) > 20
    assert log.last_output().splitlines()[-1] == "line 39"
    assert log.lost == 0


def test_write_errors_drop_output_without_raising(tmp_path: Path) -> None:
    path = tmp_path / "gone" / "log"
    log = RotatingLog(path, 100, 2)
    log.write(b"one\n")
    assert log.lost == 4
    path.parent.mkdir()
    log.write(b"two\n")
    assert path.read_bytes() == b"two\n"
    assert log.last_output() == "one\ntwo"
    (tmp_path / "link").symlink_to(tmp_path / "precious")
    RotatingLog(tmp_path / "link", 100, 2).write(b"x")
    assert not (tmp_path / "precious").exists()


def test_cursor_follows_rotations_without_gaps_or_duplicates(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = RotatingLog(path, 200, 50)
    log.write(b"first\n")
    excerpt = read_log(path, 10)
    seen, written = list(excerpt.lines), ["first"]
    for number in range(100):
        text = f"line {number} {'x' * (number % 60)}"
        log.write(text[:5].encode())
        if number % 3 == 0:  # in the middle of a line
            excerpt = read_log(path, 4, excerpt.cursor)
            seen += excerpt.lines
        log.write(text[5:].encode() + b"\n")
        written.append(text)
    while (excerpt := read_log(path, 4, excerpt.cursor)).lines:
        seen += excerpt.lines
    assert "".join(seen) == "".join(written)


def test_expired_cursor_resumes_at_oldest_file(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = RotatingLog(path, 50, 2)
    log.write(b"old\n")
    cursor = read_log(path, 10).cursor
    for number in range(50):
        log.write(b"line %d\n" % number)
    lines = read_log(path, 1000, cursor).lines
    assert lines[-1] == "line 49"
    assert lines == [f"line {number}" for number in range(50 - len(lines), 50)]


@pytest.mark.parametrize("cursor", ["x", "1", ":", "-1:0:00000000", "1:2:3", "9" * 30 + ":1:00000000"])
def test_malformed_cursor_reads_newest_lines(tmp_path: Path, cursor: str) -> None:
    (tmp_path / "log").write_bytes(b"a\nb\n")
    assert read_log(tmp_path / "log", 1, cursor).lines == ["b"]
    assert read_log(tmp_path / "none", 5, cursor).lines == []


def test_reads_are_bounded(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"x" * 1_000_000)
    assert read_log(tmp_path / "log", 5).lines == []
    (tmp_path / "log").write_bytes(b"y\n" * 1_000_000)
    assert len(read_log(tmp_path / "log", 10_000_000).lines) == 5000
