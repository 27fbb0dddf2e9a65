"""The card exporter as a process, scraped over HTTP."""

from __future__ import annotations

import json
import socket
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.apps.akv_exporter.main import main
from controlplane.base.http.server import MAX_WAITING, Stage
from controlplane.cluster.monitoring.metric_sources import parse_sample
from tests.support.addresses import LoopbackNet
from tests.support.cli import run_main
from tests.support.cluster_hosts import ClusterHost, card
from tests.support.procs import Program, descriptors, python_module, wait_until

PORT = 7891
MAX_CONNECTIONS = MAX_WAITING[Stage.REQUEST]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHost]:
    net = LoopbackNet.pick()
    host = ClusterHost("storage-1", net.host(1), tmp_path_factory.mktemp("exporter"))
    host.set_cards(card(0))
    host.start_exporter()
    yield host
    host.stop()


def scrape(host: ClusterHost) -> str:
    with urllib.request.urlopen(f"http://{host.address}:{PORT}/metrics", timeout=15) as response:
        assert response.headers["Content-Type"].startswith("text/plain")
        return str(response.read().decode())


def wait_for_line(host: ClusterHost, line: str) -> None:
    wait_until(lambda: line in scrape(host).splitlines(), line)


def test_running_and_stopped_cards(host: ClusterHost) -> None:
    host.set_cards(card(0), card(1, state="stopped"))
    wait_for_line(host, 'xdp_service_status{serial="L0P1",xdp="xdp1"} 0.0')
    text = scrape(host)
    assert 'xdp_service_status{serial="L0P0",xdp="xdp0"} 1.0' in text
    assert "card_cli_up 1.0" in text
    assert parse_sample(text.encode()).status == {"L0P0": 1.0, "L0P1": 0.0}


def test_failed_drive_is_exported_with_its_error(host: ClusterHost) -> None:
    error = '/dev/disk/"a": writes fail'
    host.set_cards(card(0), {**card(1), "drive_error": error})
    wait_until(lambda: parse_sample(scrape(host).encode()).drive_errors == {"L0P1": error}, "the error")


def test_unused_drive_is_exported_while_its_card_runs(host: ClusterHost) -> None:
    host.set_cards({**card(0), "drive_warnings": [{"drive": "/dev/b", "reason": "dropped"}]})
    wait_for_line(host, 'xdp_drive_unused{drive="/dev/b",serial="L0P0",xdp="xdp0"} 1.0')
    sample = parse_sample(scrape(host).encode())
    assert (sample.status, sample.drive_errors) == ({"L0P0": 1.0}, {})


def test_idle_connections_displace_only_their_own_hosts(host: ClusterHost) -> None:
    address = (host.address, PORT)
    with ExitStack() as stack:
        scraper = stack.enter_context(socket.create_connection(address, 15))
        scraper.sendall(b"GET ")
        for _ in range(2 * MAX_CONNECTIONS):
            stack.enter_context(socket.create_connection(address, 15, (host.address, 0))).sendall(b"GET ")
        assert "card_cli_up" in scrape(host)
        assert host.exporter is not None
        pid = host.exporter.pid
        wait_until(lambda: len(descriptors(pid)) < MAX_CONNECTIONS + 50, "the surplus is closed")
        scraper.sendall(b"/metrics HTTP/1.0\r\n\r\n")
        assert b"200 OK" in scraper.recv(100)


@pytest.mark.parametrize("script", ["exit 1", "echo garbage"])
def test_cli_failure_omits_status_and_is_counted(host: ClusterHost, script: str) -> None:
    host.set_cli(script)
    wait_for_line(host, "card_cli_up 0.0")
    text = scrape(host)
    assert "xdp_service_status{" not in text
    failures = next(line for line in text.splitlines() if line.startswith("card_cli_failures_total"))
    assert float(failures.split()[1]) >= 1
    host.set_cards(card(0))
    wait_for_line(host, 'xdp_service_status{serial="L0P0",xdp="xdp0"} 1.0')


def test_concurrent_scrapes_share_one_cli_call(host: ClusterHost) -> None:
    calls = host.directory / "calls"
    listing = json.dumps({"cards": [card(0)]})
    host.set_cli(f"echo x >> {calls}; sleep 0.5; echo '{listing}'")
    wait_until(lambda: scrape(host) and calls.exists(), "the slow CLI is in use")
    before = len(calls.read_text().split())
    started = time.monotonic()
    with ThreadPoolExecutor(16) as pool:
        texts = list(pool.map(lambda _: scrape(host), range(16)))
    assert all("xdp_service_status{" in text for text in texts)
    assert len(calls.read_text().split()) - before <= 2 + (time.monotonic() - started) / 0.5


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--listen", "192.0.2.1"), "not a loopback"),
        (("--listen", "1:2:3"), "colon"),
        (("--listen", "2001:db8::1,7891"), "not a loopback"),
        (("--listen", "::1,port"), "not a number"),
        (("--tls-dir", "/nowhere", "--insecure"), "drop one"),
        (("--card-cli", ""), "is empty"),
        (("--card-cli", "list 'x"), "balance its quotes"),
        (("--timeout", "nan"), "600"),
        (("--max-age", "inf"), "600"),
    ],
)
def test_invalid_options_are_rejected(arguments: tuple[str, ...], message: str) -> None:
    result = run_main(main, "akv-exporter", "card", *arguments)
    assert result.returncode == 2
    assert message in " ".join(result.stderr.replace("│", " ").split())


def test_address_in_use_is_a_usage_error(host: ClusterHost, tmp_path: Path) -> None:
    with Program(
        python_module("controlplane.apps.akv_exporter", "card", "--listen", f"{host.address}:{PORT}")
    ) as program:
        assert program.wait_exit() == 2
        assert "cannot listen on" in program.tail()
