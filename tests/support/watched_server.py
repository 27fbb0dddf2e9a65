"""A real `akv serve`, seen through `akv status`, the metrics and the dashboard."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import akv_client
import psutil
from playwright.sync_api import Browser, Page, expect

from tests.support.akv_command import START_TIMEOUT, run_akv, start_akv
from tests.support.dashboard import open_page, tile
from tests.support.procs import START, Program, wait_until


@dataclass(frozen=True)
class Server:
    directory: Path
    program: Program

    def akv(self, *command: str) -> str:
        with redirect_stdout(io.StringIO()) as output:
            run_akv(*command, "--dir", self.directory, "--timeout=60")
        return output.getvalue()

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.akv("status", "--json") or "{}"))

    def metrics(self) -> str:
        with urlopen(self.program.wait_line("Metrics:", after=START).split()[1], timeout=60) as response:
            return str(response.read().decode())

    def connect(self) -> akv_client.Client:
        return akv_client.connect(self.directory / "gateway.sock", namespace="test", timeout=60)

    def child(self, argument: str) -> psutil.Process | None:
        for child in psutil.Process(self.program.pid).children():
            with suppress(psutil.NoSuchProcess):  # A starting server runs short-lived commands.
                if argument in child.cmdline():
                    return child
        return None

    def expect_health(self, page: Page, health: str) -> None:
        expect(tile(page, "Health")).to_have_text(health)
        wait_until(lambda: self.status()["health"] == health, f"akv status to say {health}", every=0.5)
        wait_until(lambda: f'akv_health{{state="{health}"}} 1' in self.metrics(), "the metric", every=0.5)


@contextmanager
def serve(directory: Path, *options: object, wait: bool = True) -> Iterator[Server]:
    directory.mkdir(exist_ok=True)
    with start_akv("serve", "--dir", directory, *options, AKV_CONFIG_THREAD_POOL_SIZE="1") as program:
        if wait:
            program.wait_line("Ready.", START_TIMEOUT, after=START)
        yield Server(directory, program)


@contextmanager
def watch(browser: Browser, server: Server, folder: Path) -> Iterator[Page]:
    with (
        start_akv("dashboard", "--dir", server.directory, "--port=0") as dashboard,
        open_page(browser, dashboard, folder) as page,
    ):
        yield page
