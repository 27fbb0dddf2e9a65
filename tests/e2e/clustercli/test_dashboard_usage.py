"""The page's figures and advice fit the clients and the gateways that a cache really has."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import urlsplit

import akv_client
from playwright.sync_api import Browser, expect

from akv.cli.local import LocalCluster
from akv.cli.status.report import fetch_status
from akv.cli.status.screen import status_text
from clustercli.session import Output, Session
from clustercli.target import Target
from tests.support.akv_command import start_akv
from tests.support.cli import cli
from tests.support.dashboard import assert_fits_the_window, open_page, tile
from tests.support.procs import START, Program, python_module, wait_until
from tests.support.watched_server import serve, watch

KEYS = [b"key-%d" % number for number in range(10)]


def akv_status(cluster: LocalCluster) -> str:
    return status_text(fetch_status(Session(Target(cluster.hosts[0].endpoint), Output.TABLE, 60)))


def read_keys(directory: Path, namespace: str, stored: int) -> None:
    """Store the first keys, and look up and read all of them."""
    with akv_client.connect(directory / "gateway.sock", namespace=namespace, timeout=60) as client:
        client.put(KEYS[:stored], [bytes(4096)] * stored)
        assert client.match_prefix(KEYS) == stored
        client.get(KEYS[:stored], [bytearray(4096) for _ in range(stored)])


def test_python_clients_beside_an_idle_engine(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with serve(short_path, "--capacity=16M") as server, watch(browser, server, tmp_path) as page:
        cache = page.locator("#cache")
        hit_ratio = cache.locator(".charts > div").first
        expect(cache).to_contain_text("No engine is connected")
        with server.connect() as engine:
            expect(cache).not_to_contain_text("No engine is connected")
            assert "none connected; other clients: 1" in server.akv("status")
            for _ in range(128):
                engine.count_prompt_tokens(dict.fromkeys(akv_client.TokenSource, 3_220_268))
                engine.count_restored_tokens(3_220_268)
                engine.stats()  # One message carries at most 2**22 tokens.
            expect(tile(page, "Tokens restored")).to_have_text("412,194,304")
            assert_fits_the_window(page)
            expect(hit_ratio).to_contain_text("recent: no lookups", timeout=180_000)

        read_keys(short_path, "all", stored=10)
        read_keys(short_path, "half", stored=5)
        for namespace, ratio in (("all", "100.0%"), ("half", "50.0%")):
            row = cache.locator("tr", has=page.locator("b", has_text=namespace))
            expect(row).to_contain_text(f"recent: {ratio}")
        expect(hit_ratio).to_contain_text("recent: 75.0%")
        assert re.search(r"Hit ratio: .* 75\.0%\n", server.akv("status"))
        wait_until(lambda: server.status()["traffic"]["clients"] == 0, "the clients to leave", every=0.5)
        expect(page.locator("#gateways td[title=Clients]")).to_have_text("0")
        expect(cache).not_to_contain_text("No engine is connected")


def test_memory_tier_and_a_frozen_dataplane(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with (
        serve(short_path, "--capacity=16M", "--memory-tier=off") as first,
        watch(browser, first, tmp_path) as page,
    ):
        memory = page.locator(".tile", has_text="Memory tier")
        expect(tile(page, "Memory tier")).to_have_text("off")
        [reason] = first.status()["memory_tier"]["off_reasons"]
        expect(memory).to_contain_text(reason)
        expect(page.locator("#gateways")).to_contain_text(f"off: {reason}")
        assert first.program.stop() == 0

        with serve(short_path, "--capacity=16M", "--memory-tier=64M") as server:
            expect(memory).to_contain_text("0%0 B of 64 MiB used")
            server.expect_health(page, "healthy")
            dataplane = server.child("dataplane")
            assert dataplane is not None
            dataplane.suspend()
            expect(page.locator("#alarms")).to_contain_text("gateway-down")
            shown = page.inner_text("main")
            assert "no card is in service" not in shown + server.akv("status")
            assert re.search(r"Health\s+critical.*Cards\s+1 of 1.*Gateways\s+down", shown, re.DOTALL)


def test_page_of_a_restarted_dashboard_asks_for_the_new_url(
    browser: Browser, short_path: Path, tmp_path: Path
) -> None:
    with (
        serve(short_path, "--capacity=16M"),
        start_akv("dashboard", "--dir", short_path, "--port=0") as first,
        open_page(browser, first, tmp_path) as page,
    ):
        expect(page.locator("#connection")).to_have_text("live")
        assert first.stop() == 0
        expect(page.locator("#connection")).to_contain_text("no response")
        with start_akv("dashboard", "--dir", short_path, f"--port={urlsplit(page.url).port}") as second:
            second.wait_line("http://", after=START)
            expect(page.locator("#connection")).to_contain_text("restarted: open the new URL")
            expect(page.locator("main")).to_have_css("filter", "grayscale(1)")
            assert_fits_the_window(page)


def test_cluster_loses_its_gateway_a_host_and_its_quorum(browser: Browser, tmp_path: Path) -> None:
    advice = "Start a gateway"
    with (
        LocalCluster(cards=3, capacity=64 << 20, hosts=3, gateways=0) as cluster,
        Program(
            python_module("clustercli", "--host", cluster.hosts[0].endpoint, "dashboard", "--port=0")
        ) as dashboard,
        open_page(browser, dashboard, tmp_path) as page,
    ):
        alarms = page.locator("#alarms")
        expect(alarms).to_contain_text(advice)
        expect(page.locator("main")).not_to_contain_text("akv run")
        assert advice in cli(cluster, "stats").stdout
        assert advice in akv_status(cluster)

        gateway = cluster.add_gateway()
        expect(page.locator("#cache")).to_contain_text("Serve a model on a gateway's host")
        expect(alarms).not_to_contain_text(advice)
        gateway.control.kill()
        gateway.dataplane.kill()
        expect(tile(page, "Gateways")).to_have_text("0 of 1")
        expect(alarms).to_contain_text(advice)
        expect(tile(page, "Gateways")).to_have_text("none")
        expect(alarms).to_contain_text(advice)
        expect(page.locator("main")).not_to_contain_text("akv run")

        for process in (cluster.cards[2], cluster.hosts[2].exporter, cluster.hosts[2].service):
            process.kill()
        fill = page.locator(".tile", has_text="Fill of cards")
        expect(fill).to_contain_text("0%0 B of 128 MiB used")
        assert "Space:      0 B of 128 MiB used" in akv_status(cluster)

        cluster.hosts[1].service.kill()
        expect(alarms).to_contain_text("no-quorum")
        expect(alarms).to_contain_text("failed storage-1: ")
        for text in (page.inner_text("main"), akv_status(cluster)):
            assert "failed on" not in text
