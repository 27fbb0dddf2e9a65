"""`clustercli dashboard` in headless Chromium, on a real cluster whose names are hostile."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
from playwright.sync_api import Browser, Page, expect

from akv.cli.local import LocalCluster
from akv.cli.replay.replayer import Replayer, unlimited_cache_hits
from akv.cli.replay.synthetic import load_prompts
from tests.support.blocks import store_blocks
from tests.support.cli import cli, query, run_cli
from tests.support.dashboard import assert_fits_the_window, open_page, tile
from tests.support.ibsim import simulated_fabric
from tests.support.procs import START, Program, python_module, suspend, wait_until

HOSTILE_SUFFIX = "\"'><img src=x>&lt;"
HOSTILE_SWITCH = "</title><img src=x onerror=alert(1)>"
HOSTILE_FABRIC = "<script>alert(1)</script>"
HOSTILE_NAMESPACE = "<img src=x>[red]"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(cards=1, capacity=64 << 20, hosts=1, settings={"io_timeout_ms": 60_000}) as cluster:
        with cluster.gateway.connect(timeout=60) as client:
            for number in range(16):
                client.put([b"key-%d" % number], [bytes(1 << 20)])
        cluster.add_card()
        yield cluster


@pytest.fixture
def dashboard(cluster: LocalCluster) -> Iterator[Program]:
    with Program(
        python_module("clustercli", "--host", cluster.hosts[0].endpoint, "dashboard", "--port=0")
    ) as program:
        yield program


@pytest.fixture
def page(browser: Browser, dashboard: Program, tmp_path: Path) -> Iterator[Page]:
    with open_page(browser, dashboard, tmp_path) as page:
        yield page


def hostile(value: Any) -> Any:
    """Append markup to every text of a page."""
    if isinstance(value, dict):
        return {
            key: inner if key in ("tag", "attributes") else hostile(inner) for key, inner in value.items()
        }
    if isinstance(value, list):
        return [hostile(inner) for inner in value]
    return value + HOSTILE_SUFFIX if isinstance(value, str) else value


def test_only_reads_with_the_token_and_a_local_host_are_served(dashboard: Program) -> None:
    url = urlsplit(dashboard.wait_line("http://", after=START).strip())

    def status(path: str, method: str = "GET", host: str = url.netloc) -> int:
        with closing(HTTPConnection(url.netloc, timeout=60)) as connection:
            connection.request(method, path, headers={"Host": host})
            response = connection.getresponse()
            assert "default-src 'none'" in response.headers["Content-Security-Policy"]
            return response.status

    state = f"{url.path}state.json"
    assert status(state) == status(url.path, host="localhost:9999") == 200
    assert status(url.path[:-1]) == 308
    assert {status(path) for path in ("/", "/state.json", "/%ff%c3%a9/", f"{url.path[:-2]}/state.json")} == {
        403
    }
    assert {status(state, host=host) for host in ("example.com", "localhost.example.com", "")} == {403}
    assert {status(state, method) for method in ("POST", "PUT", "DELETE", "OPTIONS")} == {405}
    assert status(f"{url.path}../server.py") == 404
    sockets = psutil.Process(dashboard.pid).net_connections()
    assert [one.laddr for one in sockets if one.status == psutil.CONN_LISTEN] == [("127.0.0.1", url.port)]
    assert "choose another --port" in run_cli("dashboard", "--port", str(url.port)).stderr


def test_port_is_fixed_unless_it_is_taken() -> None:
    def announced_port(program: Program) -> int | None:
        tunnel = program.wait_line("ssh -L", after=START)
        port = urlsplit(program.wait_line("http://", after=START).strip()).port
        assert f"ssh -L {port}:127.0.0.1:{port} " in tunnel
        return port

    command = python_module("clustercli", "--host", "127.0.0.1", "dashboard")
    with Program(command) as first:
        port = announced_port(first)
        socket.create_connection(("127.0.0.1", 8800), 60).close()  # Another program may have had the port.
        with Program(command) as second:
            assert announced_port(second) not in (port, 8800)


def test_page_follows_a_drained_and_a_killed_card(cluster: LocalCluster, page: Page) -> None:
    filled, victim = (page.locator("#cards tbody", has_text=card.serial) for card in cluster.cards)
    expect(filled).to_contain_text("16 MiB of 64 MiB used (25%)")
    expect(filled).to_contain_text("none (RAM)")
    expect(victim).to_contain_text("healthy")
    expect(page.locator("#quorum")).to_contain_text("started")
    assert cli(cluster, "cards", "drain", "L0P1").returncode == 0
    expect(victim).to_contain_text("draining")
    cluster.cards[1].kill()
    expect(victim).to_contain_text("sick")
    expect(tile(page, "Cards")).to_have_text("1 of 2")
    for panel in ("#alarms", "#events"):
        expect(page.locator(panel)).to_contain_text("L0P1")
    expect(filled).to_contain_text(re.compile(r"storage-1.*slot \d"))
    expect(page.locator("h2")).to_have_text(
        ["Alarms and notes", "Cache", "Cards", "Gateways", "Quorum", "Recent events"]
    )
    assert_fits_the_window(page)


def test_fabric_nodes_and_shards(cluster: LocalCluster, page: Page, tmp_path: Path) -> None:
    cables = [
        (HOSTILE_SWITCH, port, host, 1) for port, host in enumerate(("gpu-1", "sm", "__proto__"), start=1)
    ]
    with simulated_fabric(tmp_path, cables) as fabric:
        fabric.start_manager("sm", 1)
        fabric.start_agent("gpu-1", cluster.hosts[0].endpoint)
        expect(page.locator("#nodes tr", has_text="gpu-1")).to_contain_text("ready")
        wait_until(
            lambda: cli(cluster, "fleet", "fabrics", "scan").returncode == 0,
            "the fabric is scanned",
            every=0.5,
        )
        fabric.console('Unlink "__proto__"')

        def only_the_link_is_lost() -> bool:
            scan = cli(cluster, "--output", "json", "fleet", "fabrics", "scan")
            [scanned] = json.loads(scan.stdout)["fabrics"]
            return [problem.partition(":")[0] for problem in scanned["problems"]] == ["link lost"]

        wait_until(only_the_link_is_lost, "a scan finds the manager and the lost link", every=0.5)
        profile = {"name": "p", "engine": "process", "arguments": ["true"], "fabric": HOSTILE_FABRIC}
        (tmp_path / "model.yaml").write_text(
            json.dumps({"name": "chat", "replicas": 1, "profiles": [profile]})
        )
        assert cli(cluster, "fleet", "models", "apply", str(tmp_path / "model.yaml")).returncode == 0

        expect(page.locator(".graph path.lost")).to_have_count(1)
        expect(page.locator(".graph .adapter")).to_contain_text(["__proto__", "gpu-1", "master SM"])
        expect(page.locator(".graph .switch title")).to_have_text(HOSTILE_SWITCH)
        expect(page.locator("#shards")).to_contain_text(HOSTILE_FABRIC)
        assert_fits_the_window(page)

        # The cluster validates most other names, but the page must not depend on that.
        expect(page.locator("#alarms")).to_contain_text("fabric-links")
        state = page.request.get(f"{page.url}state.json").json()
        page.route("**/state.json", lambda route: route.fulfill(json=hostile(state)))
        for panel in page.locator("h1, section").all():
            expect(panel).to_contain_text(HOSTILE_SUFFIX)
        expect(page.locator("body img, body script")).to_have_count(0)


def test_old_data_is_marked_with_its_age(cluster: LocalCluster, dashboard: Program, page: Page) -> None:
    cards, stale = page.locator("#cards"), re.compile(r"Stale, \d+ s old.*L0P0")
    expect(cards).to_contain_text("L0P0")
    etcd = cluster.hosts[0].etcd_pid()
    suspend(etcd)
    try:
        expect(cards).to_contain_text(stale)
        expect(page.locator("#alarms")).to_contain_text("critical")
        expect(page.locator(".tile", has_text="Quorum")).to_contain_text("lost")
    finally:
        os.kill(etcd, signal.SIGCONT)
    expect(page.locator("#connection")).to_have_text("live")
    assert dashboard.stop() == 0
    expect(page.locator("#connection")).to_contain_text(re.compile(r"no response .* for \d+ s"))
    expect(page.locator("main")).to_have_css("filter", "grayscale(1)")
    assert_fits_the_window(page)


def test_page_and_command_show_the_numbers_of_a_replay(cluster: LocalCluster, page: Page) -> None:
    prompts, block_bytes = load_prompts(None, 200), 256
    blocks, hits = sum(map(len, prompts)), sum(unlimited_cache_hits(prompts))
    wait_until(lambda: cli(cluster, "stats").returncode == 0, "a leader")
    expect(page.locator("#cards tbody", has_text="L0P0")).to_contain_text("no evictions yet")

    def replayed_totals() -> list[int]:
        stats = query(cluster, "stats")
        steps = [
            step for row in stats["namespaces"] if row["name"] == HOSTILE_NAMESPACE for step in row["history"]
        ]
        fields = ("blocks_per_second", "read_bytes_per_second", "written_bytes_per_second")
        return [round(stats["step_seconds"] * sum(step[field] for step in steps)) for field in fields]

    with cluster.gateway.connect(HOSTILE_NAMESPACE, timeout=60) as client:
        # A sample that began before the leader's term counts only in part.
        wait_until(
            lambda: any(row["name"] == HOSTILE_NAMESPACE for row in query(cluster, "stats")["namespaces"]),
            "a sample in this term",
            every=1.0,
        )
        client.announce({"<i>a</i>": {"weights": "0" * 8}, "b": {"weights": "0" * 8, "dtype": "1" * 8}})
        client.count_restored_tokens(1_234_567)
        replayer = Replayer(client, block_bytes)
        for keys in prompts:
            replayer.serve(keys)
        with cluster.gateway.connect("filler", timeout=60) as filler:
            store_blocks(filler, 160, 1 << 20)

        def expected() -> list[int]:
            # The gateway may copy a popular prefix to another card.
            copied = cluster.gateway.status().namespaces[HOSTILE_NAMESPACE].counters["bytes_copied"]
            return [blocks, hits * block_bytes, (blocks - hits) * block_bytes + copied]

        wait_until(lambda: replayed_totals() == expected(), "the history to add up", 120, every=1.0)

        series = {row["name"]: row for row in query(cluster, "stats")["namespaces"]}[HOSTILE_NAMESPACE]
        assert [series["total"][field] for field in ("blocks", "read_bytes", "written_bytes")] == expected()

        ratio, table = f"{hits / blocks:.1%}", cli(cluster, "stats").stdout
        assert re.search(rf"{re.escape(HOSTILE_NAMESPACE)} +{ratio} ", table)
        assert re.search(r"filler +no lookups", table)
        expect(page.locator("#cache tr", has_text=HOSTILE_NAMESPACE).first).to_contain_text(ratio)
        # Another test kills a card, which might then hold any block.
        reason = "lookup_absent" if all(card.running for card in cluster.cards) else "lookup_unavailable"
        assert re.search(rf"{reason} +\d", table), table
        expect(page.locator("#cache tr", has_text=reason)).to_contain_text(HOSTILE_NAMESPACE)
        expect(page.locator("#cache tr", has_text="<i>a</i>")).to_contain_text("differs: dtype=none")
        expect(page.locator("#cache .charts")).to_contain_text(ratio)
        expect(tile(page, "Tokens restored")).to_have_text("1,234,567")
        # The filler's random keys choose its card, and the cards' usage is cached for some seconds.
        evicting = re.compile(r"L0P\d.*\d (s|min) idle")
        wait_until(lambda: evicting.search(cli(cluster, "stats").stdout), "an eviction age", every=1.0)
        expect(page.locator("#cards")).to_contain_text(evicting)
        expect(page.locator("#gateways")).to_contain_text(socket.gethostname())
        assert_fits_the_window(page)
