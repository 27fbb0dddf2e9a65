"""Extracting and classifying the reason for an etcd exit."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from controlplane.cluster.etcd.runner import (
    LOW_DISK_BYTES,
    EtcdConfig,
    EtcdExit,
    ExitCause,
    classify_exit,
    etcd_arguments,
    log_size,
    read_exit_reason,
)

PLENTY = 1 << 40


def entry(level: str, message: str, error: str = "", time: str = "12:00") -> str:
    return (
        json.dumps({"level": level, "ts": time, "msg": message, "error": error, "stacktrace": "0x1"}) + "\n"
    )


def exit_reason(tmp_path: Path, log: str, output: str = "", since: int = 0) -> str:
    (tmp_path / "etcd.log").write_text(log)
    (tmp_path / "etcd.out").write_text(output)
    return read_exit_reason(tmp_path / "etcd.log", since, tmp_path / "etcd.out")


def test_last_fatal_entry_is_used_without_its_timestamp(tmp_path: Path) -> None:
    log = (
        entry("fatal", "old", "x")
        + entry("warn", "slow")
        + entry("fatal", "discovery failed", "walpb: crc mismatch")
    )
    assert exit_reason(tmp_path, log) == "discovery failed: walpb: crc mismatch"
    assert exit_reason(tmp_path, log.replace("12:00", "13:00")) == "discovery failed: walpb: crc mismatch"


def test_entries_from_earlier_runs_are_ignored(tmp_path: Path) -> None:
    before = entry("fatal", "old")
    (tmp_path / "etcd.log").write_text(before)
    since = log_size(tmp_path / "etcd.log")
    assert exit_reason(tmp_path, before, since=since) == ""
    assert exit_reason(tmp_path, before + entry("fatal", "new"), since=since) == "new"
    assert exit_reason(tmp_path, entry("fatal", "n"), since=since) == "n", "a rotated log is shorter"


def test_panic_line_is_used_with_addresses_masked(tmp_path: Path) -> None:
    output = "panic: cannot use 0x1314951689c8 as id\n\ngoroutine 1 [running]:\nraft.newRaft(0x131)\n"
    assert exit_reason(tmp_path, "", output) == "panic: cannot use 0x… as id"
    assert (
        exit_reason(tmp_path, "", "flag provided but not defined: -x\n")
        == "flag provided but not defined: -x"
    )
    assert exit_reason(tmp_path, "not json\n", "") == ""
    assert exit_reason(tmp_path, entry("panic", "tocommit(7) is bad")) == "panic: tocommit(7) is bad"


def test_memory_fault_includes_the_fault_address_line(tmp_path: Path) -> None:
    """Go prints this for a truncated database. The word `fault` alone would be ambiguous."""
    output = (
        "unexpected fault address 0x7fedf0090000\nfatal error: fault\n"
        "[signal SIGBUS: bus error code=0x2 addr=0x7fedf0090000 pc=0xa500ca]\n\ngoroutine 132 [running]:\n"
    )
    assert exit_reason(tmp_path, "", output) == "fatal error: fault (unexpected fault address 0x…)"
    assert exit_reason(tmp_path, "", "fatal error: out of memory\n") == "fatal error: out of memory"
    assert exit_reason(tmp_path, "", f"fatal error: before\n{output}").startswith("fatal error: fault (")
    assert exit_reason(tmp_path, "", f"{output}panic: later\n") == "panic: later"


def test_last_panic_wins_and_the_log_takes_precedence(tmp_path: Path) -> None:
    output = "{a log line}\npanic: first\n  panic: second \n\ngoroutine 1\n"
    assert exit_reason(tmp_path, "", output) == "panic: second"
    assert exit_reason(tmp_path, entry("fatal", "from the log"), output) == "from the log"
    assert exit_reason(tmp_path, entry("error", "not fatal"), output) == "panic: second"
    assert exit_reason(tmp_path, entry("dpanic", "raft", "bad")) == "panic: raft: bad"
    assert exit_reason(tmp_path, '["fatal"]\n"fatal"\n') == ""
    assert exit_reason(tmp_path, "", '{"level":"info"}\n') == ""


def test_log_tail_and_reason_length_are_bounded(tmp_path: Path) -> None:
    far = entry("fatal", "far back") + "x" * (256 << 10)
    assert exit_reason(tmp_path, far) == ""
    assert exit_reason(tmp_path, "x" * (1 << 20) + "\n" + entry("fatal", "near")) == "near"
    assert exit_reason(tmp_path, entry("fatal", "w" * 1000)) == "w" * 400
    (tmp_path / "etcd.log").write_bytes(b"\xff\xfe\n" + entry("fatal", "read all the same").encode())
    assert read_exit_reason(tmp_path / "etcd.log", 0, tmp_path / "none") == "read all the same"


def test_missing_files_yield_no_reason(tmp_path: Path) -> None:
    assert read_exit_reason(tmp_path / "no", 7, tmp_path / "none") == ""
    assert log_size(tmp_path / "no") == 0


@pytest.mark.parametrize(
    ("code", "reason", "free", "kind"),
    [
        (
            1,
            "failed to commit tx: write /d/member/snap/db: no space left on device",
            PLENTY,
            ExitCause.DISK_FULL,
        ),
        (2, "panic: something", 1000, ExitCause.DISK_FULL),
        (1, "discovery failed: walpb: crc mismatch", PLENTY, ExitCause.BAD_DATA),
        (
            2,
            "panic: tocommit(7) is out of range [lastIndex(3)]. Was the raft log corrupted?",
            PLENTY,
            ExitCause.BAD_DATA,
        ),
        (2, "panic: cannot use none as id", PLENTY, ExitCause.BAD_DATA),
        (1, "start failed: wal: file not found", PLENTY, ExitCause.BAD_DATA),
        (1, "discovery failed: snap: no available snapshot", PLENTY, ExitCause.BAD_DATA),
        (1, "Failed to recover the v3 backend", PLENTY, ExitCause.BAD_DATA),
        (1, "failed to load db", PLENTY, ExitCause.BAD_DATA),
        (1, "failed to open WAL", PLENTY, ExitCause.BAD_DATA),
        (1, "failed to read WAL, cannot be repaired", PLENTY, ExitCause.BAD_DATA),
        (1, "failed to find database snapshot file", PLENTY, ExitCause.BAD_DATA),
        (1, "failed to open /tmp/notwal", PLENTY, ExitCause.OTHER),
        (2, "fatal error: fault (unexpected fault address 0x…)", PLENTY, ExitCause.BAD_DATA),
        (1, "write /d/wal/0.tmp: Disk quota exceeded", PLENTY, ExitCause.DISK_FULL),
        (1, "discovery failed: walpb: crc mismatch", LOW_DISK_BYTES, ExitCause.BAD_DATA),
        (1, "discovery failed: walpb: crc mismatch", LOW_DISK_BYTES - 1, ExitCause.DISK_FULL),
        (0, "panic: no", PLENTY, ExitCause.OTHER),
        (-9, "panic: no", PLENTY, ExitCause.OTHER),
        (0, "walpb: crc mismatch", PLENTY, ExitCause.OTHER),
        (1, "failed to find a listener: swallowed", PLENTY, ExitCause.OTHER),
        (2, "flag provided but not defined: -x", PLENTY, ExitCause.OTHER),
        (2, "fatal error: runtime: out of memory", PLENTY, ExitCause.OTHER),
        (2, "", PLENTY, ExitCause.OTHER),
        (
            1,
            "discovery failed: listen tcp 127.0.0.1:2380: bind: address already in use",
            PLENTY,
            ExitCause.OTHER,
        ),
        (-9, "", 0, ExitCause.OTHER),
        (0, "", 0, ExitCause.OTHER),
    ],
)
def test_exit_classification(code: int, reason: str, free: int, kind: ExitCause) -> None:
    assert classify_exit(EtcdExit(code, reason), free) is kind


def test_command_line_bounds_the_log_and_lets_flags_be_added(tmp_path: Path) -> None:
    config = EtcdConfig(
        "h1",
        "http://127.0.0.1:2379",
        "http://127.0.0.1:2380",
        tmp_path,
        tmp_path,
        "h1=x",
        "new",
        "t",
        quota_bytes=1 << 21,
        flags={"client-cert-auth": "true", "listen-client-urls": "https://127.0.0.1:2379"},
    )
    arguments = etcd_arguments(config)
    assert f"--quota-backend-bytes={1 << 21}" in arguments
    assert "--client-cert-auth=true" in arguments
    assert "--listen-client-urls=https://127.0.0.1:2379" in arguments
    (rotation,) = [a.partition("=")[2] for a in arguments if a.startswith("--log-rotation-config-json=")]
    assert json.loads(rotation) == {
        "maxsize": 16,
        "maxage": 0,
        "maxbackups": 4,
        "compress": False,
        "localtime": False,
    }
    assert len({argument.partition("=")[0] for argument in arguments}) == len(arguments)
