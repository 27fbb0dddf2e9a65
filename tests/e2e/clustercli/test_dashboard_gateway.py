"""The status of a gateway that belongs to a cluster, while the cluster or its cards fail."""

from __future__ import annotations

import json
import re
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import psutil
from playwright.sync_api import Browser, Locator, Page, expect

from akv.cli.local import LocalCluster
from tests.support.cli import cli
from tests.support.dashboard import assert_fits_the_window, open_page, tile
from tests.support.peers import Chat
from tests.support.procs import Program, python_module, wait_until
from tests.support.watched_server import Server, serve, watch

AGE = r"\d+ (s|min)"
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ"


def serve_gateway(directory: Path, cluster: LocalCluster) -> AbstractContextManager[Server]:
    config = directory / "gateway.yaml"
    hosts = ",".join(host.endpoint for host in cluster.hosts)
    config.write_text(json.dumps({"cluster_hostname": hosts, "cluster_security": "insecure-loopback"}))
    return serve(directory, "--no-drives", "--config", config)


def card_row(page: Page, serial: str) -> Locator:
    return page.locator("#remote-cards tbody", has_text=serial)


def expect_alarm(server: Server, page: Page, name: str, pattern: str) -> dict[str, Any]:
    """Wait until every view is degraded and has the alarm with a text that matches. Return the alarm."""
    expect(page.locator("#alarms")).to_contain_text(re.compile(f"{name} .*{pattern}"))
    server.expect_health(page, "degraded")
    wait_until(lambda: f'akv_alarm{{name="{name}"' in server.metrics(), "the alarm's metric", every=0.5)
    assert re.search(f"WARNING {name} .*{pattern}.* Fix: ", " ".join(server.akv("status").split()))
    [alarm] = (alarm for alarm in server.status()["alarms"] if alarm["name"] == name)
    return dict(alarm)


def test_cluster_without_a_quorum(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with (
        LocalCluster(cards=2, capacity=64 << 20, hosts=3, gateways=0) as cluster,
        serve_gateway(short_path, cluster) as first,
        watch(browser, first, tmp_path) as page,
    ):
        first.expect_health(page, "healthy")
        for host in cluster.hosts[1:]:
            host.service.kill()
        silence = f"the cluster has not answered for {AGE}, since {TIME}, and the gateway keeps its cards"
        expect_alarm(first, page, "cluster-stale", silence)
        expect(tile(page, "Remote cards")).to_have_text("2 of 2")
        assert_fits_the_window(page)
        assert "no-quorum" in cli(cluster, "alarms").stdout

        assert first.program.stop() == 0
        with serve_gateway(short_path, cluster) as server:
            silence = f"since the gateway started at {TIME}, and the gateway keeps its cards"
            expect_alarm(server, page, "cluster-stale", silence)
            with server.connect() as client:
                chat = Chat()
                chat.store(client)
                assert chat.restore(client) == chat.blocks

            for host in cluster.hosts[1:]:
                host.service.start()
            server.expect_health(page, "healthy")


def test_frozen_service_whose_etcd_answers(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with (
        LocalCluster(cards=1, capacity=64 << 20, hosts=1, gateways=0) as cluster,
        serve_gateway(short_path, cluster) as server,
        watch(browser, server, tmp_path) as page,
    ):
        server.expect_health(page, "healthy")
        service = psutil.Process(cluster.hosts[0].service.pid)  # Only the service, without its etcd.
        service.suspend()
        try:
            silence = f"no leader of the cluster has accepted a report for {AGE}, since {TIME}"
            expect_alarm(server, page, "cluster-stale", silence)
        finally:
            service.resume()
        server.expect_health(page, "healthy")


def test_cards_out_of_service(browser: Browser, short_path: Path, tmp_path: Path) -> None:
    with LocalCluster(cards=2, capacity=64 << 20, persistent=True, hosts=1, gateways=0) as cluster:
        card = cluster.cards[-1]
        service = cluster.hosts[0].service
        command = python_module("clustercli", "--host", cluster.hosts[0].endpoint, "dashboard", "--port=0")
        with (
            serve_gateway(short_path, cluster) as first,
            watch(browser, first, tmp_path) as page,
            Program(command) as dashboard,
            open_page(browser, dashboard, tmp_path / "cluster") as cluster_page,
        ):
            row = card_row(page, card.serial)
            first.expect_health(page, "healthy")
            assert cli(cluster, "cards", "drain", card.serial).returncode == 0
            expect(row.locator(".badge")).to_have_text(["healthy", "draining"])
            assert re.search(f"Card {card.serial}: .*, draining", first.akv("status"))
            assert cli(cluster, "cards", "drain", card.serial, "--undo").returncode == 0
            expect(row.locator(".badge")).to_have_text(["healthy"])

            # The restarted gateway has sent no command to the card, so only the cluster knows the cause.
            card.control("fault file-write error error=EIO")
            cause = f"drive failed: {card.file}: writes fail: Input/output error"
            expect_alarm(first, page, "card-sick", cause)
            assert first.program.stop() == 0
            expect(tile(page, "Health")).to_have_text("unknown")
            with serve_gateway(short_path, cluster) as server:
                alarm = expect_alarm(server, page, "card-sick", cause)
                assert alarm["remedy"] == "repair or replace that drive of storage-1"
                expect(row).to_contain_text(cause)
                expect(cluster_page.locator("#alarms")).to_contain_text(f"{cause}Fix: {alarm['remedy']}")

                card.kill()
                expect_alarm(server, page, "card-sick", "storage service is down")
                service.stop()
                card.start()
                outdated = f"storage service is down.*as of the cluster's last answer, {AGE} ago"
                assert "cluster-stale" in expect_alarm(server, page, "card-sick", outdated)["remedy"]
                expect_alarm(server, page, "cluster-stale", "has not answered")
                expect(row).to_contain_text(re.compile(f"sick.*{outdated}"))
                expect(cluster_page.locator("#cards")).to_contain_text(re.compile(f"Stale, {AGE} old"))
                expect(tile(cluster_page, "Health")).to_have_text("unknown")
                assert re.search(
                    f"Card {card.serial}: NOT SERVING, sick.*\n  {outdated}", server.akv("status")
                )

            with serve_gateway(short_path, cluster) as server:
                expect_alarm(server, page, "card-sick", f"as of the saved plan, which is more than {AGE} old")
                service.start()
                server.expect_health(page, "healthy")
