"""Runs akv-softcard as a child process for tests."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from controlplane.base.programs import NATIVE_DIRECTORY
from controlplane.model.nvme import new_card_key
from tests.support.nvme_tcp import Host
from tests.support.nvme_wire import Options
from tests.support.paths import REPO_ROOT
from tests.support.procs import DEFAULT_TIMEOUT, START, Program, descriptors, wait_until


def softcard_program() -> str:
    """Locate the binary: $AKV_SOFTCARD, then the installed one, then the newest build."""
    named = os.environ.get("AKV_SOFTCARD")
    installed = shutil.which("akv-softcard", path=NATIVE_DIRECTORY)
    built = sorted(
        REPO_ROOT.glob("build/*/softcard/akv-softcard"),
        key=lambda path: path.stat().st_mtime,
        reverse=True,
    )
    for candidate in (named, installed, *map(str, built)):
        if candidate is not None:
            return candidate
    raise AssertionError("akv-softcard is not built: run `make setup`, or name it in AKV_SOFTCARD")


def card_cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run akv-softcard and capture its output."""
    command = [softcard_program(), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


def list_cards(state_dir: Path) -> list[dict[str, Any]]:
    result = card_cli("list", "--json", "--state-dir", str(state_dir))
    assert result.returncode == 0, result.stderr
    cards: list[dict[str, Any]] = json.loads(result.stdout)["cards"]
    return cards


class Card(Program):
    """One running card; ready when the constructor returns."""

    def __init__(
        self,
        state_dir: Path,
        address: str,
        *,
        card_id: str = "xdp0",
        serial: str = "L0P0",
        nqn: str | None = None,
        capacity: str = "64M",
        port: int = 0,
        extra: Sequence[str] = (),
        launcher: Sequence[str] = (),
    ) -> None:
        self.state_dir = state_dir
        self.card_id = card_id
        self.serial = serial
        self.nqn = nqn or f"nqn.2024-01.io.akv.test:{serial.lower()}"
        super().__init__(
            [
                *launcher,
                *(softcard_program(), "serve", "--id", card_id, "--serial", serial, "--nqn", self.nqn),
                *("--listen", f"{address}:{port}", "--state-dir", str(state_dir), "--capacity", capacity),
                *extra,
            ],
            name=f"card-{serial}",
        )
        ready = self.wait_event("ready", after=START)
        self.address: tuple[str, int] = (ready["traddr"], int(ready["trsvcid"]))

    def __exit__(self, *exc_info: object) -> None:
        """Stop the card and require exit code 0, which also catches sanitizer reports."""
        running = self.running
        code = self.stop()
        assert any(exc_info) or not running or code == 0, self.tail()

    def host(self, options: Options | None = None, kato: int = 0) -> Host:
        return Host(self.address, self.nqn, options, kato)

    def stats(self) -> dict[str, Any]:
        return self._control("stats")

    def fault(self, *words: str) -> dict[str, Any]:
        """Run `ctl fault` with a fault specification, `list` or `clear`."""
        return self._control("fault", *words)

    def hits(self) -> int:
        """Return the total number of times the injected faults have triggered."""
        return sum(fault["hits"] for fault in self.fault("list")["faults"])

    def _control(self, *words: str) -> dict[str, Any]:
        result = card_cli("ctl", "--state-dir", str(self.state_dir), "--id", self.card_id, *words)
        assert result.returncode == 0, result.stderr
        completion: dict[str, Any] = json.loads(result.stdout)
        return completion

    def descriptors(self) -> int:
        return len(descriptors(self.pid))

    def resident_bytes(self) -> int:
        return self._memory_bytes(1)

    def allocated_bytes(self) -> int:
        """Return the size of the process's data memory, including untouched pages."""
        return self._memory_bytes(5)

    def _memory_bytes(self, field: int) -> int:
        pages = Path(f"/proc/{self.pid}/statm").read_text(encoding="ascii").split()[field]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")

    def wait_connections(self, count: int, seconds: float = DEFAULT_TIMEOUT) -> None:
        wait_until(lambda: self.stats()["connections"] == count, f"{count} connections", seconds)


def new_secret_file(directory: Path) -> Path:
    """Write a new DH-HMAC-CHAP secret to a private file in `directory`, and return its path."""
    path = directory / "card.secret"
    path.touch(0o600)
    path.write_text(new_card_key())
    return path
