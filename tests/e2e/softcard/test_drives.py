"""A software card on several drives, one of which is late, fails or hangs."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.procs import Program, mark_logs, wait_until
from tests.support.softcard import Card, card_cli, list_cards, softcard_program

VALUE = random.Random(0).randbytes(200_000)


def drive_options(directory: Path, wait_seconds: int) -> list[str]:
    return [*(f"--file={directory}/drive{number}" for number in range(3)), f"--drive-wait-s={wait_seconds}"]


def test_card_names_the_drive_that_it_waits_for_and_stops_meanwhile(
    tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    options = drive_options(tmp_path, wait_seconds=3600)
    with Card(tmp_path, loopback_net.host(1), capacity="8M", extra=options) as card, card.host() as host:
        assert host.queue().store(b"key", VALUE).status == 0
    late = (tmp_path / "drive1").rename(tmp_path / "late")
    command = [softcard_program(), "serve", "--id=xdp0", f"--serial={card.serial}", f"--nqn={card.nqn}"]
    command += ["--listen=127.0.0.1:0", f"--state-dir={tmp_path}", "--capacity=8M", *options]

    with Program(command, name="waiting-card") as waiting:
        wait_until(lambda: any("drive_error" in entry for entry in list_cards(tmp_path)), "the card waits")
        [listed] = list_cards(tmp_path)
        assert listed["state"] == "stopped"
        assert listed["drive_error"].startswith(f"{tmp_path}/drive1:")
        assert listed["failed_drives"] == [f"{tmp_path}/drive1"]
        assert waiting.stop() == 0

    late.rename(tmp_path / "drive1")
    with Card(tmp_path, loopback_net.host(1), capacity="8M", extra=options) as card, card.host() as host:
        assert host.queue().retrieve(b"key", len(VALUE)).data == VALUE


@pytest.mark.parametrize(
    "fault", [pytest.param("file-write error", marks=pytest.mark.gate), "file-read hang"]
)
def test_card_drops_a_bad_drive_and_starts_empty_on_the_others(
    tmp_path: Path, loopback_net: LoopbackNet, fault: str
) -> None:
    options = drive_options(tmp_path, wait_seconds=0)
    with Card(tmp_path, loopback_net.host(1), capacity="8M", extra=options) as card:
        with card.host() as host:
            assert host.queue().store(b"key", VALUE).status == 0
        assert all(drive["bytes_written"] > len(VALUE) / 4 for drive in card.stats()["drives"])
        mark = mark_logs()
        card.fault(*fault.split(), "drive=1")
        assert card.wait_event("drive_dropped", after=mark)["path"] == f"{tmp_path}/drive1"
        assert card.wait_exit() == os.EX_TEMPFAIL

    with Card(tmp_path, loopback_net.host(1), capacity="8M", extra=options) as card, card.host() as host:
        assert card.stats()["keys"] == 0
        assert card.stats()["capacity"] == 16 << 20
        [listed] = list_cards(tmp_path)
        assert "drive_error" not in listed
        assert [warning["drive"] for warning in listed["drive_warnings"]] == [f"{tmp_path}/drive1"]
        queue = host.queue()
        assert queue.store(b"key", VALUE).status == 0
        assert queue.retrieve(b"key", len(VALUE)).data == VALUE


def test_card_fits_into_the_memory_that_it_asks_for(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    options = [*drive_options(tmp_path, wait_seconds=0), "--threads=2"]
    identity = (
        "serve",
        "--id=xdp0",
        "--serial=S",
        "--nqn=nqn.2026-01.example",
        *options,
        "--print-min-memory",
    )

    def need(*further: str) -> int:
        return int(card_cli(*identity, *further).stdout)

    index = need("--capacity=30T", "--index-memory=1G") - need("--capacity=30T")
    assert 0.98 < index / (1 << 30) < 1
    extra = [*options, f"--memory-limit={need('--capacity=8M')}"]
    with Card(tmp_path, loopback_net.host(1), capacity="8M", extra=extra) as card, card.host() as host:
        assert host.queue().store(b"key", VALUE).status == 0
