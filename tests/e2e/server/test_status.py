"""An operator finds a fault from the log alone, from the metrics alone, and from `akv status` alone."""

from __future__ import annotations

import io
import json
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import akv_client
import psutil
import pytest

from controlplane.base.programs import find_program
from controlplane.gateway.server_paths import ServerPaths
from tests.support.addresses import LoopbackNet
from tests.support.akv_command import START_TIMEOUT, run_akv, start_akv
from tests.support.blocks import assert_round_trip, count_hits, store_blocks
from tests.support.procs import START, Mark, Program, mark_logs, wait_until
from tests.support.softcard import Card

POLL_SECONDS = 0.5
JSON_LOG = {"AKV_CONFIG_LOG_FORMAT": "json"}


@dataclass(frozen=True)
class Views:
    directory: Path
    server: Program

    def get(self, path: str) -> tuple[int, str]:
        url = self.server.wait_line("Metrics:", after=START).split()[1].removesuffix("/metrics") + path
        try:
            with urlopen(url, timeout=60) as response:
                return response.status, response.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def wait_metric(self, pattern: str) -> None:
        wait_until(
            lambda: re.search(pattern, self.get("/metrics")[1]), pattern, START_TIMEOUT, every=POLL_SECONDS
        )

    def wait_log(self, name: str, *, after: Mark, **fields: object) -> None:
        self.server.wait_event(
            name, START_TIMEOUT, after=after, where=lambda event: fields.items() <= event.items()
        )

    def akv(self, *command: str) -> tuple[object, str]:
        with redirect_stdout(io.StringIO()) as output:
            code = run_akv(*command, "--dir", self.directory, "--timeout=60")
        return code, output.getvalue()

    def connect(self) -> akv_client.Client:
        return akv_client.connect(self.directory / "gateway.sock", namespace="test", timeout=60)

    def fault(self, *words: str) -> None:
        control = [find_program("akv-softcard"), "ctl", f"--state-dir={self.directory}/cards", "--id=xdp0"]
        subprocess.run([*control, "fault", *words], check=True, timeout=60)


@contextmanager
def serving(directory: Path, *options: str) -> Iterator[Views]:
    drives = [directory / "first", directory / "second"]
    for drive in drives:
        drive.mkdir(parents=True)
    with start_akv("serve", "--dir", directory, "--capacity=16M", *options, *drives, **JSON_LOG) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        yield Views(directory, server)


@pytest.mark.gate
def test_stalled_drive(short_path: Path) -> None:
    drive = short_path / "second/akv.card"
    with serving(short_path) as views:
        assert views.get("/readyz")[0] == HTTPStatus.OK
        for command in ("status", "status --json", "stats", "namespace list"):
            code, text = views.akv(*command.split())
            assert code == 0
            assert not re.search("election|slot|certificate|health_xdp", text)

        mark = mark_logs()
        views.fault("file-write", "hang", "drive=1")

        def log_names_the_drive() -> bool:
            # The alarm may start with another reason, before the card has found the drive.
            events = views.server.events(after=mark)
            return any(event.get("alarm") == "card-sick" and str(drive) in str(event) for event in events)

        wait_until(log_names_the_drive, "an alarm in the log to name the drive", START_TIMEOUT)
        views.wait_log("Alarm started", after=mark, alarm="no-cards")
        views.wait_metric(f'akv_drive_state{{drive="{drive}".*state="failed"')
        views.wait_metric('akv_alarm{name="card-sick"')
        assert views.get("/readyz")[0] == HTTPStatus.SERVICE_UNAVAILABLE
        assert views.get("/livez")[0] == HTTPStatus.OK
        code, screen = views.akv("status")
        assert code == 1
        assert f"  failed: {drive}\n" in screen
        assert len(screen.splitlines()) < 24

        mark = mark_logs()
        views.fault("clear")
        views.wait_log("Alarm ended", after=mark, alarm="card-sick")
        assert views.get("/readyz")[0] == HTTPStatus.OK
        # The alarm drive-slow may remain until the card's next speed test, a minute later.
        assert "card-sick" not in views.akv("status")[1]


@pytest.mark.gate
def test_dropped_drive(short_path: Path) -> None:
    drive = short_path / "second/akv.card"
    with serving(short_path, "--drive-wait=1") as views:
        mark = mark_logs()
        views.fault("file-write", "error", "error=EIO", "drive=1")
        views.wait_log("Alarm started", after=mark, alarm="drive-unused", subject=str(drive))
        views.wait_metric(f'akv_alarm{{name="drive-unused".*subject="{drive}"')
        views.wait_metric("akv_card_up.* 1.0")
        views.wait_metric(f'akv_drive_written_bytes_total{{drive="{short_path}/first/akv.card"')
        assert views.get("/readyz")[0] == HTTPStatus.OK
        code, screen = views.akv("status")
        assert code == 1
        assert f"  unused: {drive}\n" in screen


@pytest.mark.parametrize(
    ("argument", "alarm"),
    [
        ("dataplane", "gateway-down"),
        ("serve", "card-sick"),
    ],
)
def test_hung_process(short_path: Path, argument: str, alarm: str) -> None:
    with serving(short_path) as views:
        children = {child.pid for child in psutil.Process(views.server.pid).children()}
        [hung] = [
            process
            for process in psutil.process_iter(["cmdline"])
            if process.pid in children and argument in (process.info["cmdline"] or ())
        ]
        mark = mark_logs()
        hung.suspend()
        views.wait_log("Alarm started", after=mark, alarm=alarm)
        views.wait_metric(f'akv_alarm{{name="{alarm}"')
        code, screen = views.akv("status")
        assert code == 1
        assert alarm in screen
        views.wait_log("Alarm ended", after=mark, alarm=alarm)


def test_dataplane_serves_while_the_control_loop_is_stalled(short_path: Path) -> None:
    with serving(short_path) as views:
        server = psutil.Process(views.server.pid)
        assert len(server.children()) == 2  # The card and the dataplane.
        server.suspend()
        try:
            with views.connect() as client:
                assert_round_trip(client)
        finally:
            server.resume()


def test_idle_server_starts_no_process(short_path: Path) -> None:
    def wait_status_rewrite() -> None:
        before = status_file.stat().st_mtime_ns
        wait_until(lambda: status_file.stat().st_mtime_ns != before, "the next status", START_TIMEOUT)

    def page_faults_of_ended_children() -> str:
        return Path(f"/proc/{views.server.pid}/stat").read_text().rpartition(")")[2].split()[8]

    status_file = ServerPaths.inside(short_path).status_file
    with serving(short_path) as views:
        wait_status_rewrite()
        wait_status_rewrite()
        before = page_faults_of_ended_children()
        for _ in range(3):
            wait_status_rewrite()
        assert page_faults_of_ended_children() == before


@pytest.mark.parametrize("name", ["a,b", "a#b?c %41"])
def test_directory_may_have_any_name(short_path: Path, name: str) -> None:
    with serving(short_path / name) as views:
        assert views.akv("status")[0] == 0
        akv_client.connect(
            short_path / name / "gateway.sock", namespace="default", strict=True, timeout=60
        ).close()
        assert views.akv("namespace", "clear", "default")[0] == 0


def test_gateway_without_drives(short_path: Path, tmp_path: Path, loopback_net: LoopbackNet) -> None:
    address = loopback_net.host(1)
    config = short_path / "gateway.yaml"
    with Card(tmp_path / "cards", address, port=4420) as card:
        device = {"serial": card.serial, "nqn": card.nqn, "traddr": address, "trsvcid": "4420"}
        config.write_text(json.dumps({"storage_devices": [device]}))
        with start_akv("serve", "--dir", short_path, "--config", config, **JSON_LOG) as server:
            server.wait_line("Ready.", START_TIMEOUT, after=START)
            views = Views(short_path, server)
            views.wait_metric("xkv_gateway_storage_group_capacity_bytes{")
            code, screen = views.akv("status")
            assert code == 0
            assert f"Card {card.serial}: 0 B of 64 MiB used" in screen
            mark = mark_logs()
            card.stop()
            views.wait_log("Alarm started", after=mark, alarm="card-unreachable", subject=card.serial)
            code, screen = views.akv("status")
            assert code == 1
            assert f"Card {card.serial}: NOT SERVING" in screen


def test_planned_restart_of_the_gateway_logs_no_critical_alarm(short_path: Path) -> None:
    config = short_path / "gateway.yaml"
    config.write_text("thread_pool_size: 1")
    with serving(short_path, f"--config={config}") as views:
        config.write_text("thread_pool_size: many")
        mark = mark_logs()
        views.server.send_signal(signal.SIGHUP)
        views.wait_log("Alarm started", after=mark, alarm="reload-failed")
        config.write_text("thread_pool_size: 2")
        mark = mark_logs()
        views.server.send_signal(signal.SIGHUP)
        views.wait_log("Dataplane ready", after=mark, workers=2)
        views.wait_log("Alarm ended", after=mark, alarm="reload-failed")
        assert not [event for event in views.server.events() if event["level"] == "error"]


@pytest.mark.gate
def test_memory_tier_serves_repeated_hits_and_shows_its_use(short_path: Path) -> None:
    with serving(short_path) as views, views.connect() as client:
        assert "Memory:  up to " in views.server.read_log()
        blocks = store_blocks(client, 4, 1 << 20)

        def all_come_from_memory() -> bool:
            before = client.stats()["memory_hits"]
            assert count_hits(client, blocks) == len(blocks)
            return client.stats()["memory_hits"] == before + len(blocks)

        # A block enters the tier only once the gateway has prepared pages for it.
        wait_until(all_come_from_memory, "the blocks to enter the memory tier", START_TIMEOUT)
        tier = json.loads(views.akv("status", "--json")[1])["memory_tier"]
        assert 4 << 20 <= tier["used_bytes"] < tier["size_bytes"] < psutil.virtual_memory().total
        assert re.search(r"Memory: +[\d.]+ MiB of .* used", views.akv("status")[1])
        views.wait_metric("xkv_gateway_memory_read_bytes_total [1-9]")


def test_memory_tier_can_be_turned_off(short_path: Path) -> None:
    with serving(short_path, "--memory-tier=off") as views:
        assert "Memory:  off: --memory-tier" in views.server.read_log()
        with views.connect() as client:
            assert_round_trip(client)
            assert client.stats()["memory_hits"] == 0
        code, screen = views.akv("status")
        assert code == 0
        assert "Memory:     off: --memory-tier" in screen
