"""`akv demo` passes on a healthy product, fails on data loss, and cleans up in both cases."""

from __future__ import annotations

import os
import shlex
import signal
from pathlib import Path

import pytest

from akv.cli.commands.demo import CHECK_NAMES, Report
from tests.support.akv_command import START_TIMEOUT, processes_using, start_akv
from tests.support.guide import follow_guide, open_terminal
from tests.support.procs import START

DEMO = ("demo", "--requests", "60", "--block-bytes", "4096")


@pytest.fixture(autouse=True)
def no_etcd_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow disk from stalling etcd, since the demo times how soon a new card is used."""
    monkeypatch.setenv("ETCD_UNSAFE_NO_FSYNC", "true")


def test_all_checks_pass(short_path: Path, tmp_path: Path, backend: str) -> None:
    """Runs the demo of docs/guide/start.md, with a short trace."""
    sections = {"guide/start.md": ["Try it without a GPU"]}
    replace = {"make demo REPORT=": f"akv {shlex.join(DEMO)} --backend {backend} --json >"}
    with (
        follow_guide(sections, replace=replace, varying={r"^\[ *[\d.]+ s\]": "TIME"}) as guide,
        open_terminal(tmp_path, TMPDIR=str(short_path)) as terminal,
    ):
        guide.run(terminal)
    report = Report.model_validate_json((tmp_path / "report.json").read_bytes())
    assert tuple(check.name for check in report.checks if check.passed) == CHECK_NAMES
    assert report.wrong_blocks == report.client_errors == 0
    assert report.requests == 60
    assert report.measured_hit_ratio
    assert report.measured_hit_ratio == report.expected_hit_ratio
    assert set(report.dialogs_by_card) == {"L0P0", "L1P0", "L2P0"}
    assert not processes_using(short_path)
    assert not list(short_path.iterdir())


def test_data_loss_fails_a_check_and_ctrl_c_cleans_up(short_path: Path) -> None:
    with start_akv(*DEMO, TMPDIR=str(short_path)) as demo:
        demo.wait_line("replaying", START_TIMEOUT, after=START)
        for file in short_path.glob("*/*.card"):
            file.unlink()  # Running cards keep their open file. The restarted card comes back empty.
        assert "passed" in demo.wait_line("check 2", START_TIMEOUT, after=START)
        assert "FAILED" in demo.wait_line("check 3", START_TIMEOUT, after=START)
        assert len(processes_using(short_path)) > 8
        for _ in range(2):
            os.kill(demo.pid, signal.SIGINT)
        assert demo.wait_exit(60) == 130
    assert not processes_using(short_path)
    assert not list(short_path.iterdir())
